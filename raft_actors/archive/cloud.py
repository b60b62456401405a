"""S3, Google Cloud Storage and Azure Blob Storage as a bucket, through obstore. Imported only for their URIs.

real_bucket.py wraps these blocking calls as a `Bucket`. No exception of obstore leaves this file: such an exception
contains the server's response, which may echo key ids and session tokens, and the request's URL, which may be signed.
Only the HTTP status and the error code are passed on.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from obstore import open_writer
from obstore.exceptions import AlreadyExistsError
from obstore.store import AzureStore, GCSStore, S3Store

from raft_actors.archive.advice import Advice, advice_for
from raft_actors.archive.bucket import Listed
from raft_actors.archive.layout import PROBES
from raft_actors.archive.location import Location
from raft_actors.errors import BucketError, BucketForbidden, BucketUnreachable, UnsupportedEnvironment

if TYPE_CHECKING:
    from obstore import GetResult, ObjectMeta


RETRIES: Final = 3
"""Retries of a request after a broken connection or a busy server. The caller handles longer outages."""
RETRY_SHARE: Final = 4
"""No retry begins after a quarter of the call's timeout has passed."""
CHANGE_EVERY_S: Final = 1.0
"""Google allows one write or delete a second for each name, and answers 429 to more. obstore's retries come sooner."""
PAGE_OBJECTS: Final = 1000
"""The objects in a full page of a listing, on S3 and on Google."""

_STORES: Final[dict[str, Callable[..., S3Store | GCSStore | AzureStore]]] = {
    "s3": S3Store,
    "gs": GCSStore,
    "az": AzureStore,
}
_ENDPOINT_KEYS: Final = {"s3": "aws_endpoint_url_s3", "gs": "base_url", "az": "endpoint"}
"""In obstore 0.12, the environment variable AWS_ENDPOINT_URL_S3 would override S3's plain key `endpoint`."""

_NO_OBJECT: Final = ("NoSuchKey", "BlobNotFound")
_NO_BUCKET: Final = ("NoSuchBucket", "ContainerNotFound")
_CODE: Final = re.compile(r"(?:<Code>|\(code: )((?:KMS\.)?[A-Z][A-Za-z]{1,38}[a-z])(?:</Code>|\))")
"""Finds the error code. The second form reports the failure of one object within a successful bulk delete."""
_ASKS_FOR_CREDENTIALS: Final = re.compile(
    r"token request|token file|/latest/api/token|/latest/meta-data/|/v[12]/credentials|S3 error: .*POST REDACTED",
    re.IGNORECASE,
)
"""Recognizes a failed request for credentials, for which obstore has no exception class.

The only S3 URL that obstore redacts is that of the service that issues credentials for roles.
"""
_ASKS_THE_MACHINE: Final = re.compile(
    r"/latest/(api/token|meta-data/)|/computeMetadata/|\?api-version=[\d-]+&resource="
)
"""Recognizes a request to the metadata service, which obstore tries if the environment names no credentials."""
_BUSY: Final = ("Throttling", "ThrottlingException", "RequestLimitExceeded", "IDPCommunicationError")
"""Temporary failures that the service for Amazon's roles reports with the status 400."""

_first_process: Final = os.getpid()
"""The process that imported this file. Any other process that runs this code is a fork."""


class _Failure(NamedTuple):
    """The facts about an obstore exception that are safe to keep."""

    kind: type[Exception]
    status: int | None
    code: str
    """The server's name for the error, such as NoSuchKey; empty if it gave none."""
    of_credentials: bool
    """The request that failed was one for credentials."""
    is_outage: bool
    """The service is busy, has failed or is silent. Silence of the metadata service only means that there is none."""
    wrong_region: bool
    lacks_bucket: bool
    was_interrupted: bool
    """The connection broke after the request was sent."""
    advice: Advice

    @classmethod
    def of(cls, failure: Exception) -> _Failure:
        text = str(failure)
        request = text.partition("status code: ")[0]
        status = int(found[1]) if (found := re.search(r"(?:status |\()code: (\d{3})\b", text)) else None
        code = found[1] if (found := _CODE.search(text)) else ""
        is_silent = "HTTP error" in request and not _ASKS_THE_MACHINE.search(request)
        return cls(
            kind=type(failure),
            status=status,
            code=code,
            of_credentials=bool(_ASKS_FOR_CREDENTIALS.search(request)),
            is_outage=is_silent if status is None else status >= 500 or status in (408, 429) or code in _BUSY,
            wrong_region="configured region" in request or "<Code>AuthorizationHeaderMalformed<" in text,
            lacks_bucket=code in _NO_BUCKET or "container does not exist" in text,
            was_interrupted=status is None and "kind: Interrupted" in text,
            advice=advice_for(status, code, text),
        )


