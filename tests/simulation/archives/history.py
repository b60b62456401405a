"""The workload. Each write appends one word to one key, so a state spells out all the writes that led to it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.points import Point
from raft_actors.archive.reading import PointReader
from raft_actors.archive.survey import Survey
from raft_actors.core.entries import Entry
from raft_actors.core.types import LogIndex
from raft_actors.kv.config import Config, Limits
from raft_actors.kv.protocol.commands import encode_append, encode_get
from raft_actors.kv.protocol.results import decode_found
from raft_actors.kv.protocol.values import decode
from raft_actors.kv.server.machine import KVMachine
from raft_actors.protocol.application_messages import Apply, Epoch
from raft_actors.server.applier import Applier
from raft_actors.server.settings import decode_settings
from tests.support.kv.store import to_encoded

SETTINGS: Final = Config().settings()
_KEY: Final = "history"
_LIMITS: Final = Limits()
_GET: Final = encode_get(_KEY, limits=_LIMITS)
_EPOCH: Final = Epoch(bytes(16))


class History(NamedTuple):
    words: str = ""
    version: int = 0
    """Of the last write."""

    def extends(self, other: History) -> bool:
        return self.words.startswith(other.words)

    def __str__(self) -> str:
        words = self.words.split()
        return f"{len(words)} writes ({' '.join(words[-3:])})"


def encode_write(word: str) -> bytes:
    return encode_append(_KEY, to_encoded(f"{word} "), limits=_LIMITS)


def history_of(store: KVMachine) -> History:
    found = decode_found(store.query(_GET))
    return History() if found is None else History(decode(found.value), found.version)


def replay(chunks: Sequence[bytes] | None, entries: Sequence[Entry]) -> History:
    """Returns what a snapshot and the entries behind it add up to."""
    settings = decode_settings(SETTINGS)
    store = KVMachine.from_settings(settings.machine)
    applier = Applier(store, settings.sessions)
    if chunks is not None:
        applier.restore(map(memoryview, chunks))
    applier.attach(_EPOCH)
    applier.apply(Apply(epoch=_EPOCH, first_index=LogIndex(applier.applied_index + 1), entries=tuple(entries)))
    return history_of(store)


async def read_point(reader: PointReader) -> tuple[list[bytes], list[Entry]]:
    chunks = [chunk async for chunk in reader.chunks()]
    return chunks, [entry async for entries in reader.entries() for entry in entries]


def history_at(bucket: Bucket, found: Survey, point: Point) -> History:
    """Restores a point in memory, from a bucket that never suspends. Raises `ArchiveDamaged`."""
    reader = PointReader(bucket, found, point)
    complete(reader.header())
    return replay(*complete(read_point(reader)))
