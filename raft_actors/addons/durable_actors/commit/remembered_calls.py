"""Remembers the results of a durable actor's recent calls, so that a repeated call does not run twice.

For example, the actor commits `add(1)` and crashes before it answers. Ray repeats the call, and `RememberedCalls.find`
returns the call's *ending*: its result or exception. A call that was still open at a commit has a *partial* ending.

committer.py calls `prepare` for the keys that a commit adds and removes. If the store is too full for that commit,
the second try uses `prepare_for_full_store`. `apply` updates the memory once the commit has succeeded.

A call is remembered in up to five places, all in the records' *subtree* (layout.py):

    place                         holds                     used for                           bounded by
    a *record* (records.py)       the id and the ending     the usual case                     `keep_calls`
    separate keys                 the result                a result above 256 bytes           `keep_bytes`
    the *fallback key*            the hash of the id        a store too full for a record      `FALLBACK_HASHES_MAX`
    large_calls.py                the hash of the id        a result that Ray may rebuild      `keep_large_calls`
    once_hashes.py                the hash of the id        a `once` call whose record is gone 24 hours

A record is written in the same commit as its calls' changes. An ending's `data` is its encoded result, or None if the
result is not kept. Its `paths` name the separate keys, if any. A hash only keeps a call from running again.
large_calls.py keeps its hashes for long, because Ray repeats even an old call if a node with its result is lost.

Each commit removes old records, as long as `keep_calls` calls remain. But a record stays for at least
`keep_after_start_s` after the first start that has loaded it, because Ray's repeats may still be on their way.

Calls are remembered by id and never by a highest number, because Ray repeats them in any order. The id is usually Ray's
task id. A call of a `kv.once` method (a *`once` call*) takes its id from its arguments instead, so a caller can repeat
it too. Only the ending of such a call has a `once_fingerprint`.

Time here is the actor's *age*: the sum of the times for which the actor's processes (*instances*) have run. An earlier
instance counts up to its last record. Suppose that the first instance commits a record after 50 s, crashes after 70 s,
and is restarted a day later. The second instance begins at the age of 50 s. So no wall clocks are compared, and time in
which the actor was down does not count. The `keep_` names are arguments of `@kv.durable` (settings.py).

A result that holds an `ObjectRef` or cannot be pickled is not stored. A full store keeps no new results, and of the new
task ids it keeps only the last `FALLBACK_HASHES_MAX` for certain.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain, islice, pairwise
from typing import Any, Final

from raft_actors.addons.durable_actors.commit.large_calls import LargeCalls, hash_of, hashes_in
from raft_actors.addons.durable_actors.commit.once_hashes import ONCE_TTL_S, OnceHashes
from raft_actors.addons.durable_actors.layout import FALLBACK, LARGE_CALLS, ONCE_HASHES, RESULTS, Changes
from raft_actors.addons.durable_actors.process.actor_internals import inline_limits
from raft_actors.addons.durable_actors.records import CallsRecord, RecordedEnding
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.state.changes.chunks import split
from raft_actors.addons.durable_actors.store import MISSING, Expiring

SMALL_RESULT_BYTES: Final = 256
"""A result up to this size is part of its record. A larger one has keys of its own."""
RESULT_TTL_S_MIN: Final = 60.0
"""The shortest time after which the separate keys of a result expire."""
RECORD_CALLS_MAX: Final = 200
"""The most calls in one record. A commit with more calls writes several records."""
FORGOTTEN_AT_ONCE: Final = 16
"""The most records that a commit removes for each record that it adds, so that a backlog of old records shrinks."""
FALLBACK_HASHES_MAX: Final = 1024
"""The most hashes in the fallback key. A further hash pushes out the oldest."""


def inline_result_bytes() -> int:
    """A result up to this size is surely not in Ray's object store. This is only half of Ray's limit, because Ray's
    encoding of a result may be larger than the one that is measured here."""
    result_bytes_max, _ = inline_limits()
    return result_bytes_max // 2


@dataclass(slots=True)
class RecordsUpdate:
    """What one commit does to the records."""

    changes: Changes = field(default_factory=dict)
    """The writes, by path: the key without the prefix of the records' subtree. `MISSING` deletes a key."""
    endings: Mapping[str, RecordedEnding] = field(default_factory=dict)
    """The endings that the commit was asked to record, by the call's id."""
    added: list[CallsRecord] = field(default_factory=list)
    forgotten: list[CallsRecord] = field(default_factory=list)
    """The old records that the commit removes."""
    dropped_results: list[RecordedEnding] = field(default_factory=list)
    """The endings whose separately stored results the commit removes."""
    fallback: dict[bytes, RecordedEnding] | None = None
    """The new content of the fallback key, if the endings go there instead of into records."""
    is_for_full_store: bool = False
    """Whether `prepare_for_full_store` has made this update, so that no result is stored."""
    large_calls: Changes = field(default_factory=dict)
    """The part of `changes` that `LargeCalls` has prepared."""
    once_hashes: dict[str, bytes] = field(default_factory=dict)
    """The pages that `OnceHashes` has prepared."""