class ObjectVersion(NamedTuple):
    """Identifies one version of an object, so that all ranges of a download come from the same version."""

    size_bytes: int
    e_tag: str | None


class UploadInParts(NamedTuple):
    """A multipart upload. The object changes only at `complete`. An abandoned upload stays on the server, unlisted."""

    write: Callable[[bytes], object]
    complete: Callable[[], None]


class Cloud:
    """The blocking calls of a cloud bucket. `create` and `put` use one request, so they leave no partial upload."""

    def __init__(self, location: Location, timeout_s: float) -> None:
        self.uri = location.uri
        self.deletes_singly = location.scheme != "s3"  # elsewhere a missing object would abort the rest of a batch
        self._retry_s = timeout_s / RETRY_SHARE
        endpoint = location.options.get("endpoint")
        self._where = f"{self.uri} at {endpoint}" if endpoint else self.uri
        store = _attempt(partial(_store, location, timeout_s))
        if isinstance(store, _Failure):
            account = "AZURE_STORAGE_ACCOUNT_NAME and " if location.scheme == "az" else ""
            raise BucketForbidden(f"obstore cannot set up {self.uri}: check {account}the credentials of this node")
        self._store = store

    def create(self, name: str, data: bytes) -> bool:
        result = self._repeated(partial(self._store.put, name, data, mode="create", use_multipart=False))
        if not isinstance(result, _Failure):
            return True
        # Obstore 0.12 reports S3's 409 as "exists" too, but it means that a concurrent write is running and may fail.
        if result.kind is AlreadyExistsError and (result.status != 409 or result.code == "BlobAlreadyExists"):
            return False
        raise self._named(result, "write")

    def put(self, name: str, data: bytes) -> None:
        result = self._repeated(partial(self._store.put, name, data, use_multipart=False))
        if isinstance(result, _Failure):
            raise self._named(result, "write")

    def begin_upload(self, name: str, part_bytes: int) -> UploadInParts:
        begin = partial(open_writer, self._store, name, buffer_size=part_bytes, max_concurrency=2)
        writer = self._request("write", begin)
        return UploadInParts(
            write=lambda data: self._request("write", partial(writer.write, data)),
            complete=lambda: self._request("write", writer.close),
        )

    def get(self, name: str) -> bytes | None:
        return self._unless_absent(name, lambda found: bytes(found.bytes()))

    def version(self, name: str) -> ObjectVersion | None:
        # A GET whose body is not read: the response to a HEAD does not say whether the object or the bucket is missing.
        found = self._unless_absent(name, lambda found: found.meta)
        return None if found is None else ObjectVersion(found["size"], found["e_tag"])

    def get_range(self, name: str, version: ObjectVersion, start: int, end: int) -> bytes:
        options: Any = {"range": (start, min(end, version.size_bytes)), "if_match": version.e_tag}
        return self._request("read", lambda: bytes(self._store.get(name, options=options).bytes()))

    def list(self, folder: str, start_after: str) -> Sequence[Listed]:
        more = self._list_after(folder, start_after)
        result = {each["path"]: each for each in more}
        # obstore takes any web page with the status 200, such as a proxy's, for an empty last page. So a listing that
        # may have ended that way is continued, once the bucket itself has answered.
        while len(more) % PAGE_OBJECTS == 0:
            self._require_a_bucket()
            if not (more := self._list_after(folder, max(result, default=start_after))):
                break
            result |= {each["path"]: each for each in more}
        # Web consoles represent a folder by an empty object, which obstore lists without its trailing slash.
        folders = {"", folder} | {name.rpartition("/")[0] for name in result}
        return [
            Listed(each["path"], each["size"], each["last_modified"].timestamp())
            for each in result.values()
            if each["size"] or each["path"] not in folders
        ]

    def delete(self, names: Sequence[str]) -> None:
        batches = [[name] for name in names] if self.deletes_singly else [[*names]]
        for batch in batches:
            result = self._repeated(partial(self._store.delete, batch))
            if isinstance(result, _Failure):
                is_absent = self.deletes_singly and result.kind is FileNotFoundError and not result.lacks_bucket
                if not is_absent:
                    raise self._named(result, "delete")

    def _list_after(self, folder: str, name: str) -> Sequence[ObjectMeta]:
        listed = self._request("list", lambda: self._store.list(folder or None, offset=name or None).collect())
        return [each for each in listed if each["path"] > name]  # a server may ignore the offset

    def _require_a_bucket(self) -> None:
        """Reads a name that does not exist. A bucket answers with an error code, and a web page cannot pass for one."""
        result = _attempt(partial(self._store.get, f"{PROBES}/absent-{os.urandom(8).hex()}"))
        if not isinstance(result, _Failure):
            raise self._not_a_bucket()
        if result.code not in (*_NO_OBJECT, "AccessDenied"):  # a policy may hide which objects exist
            raise self._named(result, "list")

    def _not_a_bucket(self) -> BucketError:
        return BucketUnreachable(
            f"{self._where} answers with a web page, not as a bucket: check the endpoint, and any proxy on the way"
        )

    def _repeated[T](self, call: Callable[[], T]) -> T | _Failure:
        """Retries a write or a delete whose connection broke, or that came too soon after the name's last change.

        obstore does not retry the first kind, because the request may have taken effect. Callers of a `Bucket` allow
        for that. The retry is needed because MinIO closes the connection after each 412 without notice.
        """
        until_s, result = time.monotonic() + self._retry_s, _attempt(call)
        for _ in range(RETRIES):
            if isinstance(result, _Failure) and result.was_interrupted and time.monotonic() < until_s:
                result = _attempt(call)
        if isinstance(result, _Failure) and result.status == 429 and time.monotonic() < until_s:
            time.sleep(CHANGE_EVERY_S)
            result = _attempt(call)
        return result

    def _request[T](self, action: str, call: Callable[[], T]) -> T:
        result = _attempt(call)
        if isinstance(result, _Failure):
            raise self._named(result, action)
        return result

    def _unless_absent[T](self, name: str, read: Callable[[GetResult], T]) -> T | None:
        """Returns what `read` takes from the object, or None if the server confirms that the object does not exist."""
        result = _attempt(partial(self._store.get, name))
        if not isinstance(result, _Failure):
            if result.attributes.get("Content-Type", "").startswith("text/html"):
                raise self._not_a_bucket()
            return self._request("read", partial(read, result))
        if result.code in _NO_OBJECT:  # FileNotFoundError alone may mean a missing bucket, or any web server's 404
            return None
        raise self._named(result, "read")

    def _named(self, failure: _Failure, action: str) -> BucketError:
        """Returns our own error for a failure, with advice for the operator."""
        where = self._where
        answer = f"{failure.status or ''} {failure.code}".strip() or "no usable answer"
        failed = f"cannot {action} {where} ({answer})"
        if failure.of_credentials and failure.is_outage:
            return BucketUnreachable(
                f"the service that gives this node its credentials for {where} is unavailable ({answer}): try again "
                "later, or check that service and the network"
            )
        if failure.of_credentials:
            return BucketForbidden(f"this node got no credentials for {where}: set them in its environment or its role")
        if failure.wrong_region:
            return BucketError(f"{where} is in another region: set 'region' in storage_options to the bucket's region")
        return failure.advice.error(f"{failed}: {failure.advice.text.format(action=action)}")


