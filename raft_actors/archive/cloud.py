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
from typing import Any, Final, NamedTuple, TypeVar

from obstore import open_writer
from obstore.exceptions import AlreadyExistsError
from obstore.store import AzureStore, GCSStore, S3Store

from raft_actors.archive.advice import Advice, advice_for
from raft_actors.archive.bucket import Listed
from raft_actors.archive.location import Location
from raft_actors.errors import BucketError, BucketForbidden, UnsupportedEnvironment

T = TypeVar("T")

RETRIES: Final = 3
"""Retries of a request after a broken connection or a busy server. The caller handles longer outages."""
RETRY_SHARE: Final = 4
"""No retry begins after a quarter of the call's timeout has passed."""

_STORES: Final[dict[str, Callable[..., S3Store | GCSStore | AzureStore]]] = {
    "s3": S3Store,
    "gs": GCSStore,
    "az": AzureStore,
}
_ENDPOINT_KEYS: Final = {"s3": "aws_endpoint_url_s3", "gs": "base_url", "az": "endpoint"}
"""For S3, the environment variable AWS_ENDPOINT_URL_S3 would override the plain key `endpoint`."""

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
        return cls(
            kind=type(failure),
            status=status,
            code=code,
            of_credentials=bool(_ASKS_FOR_CREDENTIALS.search(request)),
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
        self._scheme = location.scheme
        self._retry_s = timeout_s / RETRY_SHARE
        self._endpoint = location.options.get("endpoint")
        store = _attempt(partial(_store, location, timeout_s))
        if isinstance(store, _Failure):
            account = "AZURE_STORAGE_ACCOUNT_NAME and " if location.scheme == "az" else ""
            raise BucketForbidden(f"obstore cannot set up {self.uri}: check {account}the credentials of this node")
        self._store = store

    def create(self, name: str, data: bytes) -> bool:
        result = self._repeated(partial(self._store.put, name, data, mode="create", use_multipart=False))
        if not isinstance(result, _Failure):
            return True
        # Obstore also reports S3's 409 as "exists", but it means that a concurrent write is in progress and may fail.
        if result.kind is AlreadyExistsError and (result.status != 409 or result.code == "BlobAlreadyExists"):
            return False
        raise self._named(result, "write")

    def put(self, name: str, data: bytes) -> None:
        self._request("write", partial(self._store.put, name, data, use_multipart=False))

    def begin_upload(self, name: str, part_bytes: int) -> UploadInParts:
        begin = partial(open_writer, self._store, name, buffer_size=part_bytes, max_concurrency=2)
        writer = self._request("write", begin)
        return UploadInParts(
            write=lambda data: self._request("write", partial(writer.write, data)),
            complete=lambda: self._request("write", writer.close),
        )

    def get(self, name: str) -> bytes | None:
        return self._unless_absent(lambda: bytes(self._store.get(name).bytes()))

    def version(self, name: str) -> ObjectVersion | None:
        # A GET whose body is not read: the response to a HEAD does not say whether the object or the bucket is missing.
        found = self._unless_absent(lambda: self._store.get(name).meta)
        return None if found is None else ObjectVersion(found["size"], found["e_tag"])

    def get_range(self, name: str, version: ObjectVersion, start: int, end: int) -> bytes:
        options: Any = {"range": (start, min(end, version.size_bytes)), "if_match": version.e_tag}
        return self._request("read", lambda: bytes(self._store.get(name, options=options).bytes()))

    def list(self, folder: str, start_after: str) -> Sequence[Listed]:
        result = self._request("list", lambda: self._store.list(folder or None, offset=start_after or None).collect())
        # Web consoles represent a folder by an empty object, which obstore lists without its trailing slash.
        folders = {"", folder} | {each["path"].rpartition("/")[0] for each in result}
        return [
            Listed(each["path"], each["size"], each["last_modified"].timestamp())
            for each in result
            if each["size"] or each["path"] not in folders
        ]

    def delete(self, names: Sequence[str]) -> None:
        # Except on S3, deleting a missing object is an error that would abort the rest of the batch.
        batches = [[*names]] if self._scheme == "s3" else [[name] for name in names]
        for batch in batches:
            result = self._repeated(partial(self._store.delete, batch))
            if isinstance(result, _Failure):
                is_absent = self._scheme != "s3" and result.kind is FileNotFoundError and not result.lacks_bucket
                if not is_absent:
                    raise self._named(result, "delete")

    def _repeated(self, call: Callable[[], T]) -> T | _Failure:
        """Retries a create or a delete whose connection broke.

        obstore does not retry these, because the first request may have taken effect. Callers of a `Bucket` allow for
        that. The retry is needed because MinIO closes the connection after each 412 without notice.
        """
        until_s, result = time.monotonic() + self._retry_s, _attempt(call)
        for _ in range(RETRIES):
            if isinstance(result, _Failure) and result.was_interrupted and time.monotonic() < until_s:
                result = _attempt(call)
        return result

    def _request(self, action: str, call: Callable[[], T]) -> T:
        result = _attempt(call)
        if isinstance(result, _Failure):
            raise self._named(result, action)
        return result

    def _unless_absent(self, read: Callable[[], T]) -> T | None:
        """Returns the result of `read`, or None if the server confirms that the object does not exist."""
        result = _attempt(read)
        if not isinstance(result, _Failure):
            return result
        if result.code in _NO_OBJECT:  # FileNotFoundError alone may mean a missing bucket, or any web server's 404
            return None
        raise self._named(result, "read")

    def _named(self, failure: _Failure, action: str) -> BucketError:
        """Returns our own error for a failure, with advice for the operator."""
        where = f"{self.uri} at {self._endpoint}" if self._endpoint else self.uri
        answer = f"{failure.status or ''} {failure.code}".strip() or "no usable answer"
        failed = f"cannot {action} {where} ({answer})"
        if failure.of_credentials:
            return BucketForbidden(f"this node got no credentials for {where}: set them in its environment or its role")
        if failure.wrong_region:
            return BucketError(f"{where} is in another region: set 'region' in storage_options to the bucket's region")
        return failure.advice.error(f"{failed}: {failure.advice.text.format(action=action)}")


def _store(location: Location, timeout_s: float) -> S3Store | GCSStore | AzureStore:
    config: dict[str, Any] = dict(location.options)
    if "endpoint" in config:
        config[_ENDPOINT_KEYS[location.scheme]] = config.pop("endpoint").rstrip("/")
    timeout = timedelta(seconds=timeout_s)
    return _STORES[location.scheme](
        location.bucket,
        prefix=location.path or None,
        config=config,
        client_options={"timeout": timeout, "allow_http": True},  # only an endpoint that says http:// goes without TLS
        retry_config={"max_retries": RETRIES, "retry_timeout": timeout / RETRY_SHARE},
    )


def _attempt(call: Callable[[], T]) -> T | _Failure:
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
