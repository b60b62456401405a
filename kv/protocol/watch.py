"""The call with which a process asks a server for changes, and its answer, as bytes.

See also: what a server keeps, and when it answers (kv/server/change_log.py); when a process asks
          (kv/recipes/watch_hub.py).
"""

from __future__ import annotations

from enum import IntEnum
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

from raft_actors.kv.protocol.encoded import pack_many, unpack_many

HOLD_MS: Final = 2_000
"""Milliseconds that a server waits for a change before it answers that there was none."""

WAIT_QUEUE: Final = b"\xff"
"""Prefix that marks a change as one to a line. It is invalid UTF-8, so no client's key starts with it."""
QUEUE_NEWS: Final = b"\xfe"
"""Prefix of a queue's name in the notice that an item is waiting where none was."""
ROOM_NEWS: Final = b"\xfd"
"""Prefix of a queue's name in the notice that the queue has shrunk."""


class Kind(IntEnum):
    """What became of a key."""

    PUT = 0
    DELETED = 1
    EXPIRED = 2
    """The key's time to live is over, or its lease expired. The keys of a released lease count as `DELETED`."""


class WatchCall(NamedTuple):
    """A request for the changes under some prefixes. A process has one such call in flight per store."""

    process: bytes
    """16 bytes; a second call of the same process ends the first."""
    since: int | None
    """The process has seen every change up to this number. None: it is starting, and asks for the current number."""
    is_fresh: bool
    """The answer has to hold everything that was acknowledged before the call."""
    prefixes: tuple[bytes, ...]


class News(NamedTuple):
    """All matching changes up to the number `until`."""

    until: int
    changes: list[tuple[int, bytes, int, Kind, bytes | None]]
    """Number, key, version before, kind, and encoded value of each."""
    has_more: bool
    """There were too many for one answer: ask again."""


class Refusal(IntEnum):
    """First byte of an answer that refuses the call. `News` starts with 0."""

    GONE = 1
    """This server no longer has the changes after `since`: start over."""
    BUSY = 2
    """Ask another member."""


WatchAnswer: TypeAlias = News | Refusal


def encode_call(call: WatchCall) -> bytes:
    """The one argument of a server's `watch`."""
    return pack_many((call.process, call.since, call.is_fresh, *call.prefixes))


def decode_call(data: bytes) -> WatchCall:
    """The reverse of `encode_call`. Raises ValueError."""
    match unpack_many(data):
        case [bytes(process), None | int() as since, bool(is_fresh), *prefixes] if len(process) == 16:
            if prefixes and all(type(prefix) is bytes for prefix in prefixes):
                return WatchCall(process, since, is_fresh, tuple(prefixes))
    raise ValueError("not a valid watch request")


def encode_answer(answer: WatchAnswer) -> bytes:
    """The result of a server's `watch`."""
    if isinstance(answer, Refusal):
        return bytes((answer,))
    return b"\0" + pack_many(chain((answer.until, answer.has_more), *answer.changes))


def decode_answer(data: bytes) -> WatchAnswer:
    """The reverse of `encode_answer`. Raises ValueError."""
    if data[:1] != b"\0":
        return Refusal(data[0] if data else 0)
    match unpack_many(data[1:]):
        case [int(until), bool(has_more), *fields] if len(fields) % 5 == 0:
            pass
        case _:
            raise ValueError("no news")
    rows = zip(*(fields[place::5] for place in range(5)), strict=True)
    changes = [(number, key, before, Kind(kind), value) for number, key, before, kind, value in rows]
    return News(until, changes, has_more)
