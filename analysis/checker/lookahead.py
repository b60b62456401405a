"""Tells the search (search.py) which values of a key the next read can still see.

For example, a key holds "ab", and its next read returns "abxy". An append of "x" leaves a *visible* value, because
further appends can turn "abx" into "abxy". An append of "z" does not, so a put or a delete must follow before the read.

Reads take effect in the order of their versions, and so do the writes with a known version. So the search need only say
how many of each it has placed. In doubt, a value counts as visible, which costs only time.

With hashes, only the sizes can be compared, and the values are then as few as their sizes. A run with `record_values`
also has the bytes of its reads, in the column `new_bytes`. The checker uses those bytes only if they give the read's
fingerprint. Wrong or missing bytes therefore cost time, and never change a verdict.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from math import inf
from typing import Any, TypeAlias

from raft_actors.analysis.checker.history import UNSEEN, Call, Found, Op, appends_as, fits, size_of
from raft_actors.recording.fingerprints import NUMBER_BYTES, Fingerprint, ValueHash

Bodies: TypeAlias = Mapping[Hashable, bytearray]
"""Maps the fingerprint of a value that was read to bytes that begin with the value."""


@dataclass(slots=True)
class Goal:
    """What must hold by the next read, for a given number of placed reads and writes."""

    version_max: float
    """The highest version that the key can have now."""
    value: Hashable = UNSEEN
    """What the next read returns. `UNSEEN` if no value is visible: no read follows, or a known write overwrites it."""
    body: bytearray | None = None
    size_max: float = inf
    """The largest visible size: that of the read, less the known appends before it. Infinite if nothing is appended."""
    is_binding: bool = False
    """Whether the value must be visible, because no call could overwrite it."""
    _pieces: dict[tuple[int, int], int] = field(default_factory=dict)

    def has_at(self, offset: int, piece: Any) -> bool:
        """Whether a visible value of `offset` bytes can stay visible if `piece` is appended to it."""
        if self.value is UNSEEN:
            return False
        if self.size_max == inf:
            return fits(piece, self.value)
        if appends_as(piece) != appends_as(self.value) or (end := offset + size_of(piece)) > self.size_max:
            return False
        if not isinstance(piece, Fingerprint | ValueHash):
            return bool(self.value[offset:end] == piece)  # type: ignore[index]
        if self.body is None or isinstance(piece, ValueHash):
            return True
        if (number := self._pieces.get((offset, end))) is None:
            number = self._pieces[offset, end] = Fingerprint.of(piece.kind, self.body[offset:end]).number
        return number == piece.number


class Lookahead:
    """Looks up the reads and writes of one key by version number. It omits a call whose version is unknown."""

    def __init__(self, calls: Sequence[Call], ranks: Sequence[int], bodies: Bodies) -> None:
        """`ranks` has each call's place among the writes with a known version, or -1."""
        self._bodies = bodies
        ops = {call.op for call in calls}
        self.has_appends, self._has_deletes = Op.APPEND in ops, Op.DELETE in ops
        self._reads: list[Found] = sorted(
            (call.result for call in calls if isinstance(call.result, Found) and self.is_goal(call)),
            key=lambda read: read.version,
        )
        writes = [calls[n] for n in sorted((n for n, rank in enumerate(ranks) if rank >= 0), key=ranks.__getitem__)]
        self._versions: list[int] = [call.result.version for call in writes]  # type: ignore[union-attr,misc]
        # Of the first n writes, `_overwrites[n]` replace the value, and the others append `_sizes[n]` bytes.
        self._overwrites = list(accumulate(map(_overwrites, writes), initial=0))
        self._sizes = list(accumulate((0 if _overwrites(call) else size_of(call.value) for call in writes), initial=0))
        self._may_overwrite_anywhere = any(
            rank < 0 and call.op is not Op.GET and _overwrites(call) for call, rank in zip(calls, ranks, strict=True)
        )

    def is_goal(self, call: Call) -> bool:
        """Whether the call is a read that shows a value. A key without deletes is missing only before its first write,
        so a read of version 0 then has its place in the order of versions too."""
        read = call.result
        return isinstance(read, Found) and (read.value is not UNSEEN if read.version else not self._has_deletes)

    def goal(self, read_count: int, write_count: int) -> Goal:
        """Returns the goal after so many of the reads and of the writes are placed."""
        version_max = self._versions[write_count] - 1 if write_count < len(self._versions) else inf
        if read_count == len(self._reads):
            return Goal(version_max)
        read = self._reads[read_count]
        version_max = min(version_max, read.version)
        end = max(write_count, bisect_right(self._versions, read.version))
        if not read.version or self._overwrites[end] > self._overwrites[write_count]:
            return Goal(version_max)
        goal = Goal(version_max, read.value, is_binding=not self._may_overwrite_anywhere)
        if self.has_appends and appends_as(read.value) is not None:
            goal.body = self._bodies.get(read.value)
            goal.size_max = size_of(read.value) - (self._sizes[end] - self._sizes[write_count])
        return goal


def _overwrites(write: Call) -> bool:
    """Whether the value after the write need not begin with the value before it."""
    return write.op is not Op.APPEND or appends_as(write.value) is None


def bodies_read(calls: Iterable[Call]) -> Bodies:
    """Reconstructs the values that the reads of one key returned, and checks each against its recorded fingerprint.

    A read's `new_bytes` are its whole value, or what it has beyond a shorter value that was read. A value that only
    grows needs one buffer for all its reads.
    """
    reads = [
        (call.result.value, call.result.new_bytes)
        for call in calls
        if isinstance(call.result, Found) and isinstance(call.result.value, Fingerprint)
    ]
    bodies: dict[Hashable, bytearray] = {}
    for value, new_bytes in sorted(reads, key=lambda read: read[0].size_bytes):
        if value in bodies or len(new_bytes) > value.size_bytes:
            continue
        start = value.without(Fingerprint.of(value.kind, new_bytes))
        if start in bodies:
            body = bodies[start]
        elif start.size_bytes < NUMBER_BYTES and start.number < 256**start.size_bytes:
            body = bytearray(start.number.to_bytes(start.size_bytes))  # the number of a short value is the value
        else:
            continue
        there = body[start.size_bytes : value.size_bytes]
        if not new_bytes.startswith(there):  # another value has continued the buffer differently
            body, there = body[: start.size_bytes], bytearray()
        body += new_bytes[len(there) :]
        bodies[value] = body
    return bodies
