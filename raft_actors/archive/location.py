"""Parses and validates the URI and `storage_options` of a bucket or shared folder, without any I/O.

Neither value may hold a secret, because both appear in actors' arguments, messages and recorded runs. For the same
reason, an error message never repeats a value that could be a secret.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote

from raft_actors.common.checks import is_uri
from raft_actors.errors import ConfigError

FOLDER: Final = "file"
OPTIONS: Final = {"s3": ("endpoint", "region"), "gs": ("endpoint",), "az": ("endpoint",), FOLDER: ()}
"""The schemes, and the keys of `storage_options` that each takes."""

_URI: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([^/]*)(.*)", re.DOTALL)
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_VALUES: Final = {
    "endpoint": (
        re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?(/[A-Za-z0-9._/-]*)?"),
        "a URL such as 'https://host:9000', without a user, a password or a query",
    ),
    "region": (re.compile(r"[A-Za-z0-9-]{1,32}"), "a name such as 'eu-west-1'"),
}
_NO_SECRETS: Final = "give credentials to every node through its environment or its role"


class Location(NamedTuple):
    """A checked URI with its options."""

    scheme: str
    bucket: str
    """Empty for a folder."""
    path: str
    """For a bucket: the prefix, without `/` at either end. For a folder: the path as given, in which each node expands
    `~` and environment variables."""
    options: Mapping[str, str]

    @property
    def uri(self) -> str:
        return self.path if self.scheme == FOLDER else f"{self.scheme}://{self.bucket}/{self.path}".rstrip("/")


def parse_location(uri: str, options: Mapping[str, str] | None = None) -> Location:
    """Returns the parts of a URI or of a folder's path. Raises `ConfigError`."""
    match = _URI.fullmatch(uri)
    if match is None and is_uri(uri):
        raise ConfigError(
            "a URI needs two slashes after its scheme: write it as in s3://bucket/path, and pass it as a str, because "
            "a pathlib.Path drops one slash. For a local file whose name has a colon, begin the path with ./"
        )
    scheme, bucket, path = (match[1].lower(), match[2], match[3]) if match else (FOLDER, "", uri)
    if scheme not in OPTIONS:
        raise ConfigError(f"the scheme {scheme}:// is unknown: use s3://, gs://, az://, file:// or a folder's path")
    if match and (any(character in uri for character in "?#") or any(character in bucket for character in "@:")):
        raise ConfigError(
            f"a storage URI takes no user, password, port, '?' or '#': put a server's address in "
            f"storage_options['endpoint'], and {_NO_SECRETS}"
        )
    if scheme == FOLDER:
        bucket, path = "", _folder(bucket, unquote(path) if match else path)
    else:
        path = _prefix(scheme, bucket, path.strip("/"))
    return Location(scheme, bucket, path, _checked_options(scheme, {} if options is None else options))


def _folder(host: str, path: str) -> str:
    if host not in ("", "localhost"):
        raise ConfigError("file:// takes no host: write three slashes, as in file:///shared/run-7")
    if not path.startswith(("/", "~", "$")) or "\0" in path:
        raise ConfigError(
            "a storage folder must be the same on every node, so its path cannot be relative: give an absolute path, "
            "or a URI such as s3://bucket/path"
        )
    return path


def _prefix(scheme: str, bucket: str, path: str) -> str:
    if not _BUCKET.fullmatch(bucket):
        raise ConfigError(f"the URI names no valid bucket: write {scheme}://BUCKET/PATH")
    if path and (not path.isprintable() or {"", ".", ".."} & set(path.split("/"))):
        raise ConfigError(
            "the path in a bucket's URI must not contain '//', a part '.' or '..', or a control character: correct "
            "the URI"
        )
    return path


def _checked_options(scheme: str, options: object) -> dict[str, str]:
    if not isinstance(options, Mapping):
        raise ConfigError(f"storage_options must be a dict, not {type(options).__name__}")
    for key, value in options.items():
        if scheme == FOLDER:
            raise ConfigError("a folder takes no storage_options, which are for s3://, gs:// and az://: omit them")
        if key not in OPTIONS[scheme]:
            allowed = " and ".join(map(repr, OPTIONS[scheme]))
            raise ConfigError(f"storage_options for {scheme}:// takes only {allowed}, never a secret: {_NO_SECRETS}")
        pattern, form = _VALUES[key]
        if not isinstance(value, str) or not pattern.fullmatch(value):
            raise ConfigError(f"storage_options[{key!r}] must be {form}")
    return dict(options)
