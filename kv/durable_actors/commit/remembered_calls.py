"""Remembers the results of a durable actor's recent calls, so that a repeated call does not run twice.

For example, the actor commits `add(1)` and crashes before it answers. Ray repeats the call, and `RememberedCalls.find`
returns the call's *ending*: its result or exception. Endings are stored in *records*, in the same commit as the calls'
changes. `prepare` lists the keys that a commit adds and removes, and `apply` updates the memory once the commit has
succeeded. If the store is full, only the hash of a call's id is kept, in a key of fixed size: the *reserve*.

Calls are remembered by id and never by a highest number, because Ray repeats them in any order. Time here is the
actor's *age*: for how long its processes (*instances*) have run, each up to its last record. So no wall clock is
compared, and time in which the actor was down does not count.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain, islice, pairwise
from typing import Any, Final

from raft_actors.kv.durable_actors.commit.large_calls import HASH_BYTES, LargeCalls, hash_of, hashes_in
from raft_actors.kv.durable_actors.commit.owner import Expiring
from raft_actors.kv.durable_actors.layout import LARGE_CALLS, RESERVE, RESULTS, CallsRecord, Changes, RecordedEnding
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.state.chunks import split
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.network.ray_internals import inline_limits

SMALL_RESULT_BYTES: Final = 256
"""A result up to this size is part of its record. A larger one has keys of its own."""
RESULT_TTL_S_MIN: Final = 60.0
RECORD_CALLS_MAX: Final = 200
FORGOTTEN_AT_ONCE: Final = 16
"""The most records that a commit removes for each record that it adds, so a backlog shrinks."""
EARLY_KEEP_S: Final = 60.0
EARLY_KEEP_FACTOR: Final = 10
"""With write-behind, `keep_calls` calls may take only two seconds, and Ray can retry later than that. So up to this
many times as many calls are kept while they are younger than `EARLY_KEEP_S`."""
RESERVE_CALLS: Final = 1024
EMPTY_RESERVE: Final = bytes(RESERVE_CALLS * HASH_BYTES)


@dataclass(slots=True)
class RecordsUpdate:
    """What one commit does to the records."""

    changes: Changes = field(default_factory=dict)
    """By path."""
    endings: Mapping[str, RecordedEnding] = field(default_factory=dict)
    added: list[CallsRecord] = field(default_factory=list)
    expired: list[CallsRecord] = field(default_factory=list)
    dropped: list[RecordedEnding] = field(default_factory=list)
    """The endings that lose their results."""
    reserve: dict[bytes, RecordedEnding] | None = None
    large_calls: Changes = field(default_factory=dict)
    """The part of `changes` that `LargeCalls` has prepared."""


class _Records:
    """Records, oldest first, each with the age until which it is kept."""

    def __init__(self) -> None:
        self._records: deque[tuple[CallsRecord, float]] = deque()
        self.call_count = 0

    def append(self, record: CallsRecord, until_ms: float) -> None:
        self._records.append((record, until_ms))
        self.call_count += len(record.endings)

    def drop_oldest(self) -> None:
        record, _ = self._records.popleft()
        self.call_count -= len(record.endings)

    def surplus(self, age_ms: int, keep_calls: int, calls_max: float = math.inf) -> Iterator[CallsRecord]:
        """Yields the oldest records whose time is over, while those that are left have `keep_calls` calls. Beyond
        `calls_max` calls, the time does not count."""
        call_count = self.call_count
        for record, until_ms in self._records:
            call_count -= len(record.endings)
            if (age_ms < until_ms and call_count < calls_max) or call_count < keep_calls:
                return
            yield record


class _Series:
    """Records that count towards one `keep_calls`."""

    def __init__(self) -> None:
        self.found = _Records()
        """The loaded records. Their repeats may still be on their way."""
        self.own = _Records()
        """The later ones."""

    def surplus(self, age_ms: int, keep_calls: int) -> Iterator[CallsRecord]:
        yield from self.found.surplus(age_ms, keep_calls - self.own.call_count)
        yield from self.own.surplus(age_ms, keep_calls, EARLY_KEEP_FACTOR * keep_calls)


class RememberedCalls:
    """The endings of the committed calls, by id. Not thread-safe."""

    def __init__(self, settings: DurableSettings, stored: Mapping[str, Any], now_s: float) -> None:
        """`stored`: the records' generation, by path. `now_s`, here and below: a monotonic clock. Raises
        `ValueUnreadable`."""
        names = sorted(path for path in stored if path != RESERVE and not path.startswith(RESULTS))
        found = [CallsRecord.decode(name, stored) for name in names]
        self._settings = settings
        self._number = found[-1].number if found else 0
        self._start_ms = found[-1].age_ms + 1 if found else 0
        """The actor's age when this instance loaded."""
        self._loaded_s = now_s
        self._endings: dict[str, RecordedEnding] = {}
        self._large: dict[RecordedEnding, int] = {}
        """The sizes of the results that have keys of their own, oldest first."""
        self._large_bytes = 0
        self._open: dict[str, RecordedEnding] = {}
        """The partial endings of this instance's calls, by id. These calls are still open, and are never forgotten."""
        self._reserve = {each: RecordedEnding("returned") for each in hashes_in(stored.get(RESERVE, b""))}
        """The calls for which a full store took no record, by the hash of their id, oldest first."""
        self._large_calls = LargeCalls(stored, settings.keep_large_calls)
        self._inline_bytes = inline_limits()[0] // 2
        """A result up to this size is surely not in Ray's object store, although Ray encodes it in another way."""
        self._unlisted = deque(self._reserve, maxlen=settings.keep_large_calls)
        """The hashes of the calls that may be large, and that a full store has kept out of `_large_calls`."""
        self._series = [_Series() for _ in range(1 if settings.write_behind_s is None else 2)]
        """With write-behind, even reads have records. The `once` calls then form a second series, or a few seconds of
        reads would push their ids out."""
        # The time runs from the first start that found a record, or frequent restarts would keep it for ever.
        next_start_ms = dict(pairwise([*dict.fromkeys(record.start_ms for record in found), self._start_ms]))
        for record in found:
            self._queue_of(record).append(record, next_start_ms[record.start_ms] + 1000 * settings.keep_after_start_s)
            self._remember(record)
        used = {path for ending in self._large for path in ending.paths}
        self.repairs: Final[Changes] = {
            path: MISSING
            for path in stored
            if path.startswith(RESULTS) and not path.startswith(LARGE_CALLS) and path not in used
        }
        """What the start has to write, by path."""
        if RESERVE not in stored:
            self.repairs[RESERVE] = EMPTY_RESERVE

    def find(self, call_id: str) -> RecordedEnding | None:
        """The reserve comes first: a record with the same id may be older, and permit another run."""
        found = (self._reserve and self._reserve.get(hash_of(call_id))) or self._endings.get(call_id)
        return RecordedEnding("returned") if found is None and call_id in self._large_calls else found

    # -- preparing a commit, which may still be rejected --------------------------------------------------------------

    def prepare(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        """Returns the update that records these endings, and keeps the records within their bounds."""
        age_ms, keep_calls = self._age_ms(now_s), self._settings.keep_calls
        surplus = chain(*[series.surplus(age_ms, keep_calls) for series in reversed(self._series)])
        expired = list(islice(surplus, FORGOTTEN_AT_ONCE * (1 + len(endings) // RECORD_CALLS_MAX)))
        still_open = {
            each: replace(self._open[each]) for record in expired for each in record.endings if each in self._open
        }
        update = RecordsUpdate(endings=endings, expired=expired)
        for record in expired:
            update.changes[record.name] = MISSING
            update.dropped += [ending for ending in record.endings.values() if ending.paths]
        free_bytes = self._settings.keep_bytes
        for batch in self._batches({**still_open, **endings}):
            record = CallsRecord(self._number + 1 + len(update.added), age_ms, self._start_ms, batch)
            free_bytes = self._move_large_results(record, free_bytes, update.changes)
            update.changes[record.name] = record.encode()
            update.added.append(record)
        self._drop_results(update, free_bytes)
        if endings and (hashes := [*self._unlisted, *self._hashes_of_large(endings)]):
            update.large_calls = self._large_calls.prepare(hashes)
            update.changes |= update.large_calls
        return update

    def _batches(self, endings: dict[str, RecordedEnding]) -> Iterator[dict[str, RecordedEnding]]:
        """Yields the endings of each new record. A record belongs to one series."""
        once_ids = [each for each, x in endings.items() if x.arguments is not None] if len(self._series) > 1 else []
        for group in ({each: endings.pop(each) for each in once_ids}, endings) if once_ids else (endings,):
            pending = iter(group.items())
            while batch := dict(islice(pending, RECORD_CALLS_MAX)):
                yield batch

    def _queue_of(self, record: CallsRecord) -> _Records:
        is_apart = len(self._series) > 1 and any(x.arguments is not None for x in record.endings.values())
        series = self._series[is_apart]
        return series.own if record.start_ms == self._start_ms else series.found

    def _hashes_of_large(self, endings: Mapping[str, RecordedEnding]) -> list[bytes]:
        """The items of a stream, and a result that could not be encoded, may have any size."""
        return [
            hash_of(call_id)
            for call_id, ending in endings.items()
            if ending.item_count is not None
            or (ending.kind != "partial" and (ending.data is None or len(ending.data) > self._inline_bytes))
        ]

    def _move_large_results(self, record: CallsRecord, free_bytes: int, changes: Changes) -> int:
        """Gives each large result keys of its own, as far as `free_bytes` go. Returns what is left of them."""
        ttl_s = max(self._settings.keep_after_start_s, RESULT_TTL_S_MIN)
        for position, (call_id, ending) in enumerate(record.endings.items()):
            if ending.data is None or len(ending.data) <= SMALL_RESULT_BYTES:
                continue
            if len(ending.data) > free_bytes:
                record.endings[call_id] = replace(ending, data=None)
                continue
            free_bytes -= len(ending.data)
            pieces = {f"{RESULTS}{record.number:x}-{position}-{n}": x for n, x in enumerate(split(ending.data))}
            record.endings[call_id] = replace(ending, paths=tuple(pieces))
            is_once = ending.arguments is not None  # any later actor may be asked for that result
            changes.update({path: piece if is_once else Expiring(piece, ttl_s) for path, piece in pieces.items()})
        return free_bytes

    def _drop_results(self, update: RecordsUpdate, free_bytes: int) -> None:
        """Drops the oldest results until the others fit into `free_bytes`."""
        size_bytes = self._large_bytes - sum(self._large[ending] for ending in update.dropped)
        expired, candidates = set(update.dropped), iter(self._large)
        if size_bytes > free_bytes and len(self._series) > 1:  # the results of `once` calls go last
            candidates = iter(sorted(candidates, key=lambda ending: ending.arguments is not None))
        for ending in candidates:
            if size_bytes <= free_bytes:
                break
            if ending not in expired:
                update.dropped.append(ending)
                size_bytes -= self._large[ending]
        update.changes.update({path: MISSING for ending in update.dropped for path in ending.paths})

    def prepare_in_reserve(self, endings: Mapping[str, RecordedEnding]) -> RecordsUpdate | None:
        """Returns an update that remembers the ids without growing the store. None: they are too many, or one is a
        stream's, whose count of items the reserve cannot hold."""
        if any(ending.item_count is not None for ending in endings.values()):
            return None
        # The other open calls keep their records, which say more than a hash does after a restart.
        newest = {hash_of(each): ending for each, ending in self._open.items() if hash_of(each) in self._reserve}
        # A restart takes a hash for a finished call. An open resumable call needs no record in order to run again.
        newest |= {hash_of(each): replace(x, data=None) for each, x in endings.items() if not x.is_resumable}
        if len(newest) > RESERVE_CALLS // 2:
            return None
        older = [(each, ending) for each, ending in self._reserve.items() if each not in newest]
        reserve = dict([*older, *newest.items()][-RESERVE_CALLS:])
        return RecordsUpdate({RESERVE: b"".join(reserve).ljust(len(EMPTY_RESERVE), b"\0")}, endings, reserve=reserve)

    # -- after the commit ---------------------------------------------------------------------------------------------

    def apply(self, update: RecordsUpdate) -> None:
        for ending in update.dropped:
            self._large_bytes -= self._large.pop(ending)
            ending.data, ending.paths = None, ()
        for record in update.expired:
            self._queue_of(record).drop_oldest()
            for call_id, ending in record.endings.items():
                if self._endings.get(call_id) is ending:
                    del self._endings[call_id]
        for record in update.added:
            self._number = record.number
            until_ms = 0 if self._settings.write_behind_s is None else record.age_ms + 1000 * EARLY_KEEP_S
            self._queue_of(record).append(record, until_ms)
            self._remember(record)
        if update.reserve is not None:
            self._reserve = update.reserve
            self._unlisted += self._hashes_of_large(update.endings)
        elif update.endings:
            self._large_calls.apply(update.large_calls)
            self._unlisted.clear()
        for call_id, ending in update.endings.items():
            if ending.kind == "partial":
                self._open[call_id] = ending
            else:
                self._open.pop(call_id, None)
            if update.added and self._reserve and hash_of(call_id) in self._reserve:
                self._reserve[hash_of(call_id)] = self._endings[call_id]

    def _remember(self, record: CallsRecord) -> None:
        for call_id, ending in record.endings.items():
            self._endings[call_id] = ending
            if ending.paths:
                self._large[ending] = len(ending.data or b"")
                self._large_bytes += self._large[ending]

    def _age_ms(self, now_s: float) -> int:
        return self._start_ms + int(1000 * (now_s - self._loaded_s))
