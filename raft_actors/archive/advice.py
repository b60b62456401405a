"""Maps a failed request to a cloud's object store to an error class and to advice for the operator.

For example, a 403 becomes `BucketForbidden`, with a sentence on what to check. cloud.py calls `advice_for` when a
request fails. The advice never quotes the server's response, which may echo a key id or a token.

Two causes are easy to miss. A server that rejects the SHA-256 checksum needs
`AWS_REQUEST_CHECKSUM_CALCULATION=when_required` on every node. Azurite's endpoint must end with the account's name, as
in `http://127.0.0.1:10000/devstoreaccount1`.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from raft_actors.errors import BucketError, BucketForbidden, BucketFull, BucketUnreachable, BucketUnsupported


class Advice(NamedTuple):
    """The error for one cause, and what to do about it. `{action}` stands for read, write, list or delete."""

    error: type[BucketError]
    text: str


class _Cause(NamedTuple):
    """A known cause of failures. It applies if the error code, the HTTP status or the text matches."""

    advice: Advice
    codes: str = ""
    """A pattern for the whole error code, with the names that S3, Azure and Google use."""
    statuses: tuple[int, ...] = ()
    words: str = ""
    """A pattern to search for in the failure's text, for causes that the error code does not identify."""


_CAUSES: Final = (
    _Cause(
        Advice(
            BucketError,
            "the object is in an archive storage class: bring it back to a class that can be read at once, and "
            "exclude this path from the lifecycle rule that has moved it",
        ),
        codes="InvalidObjectState|BlobArchived|BlobBeingRehydrated",
    ),
    _Cause(
        Advice(BucketFull, "free some space, or raise the quota"), codes=r"\w*(Quota|StorageFull)\w*", statuses=(507,)
    ),
    _Cause(
        Advice(BucketForbidden, "the bucket's encryption key cannot be used: enable it, and let every node use it"),
        codes=r"KMS\.\w+|KeyVault\w+",
        words=r"kms:(Decrypt|GenerateDataKey)",
    ),
    _Cause(
        Advice(BucketForbidden, "an object lock or a retention policy protects the object: use a bucket without one"),
        codes=r"BlobImmutable\w+|RetentionPolicyNotMet|ObjectUnderActiveHold",
        words="protected by object lock|WORM protected",
    ),
    _Cause(
        Advice(BucketForbidden, "the credentials have expired or their token is invalid: renew them, or use a role"),
        codes="ExpiredToken|InvalidToken|InvalidTokenId|TokenRefreshRequired",
    ),
    _Cause(
        Advice(BucketForbidden, "the server does not know this key id: check AWS_ACCESS_KEY_ID and the endpoint"),
        codes="InvalidAccessKeyId",
    ),
    _Cause(
        Advice(BucketForbidden, "the secret does not match the key id: check AWS_SECRET_ACCESS_KEY on this node"),
        codes="SignatureDoesNotMatch",
    ),
    _Cause(
        Advice(BucketForbidden, "this node's clock differs too much from the server's: synchronize it"),
        codes="RequestTimeTooSkewed",
        words="Request date header too old",
    ),
    _Cause(
        Advice(BucketForbidden, "check the account's key or the SAS token and its expiry, and the account's firewall"),
        codes="AuthenticationFailed|AuthorizationFailure",
    ),
    _Cause(
        Advice(BucketForbidden, "the provider has disabled the account or the bucket: check its state and its billing"),
        codes="AccountProblem|AllAccessDisabled|AccountIsDisabled|UserProjectAccountProblem",
    ),
    _Cause(
        Advice(BucketForbidden, "give every node credentials that may {action} there, and check the bucket's policy"),
        codes="AccessDenied",
        statuses=(401, 403),
    ),
    _Cause(
        Advice(BucketError, "correct the bucket's name in the URI; an Azure emulator's endpoint ends in the account"),
        codes="InvalidBucketName|InvalidResourceName|OutOfRangeInput|InvalidUri",
    ),
    _Cause(Advice(BucketError, "create the bucket, or correct the URI or the endpoint"), statuses=(404,)),
    _Cause(Advice(BucketError, "the object was replaced meanwhile, so try again"), statuses=(412,)),
    _Cause(
        Advice(BucketError, "the server or a proxy limits the size of a request: raise that limit"),
        codes="EntityTooLarge",
        statuses=(413,),
    ),
    _Cause(Advice(BucketUnsupported, "use a server that has create-if-absent (If-None-Match)"), statuses=(501,)),
    _Cause(
        Advice(BucketUnreachable, "the server limits the rate of requests: try again later, or raise upload_every_s"),
        codes=r"SlowDown\w*|ServerBusy",
        statuses=(429,),
    ),
    _Cause(
        Advice(BucketUnreachable, "the server's certificate is not accepted: renew it, or set SSL_CERT_FILE to its CA"),
        words=r"InvalidCertificate\(",
    ),
    _Cause(
        Advice(
            BucketUnreachable, "the server does not speak TLS: begin the endpoint with http://, or correct its port"
        ),
        words="InvalidContentType,",
    ),
    _Cause(
        Advice(BucketUnreachable, "the request did not arrive intact, so check the network and any proxy"),
        codes=r"RequestTimeout|IncompleteBody|BadDigest|\w+Mismatch",
    ),
    _Cause(
        Advice(BucketError, "the server rejects the request, so look up that code in the provider's manual"),
        statuses=(400,),
    ),
)
"""The first matching cause is used, so the specific causes of a 403 come before the general one."""
_OTHERWISE: Final = Advice(
    BucketUnreachable, "the request failed for an unknown reason, so check the endpoint, its server and the network"
)


def advice_for(status: int | None, code: str, text: str) -> Advice:
    """Returns the advice for a failure with this HTTP status, this error code, and this whole text."""
    for cause in _CAUSES:
        has_code = bool(cause.codes and re.fullmatch(cause.codes, code))
        if has_code or status in cause.statuses or (cause.words and re.search(cause.words, text)):
            return cause.advice
    return _OTHERWISE