def _store(location: Location, timeout_s: float) -> S3Store | GCSStore | AzureStore:
    config: dict[str, Any] = dict(location.options)
    if "endpoint" in config:
        config[_ENDPOINT_KEYS[location.scheme]] = config.pop("endpoint").rstrip("/")
    # A bucket with Object Lock rejects an upload without a checksum, and some other servers reject one with it. The
    # variable is the one that turns it off in Amazon's own clients.
    if location.scheme == "s3" and os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION", "").lower() != "when_required":
        config["checksum_algorithm"] = "sha256"
    timeout = timedelta(seconds=timeout_s)
    return _STORES[location.scheme](
        location.bucket,
        prefix=location.path or None,
        config=config,
        client_options={"timeout": timeout, "allow_http": True},  # only an endpoint that says http:// goes without TLS
        retry_config={"max_retries": RETRIES, "retry_timeout": timeout / RETRY_SHARE},
    )


def _attempt[T](call: Callable[[], T]) -> T | _Failure:
    """Returns a failure instead of raising it, so that obstore's exception never becomes our error's `__context__`."""
    if os.getpid() != _first_process:  # obstore would hang here, and may make the parent hang too
        raise UnsupportedEnvironment(
            "a cloud bucket cannot be used in a fork of a process that has already used one: create the child process "
            "with multiprocessing's start method 'spawn'"
        )
    try:
        return call()
    except Exception as failure:
        return _Failure.of(failure)
