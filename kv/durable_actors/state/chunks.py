"""Values of any size, as keys of a limited size.

A small value is stored as bytes at its path. A large one is stored as chunks that are named by their hash, and its path
holds the list of these names. So a change writes only the chunks that are new.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raft_actors.kv.durable_actors.layout import CHUNKS, Changes, damaged
from raft_actors.kv.protocol.conditions import MISSING

CHUNK_BYTES: Final = 64 * 1024


def split(data: bytes) -> list[bytes]:
    return [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]


class ChunkedValues:
    """Knows which chunks each path has. Two paths never share a chunk, because the path is part of the hash."""

    def __init__(self) -> None:
        self._names: dict[str, list[str]] = {}

    def read(self, stored: Mapping[str, Any]) -> dict[str, bytes]:
        """Returns the whole values of a generation, by path. Raises `ValueUnreadable`."""
        values = {path: value for path, value in stored.items() if not path.startswith(CHUNKS)}
        self._names = {path: value for path, value in values.items() if type(value) is list}
        try:
            return values | {path: b"".join(stored[CHUNKS + x] for x in names) for path, names in self._names.items()}
        except (KeyError, TypeError):
            raise damaged("chunks") from None

    def put(self, path: str, pieces: Sequence[bytes], changes: Changes) -> None:
        """Adds the changes that store the concatenation of the pieces. Each piece begins a new chunk."""
        old = set(self._names.pop(path, ()))
        if sum(map(len, pieces)) <= CHUNK_BYTES:
            changes[path] = b"".join(pieces)
        else:
            salt = path.encode(errors="surrogatepass") + b"\0"
            chunks = [(hashlib.sha256(salt + x).hexdigest()[:32], x) for piece in pieces for x in split(piece)]
            changes.update({CHUNKS + name: chunk for name, chunk in chunks if name not in old})
            changes[path] = self._names[path] = [name for name, _ in chunks]
            old.difference_update(self._names[path])
        for name in old:
            changes[CHUNKS + name] = MISSING

    def remove(self, path: str, changes: Changes) -> None:
        changes[path] = MISSING
        for name in self._names.pop(path, ()):
            changes[CHUNKS + name] = MISSING