class _RecordQueue:
    """Records, oldest first, each with the age until which it is kept."""

    _EMPTY: Final[deque[tuple[CallsRecord, float]]] = deque()
    """Shared until the first record. An empty deque takes 760 bytes, and most entities use one of their four."""

    def __init__(self) -> None:
        self._records = self._EMPTY
        self.call_count = 0

    def append(self, record: CallsRecord, until_ms: float) -> None:
        if self._records is self._EMPTY:
            self._records = deque()
        self._records.append((record, until_ms))
        self.call_count += len(record.endings)

    def drop_oldest(self) -> None:
        record, _ = self._records.popleft()
        self.call_count -= len(record.endings)

    def drop_newest(self) -> None:
        """For an entity, which may rewrite its newest record (entities/host/expiring_calls.py)."""
        record, _ = self._records.pop()
        self.call_count -= len(record.endings)

    def surplus(self, age_ms: int, keep_calls: int, calls_max: float = math.inf) -> Iterator[CallsRecord]:
        """Yields the records that may be removed, oldest first. A record may go if its time is over, and the later
        records hold at least `keep_calls` calls. If they hold at least `calls_max` calls, its time need not be over.

        For example, three old records hold 4 calls each. With `keep_calls` 6, only the first record may go."""
        call_count = self.call_count
        for record, until_ms in self._records:
            call_count -= len(record.endings)
            is_too_young = age_ms < until_ms and call_count < calls_max
            if is_too_young or call_count < keep_calls:
                return
            yield record


class _Series:
    """The records of one kind of call: either the `kv.once` calls, or all others. Each series keeps its own last
    `keep_calls` calls, loaded and new ones together.

    Suppose that `keep_calls` is 10,000, and this instance has recorded 4,000 calls since the load. Then 6,000 of the
    loaded calls stay even when their time is over."""

    def __init__(self, *, calls_max: float) -> None:
        """`calls_max`: beyond so many calls, this instance's records are removed even before their time is over."""
        self._calls_max = calls_max
        self.loaded = _RecordQueue()
        """The records that this instance has loaded. Ray's repeats of their calls may still be on their way."""
        self.new = _RecordQueue()
        """The records that this instance has committed since the load."""

    def surplus(self, age_ms: int, keep_calls: int) -> Iterator[CallsRecord]:
        """Yields the records that may be removed, the loaded ones first."""
        yield from self.loaded.surplus(age_ms, keep_calls - self.new.call_count)
        yield from self.new.surplus(age_ms, keep_calls, self._calls_max)


class RememberedCalls:
    """The endings of the committed calls, by id. Not thread-safe."""

    # write_behind/records.py and entities/host/expiring_calls.py override some of these rules in their subclasses.
    _KEEP_S_MIN = 0.0
    """Seconds for which a new record stays, even if `keep_calls` later calls are recorded."""
    _KEEP_FACTOR = math.inf
    """Limits `_KEEP_S_MIN`: a record may go early once the later records hold this many times `keep_calls` calls."""
    _DROPS_ONCE_RESULTS_LAST = False
    """When the results exceed `keep_bytes`: whether those of `once` calls are dropped last, instead of by age alone."""
    _AGES_WHILE_INACTIVE = False
    """Whether the time between the last commit and the load counts as age."""

    def __init__(
        self, settings: DurableSettings, stored: Mapping[str, Any], now_s: float, committed_s: int | None, loaded_s: int
    ) -> None:
        """`stored`: the records' subtree, by path. `now_s`, here and in the other methods: the time by a monotonic
        clock. `committed_s`: when the state was last committed, in seconds since 1970; None for a new state.
        `loaded_s`: the present time, in seconds since 1970. Raises `ValueUnreadable`."""
        since_commit_s = 0 if committed_s is None else max(0, loaded_s - committed_s)
        inactive_s = since_commit_s if self._AGES_WHILE_INACTIVE else 0
        # All other paths are records, named by their serial numbers. The keys of large_calls.py are under `RESULTS`.
        names = sorted(path for path in stored if path != FALLBACK and not path.startswith((RESULTS, ONCE_HASHES)))
        found = [self._decode(name, stored) for name in names]
        self._settings = settings
        self._last_number = 0
        self._start_ms = 0
        """The actor's age when this instance loaded."""
        if found:
            newest = found[-1]
            self._last_number = newest.number
            # The added 1 gives each instance a `start_ms` of its own, by which `_queue_of` recognises its records.
            self._start_ms = newest.age_ms + 1 + int(1000 * inactive_s)
        self._monotonic_at_load_s = now_s
        self._endings: dict[str, RecordedEnding] = {}
        """The latest ending in the records, by the call's id."""
        self._separate_results: dict[RecordedEnding, int] = {}
        """The endings whose results have separate keys, oldest first, each with the result's size."""
        self._separate_bytes = 0
        self._open_endings: dict[str, RecordedEnding] = {}
        """The partial endings of this instance's calls, by id. These calls are still open, and are never forgotten."""
        self._fallback = {call_hash: RecordedEnding("returned") for call_hash in hashes_in(stored.get(FALLBACK, b""))}
        """The calls for which a full store took no record, by the hash of their id, oldest first."""
        self._large_calls = LargeCalls(stored, settings.keep_large_calls)
        self._once_hashes = OnceHashes(stored)
        self._inline_bytes = inline_result_bytes()
        self._unwritten_large_hashes = deque(self._fallback, maxlen=settings.keep_large_calls)
        """The hashes of the calls that may have large results, and that a full store has kept out of `_large_calls`.
        The next commit with a record adds them. A loaded fallback key does not say which results were large, so all its
        hashes count."""
        calls_max = self._KEEP_FACTOR * settings.keep_calls
        self._once_series = _Series(calls_max=calls_max)
        self._task_series = _Series(calls_max=calls_max)
        """The calls that are identified by Ray's task id. They can be very many: a generator's call has a record even
        if it only reads, and with write-behind every read has one. In a single series, those records would push out the
        records of the `once` calls."""
        self._remember_loaded(found)
        self.repairs: Final = self._find_repairs(stored)
        """What the start has to write, by path: it removes results that no record uses, and the zeros with which
        releases 1.x padded the fallback key."""

    def _remember_loaded(self, found: list[CallsRecord]) -> None:
        """Takes the stored records, oldest first, and decides until which age each one stays."""
        # Suppose that instances have loaded at the ages 0 and 50, and this one at 90. `keep_after_start_s` then counts
        # from 50 for the first instance's records, and from 90 for the second's: `next_start_ms` is {0: 50, 50: 90}.
        # If it always counted from the latest load, frequent restarts would keep a record for ever.
        starts_ms = [*dict.fromkeys(record.start_ms for record in found), self._start_ms]
        next_start_ms = dict(pairwise(starts_ms))
        for record in found:
            self._keep(record, next_start_ms[record.start_ms] + 1000 * self._settings.keep_after_start_s)
            self._index_endings(record)

    def _find_repairs(self, stored: Mapping[str, Any]) -> Changes:
        used_paths: set[str] = set()
        for ending in self._separate_results:
            used_paths.update(ending.paths)
        repairs: Changes = {}
        for path in stored:
            is_result = path.startswith(RESULTS) and not path.startswith(LARGE_CALLS)
            if is_result and path not in used_paths:
                repairs[path] = MISSING
        unpadded_fallback = b"".join(self._fallback)
        if stored.get(FALLBACK, b"") != unpadded_fallback:
            repairs[FALLBACK] = unpadded_fallback or MISSING
        return repairs

    def _decode(self, name: str, stored: Mapping[str, Any]) -> CallsRecord:
        """Decodes one stored record. An entity's subclass overrides this method and the next two."""
        return CallsRecord.decode(name, stored)

    def _result_stem(self, record: CallsRecord, position: int, call_id: str) -> str:
        """Returns the path of a result's chunks, without their numbers."""
        return f"{RESULTS}{record.number:x}-{position}-"

    def _result_ttl_s(self) -> float:
        """Returns the seconds after which the store itself deletes the separate keys of a result."""
        return max(self._settings.keep_after_start_s, RESULT_TTL_S_MIN)

    def may_have_forgotten(self, task_id: str, sent_s: float) -> bool:
        """Whether a call that its caller sent at `sent_s`, in seconds since 1970, may have lost its record. Only an
        entity can tell (entities/host/expiring_calls.py)."""
        return False

    def find(self, call_id: str) -> RecordedEnding | None:
        """Returns the ending of the call with this id, or None. If only a hash is known, the ending has no result."""
        # The fallback key comes first. A `kv.resumable` call runs again if its retry finds a partial record. Suppose
        # that such a call has committed a partial record, and has then ended in a full store. Only the fallback key
        # shows that the call must not run again.
        if self._fallback:
            found = self._fallback.get(hash_of(call_id))
            if found is not None:
                return found
        found = self._endings.get(call_id)
        if found is None and (call_id in self._once_hashes or call_id in self._large_calls):
            return RecordedEnding("returned")
        return found

    # -- preparing a commit, which may still be rejected --------------------------------------------------------------

    def prepare(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        """Returns the update that records these endings, and keeps the records within their bounds."""
        age_ms = self._age_ms(now_s)
        update = RecordsUpdate(endings=endings, forgotten=self._records_to_forget(age_ms, len(endings)))
        # A call that is still open must stay remembered, so a copy of its partial ending moves into a new record.
        still_open = {}
        once_ids = []
        for record in update.forgotten:
            update.changes[record.name] = MISSING
            for call_id, ending in record.endings.items():
                if ending.paths:
                    update.dropped_results.append(ending)
                if call_id in self._open_endings:
                    still_open[call_id] = replace(self._open_endings[call_id])
                if ending.once_fingerprint is not None:
                    once_ids.append(call_id)
        if once_ids:
            update.once_hashes = self._once_hashes.prepare(once_ids)
            update.changes |= {path: Expiring(page, ONCE_TTL_S) for path, page in update.once_hashes.items()}
        # The new results have the first claim on `keep_bytes`. If they take 3 MB of 10, `_drop_results` then deletes
        # old results until the other old ones fit into 7 MB.
        free_bytes = self._settings.keep_bytes
        for batch in self._group_into_records({**still_open, **endings}):
            record = CallsRecord(self._last_number + 1 + len(update.added), age_ms, self._start_ms, batch)
            free_bytes = self._store_results_separately(record, free_bytes, update.changes)
            update.changes[record.name] = record.encode()
            update.added.append(record)
        self._drop_results(update, free_bytes)
        if endings:
            hashes = [*self._unwritten_large_hashes, *self._hashes_of_large(endings)]
            if hashes:
                update.large_calls = self._large_calls.prepare(hashes)
                update.changes |= update.large_calls
        return update

    def _records_to_forget(self, age_ms: int, new_call_count: int) -> list[CallsRecord]:
        """Returns the old records that a commit of so many calls removes."""
        keep_calls = self._settings.keep_calls
        surplus = chain(self._once_series.surplus(age_ms, keep_calls), self._task_series.surplus(age_ms, keep_calls))
        new_record_count = 1 + new_call_count // RECORD_CALLS_MAX
        return list(islice(surplus, FORGOTTEN_AT_ONCE * new_record_count))

    def _group_into_records(self, endings: dict[str, RecordedEnding]) -> Iterator[dict[str, RecordedEnding]]:
        """Yields the endings of each new record. A record belongs to one series, so the `once` calls are taken out of
        `endings`, and come first."""
        groups = [endings]
        once_ids = [call_id for call_id, ending in endings.items() if ending.once_fingerprint is not None]
        if once_ids:
            once_endings = {call_id: endings.pop(call_id) for call_id in once_ids}
            groups = [once_endings, endings]
        for group in groups:
            pending = iter(group.items())
            while batch := dict(islice(pending, RECORD_CALLS_MAX)):
                yield batch

    def _queue_of(self, record: CallsRecord) -> _RecordQueue:
        """Returns the list in which this record is kept. A record of release 2.0.0 may mix both kinds of call."""
        has_once_call = any(ending.once_fingerprint is not None for ending in record.endings.values())
        series = self._once_series if has_once_call else self._task_series
        return series.new if record.start_ms == self._start_ms else series.loaded

    def _hashes_of_large(self, endings: Mapping[str, RecordedEnding]) -> list[bytes]:
        """Returns the hashes of the calls whose results may be in Ray's object store. That includes generators, and
        results that could not be encoded, because their sizes are unknown."""
        hashes = []
        for call_id, ending in endings.items():
            may_be_large = ending.data is None or len(ending.data) > self._inline_bytes
            if ending.is_stream or (may_be_large and ending.kind != "partial"):
                hashes.append(hash_of(call_id))
        return hashes

    def _store_results_separately(self, record: CallsRecord, free_bytes: int, changes: Changes) -> int:
        """Gives each result above `SMALL_RESULT_BYTES` separate keys, which are added to `changes`. A result that does
        not fit into `free_bytes` is not stored. Returns what is left of `free_bytes`."""
        ttl_s = self._result_ttl_s()
        for position, (call_id, ending) in enumerate(record.endings.items()):
            if ending.data is None or len(ending.data) <= SMALL_RESULT_BYTES:
                continue
            if len(ending.data) > free_bytes:
                record.endings[call_id] = replace(ending, data=None)
                continue
            free_bytes -= len(ending.data)
            stem = self._result_stem(record, position, call_id)
            chunks = {f"{stem}{number}": chunk for number, chunk in enumerate(split(ending.data))}
            record.endings[call_id] = replace(ending, paths=tuple(chunks))
            # The result of a `once` call does not expire, because any later actor may be asked for it.
            is_once = ending.once_fingerprint is not None
            for path, chunk in chunks.items():
                changes[path] = chunk if is_once else Expiring(chunk, ttl_s)
        return free_bytes

    def _drop_results(self, update: RecordsUpdate, free_bytes: int) -> None:
        """Drops the oldest results until the others fit into `free_bytes`. Adds the deletion of their keys to `update`,
        also for the results that `update` has dropped already, with their records."""
        size_bytes = self._separate_bytes - sum(self._separate_results[ending] for ending in update.dropped_results)
        already_dropped = set(update.dropped_results)
        candidates = iter(self._separate_results)
        if size_bytes > free_bytes and self._DROPS_ONCE_RESULTS_LAST:
            candidates = iter(sorted(candidates, key=lambda ending: ending.once_fingerprint is not None))
        for ending in candidates:
            if size_bytes <= free_bytes:
                break
            if ending not in already_dropped:
                update.dropped_results.append(ending)
                size_bytes -= self._separate_results[ending]
        for ending in update.dropped_results:
            for path in ending.paths:
                update.changes[path] = MISSING

    def prepare_for_full_store(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        """Returns an update that takes little space: it only writes the ids' hashes into the fallback key. That key
        pushes old hashes out. So if the calls are too many, or one is a `once` call, which a caller may repeat much
        later, the update has records without results instead."""
        without_results = {call_id: replace(ending, data=None) for call_id, ending in endings.items()}
        newest: dict[bytes, RecordedEnding] = {}
        # Open calls that are in the fallback key become its newest entries, so they are not pushed out. The other open
        # calls are not added: after a restart, their partial records say more than a hash does.
        for call_id, ending in self._open_endings.items():
            if hash_of(call_id) in self._fallback:
                newest[hash_of(call_id)] = ending
        # An open resumable call is left out. After a restart, a hash means a finished call, which would not be resumed.
        for call_id, ending in without_results.items():
            if not ending.is_resumable:
                newest[hash_of(call_id)] = ending
        has_once_call = any(ending.once_fingerprint is not None for ending in endings.values())
        if has_once_call or len(newest) > FALLBACK_HASHES_MAX // 2:
            return replace(self.prepare(without_results, now_s), is_for_full_store=True)
        older = [(call_hash, ending) for call_hash, ending in self._fallback.items() if call_hash not in newest]
        fallback = dict([*older, *newest.items()][-FALLBACK_HASHES_MAX:])
        return RecordsUpdate(
            {FALLBACK: b"".join(fallback) or MISSING}, endings, fallback=fallback, is_for_full_store=True
        )

    # -- after the commit ---------------------------------------------------------------------------------------------

    def apply(self, update: RecordsUpdate) -> None:
        """Updates the memory, after the result of `prepare` or `prepare_for_full_store` has been committed."""
        for ending in update.dropped_results:
            self._separate_bytes -= self._separate_results.pop(ending)
            ending.data = None
            ending.paths = ()
        self._once_hashes.apply(update.once_hashes)
        for record in update.forgotten:
            self._queue_of(record).drop_oldest()
            for call_id, ending in record.endings.items():
                if self._endings.get(call_id) is ending:  # otherwise a later record has a newer ending of the call
                    del self._endings[call_id]
        for record in update.added:
            self._last_number = record.number
            self._keep(record, record.age_ms + 1000 * self._KEEP_S_MIN)
            self._index_endings(record)
        if update.fallback is not None:  # the commit has written neither a record nor a key of `_large_calls`
            self._fallback = update.fallback
            self._unwritten_large_hashes += self._hashes_of_large(update.endings)
        elif update.endings:  # `prepare` has included the unwritten hashes
            self._large_calls.apply(update.large_calls)
            self._unwritten_large_hashes.clear()
        for call_id, ending in update.endings.items():
            if ending.kind == "partial":
                self._open_endings[call_id] = ending
            else:
                self._open_endings.pop(call_id, None)
            # `find` asks the fallback key first, so that key must not hide a newer record of the same call.
            if update.added and self._fallback and hash_of(call_id) in self._fallback:
                self._fallback[hash_of(call_id)] = self._endings[call_id]

    def _keep(self, record: CallsRecord, until_ms: float) -> None:
        """Keeps the record at least until that age."""
        self._queue_of(record).append(record, until_ms)

    def _index_endings(self, record: CallsRecord) -> None:
        """Lets `find` see the record's endings, and counts their separate results towards `keep_bytes`."""
        for call_id, ending in record.endings.items():
            self._endings[call_id] = ending
            if ending.paths and ending not in self._separate_results:  # a subclass may rewrite a record
                self._separate_results[ending] = len(ending.data or b"")
                self._separate_bytes += self._separate_results[ending]

    def _age_ms(self, now_s: float) -> int:
        return self._start_ms + int(1000 * (now_s - self._monotonic_at_load_s))
