"""Remembers an entity's calls in records that the store removes by itself.

An ordinary durable actor deletes its old records in its later commits. An entity may stay out of memory for years, and
commits nothing meanwhile. So the record of a call that Ray's task id identifies expires after `RECORD_TTL_S`.

A missing record then no longer proves that a call is new. So each call carries the time at which it was sent, and the
entity keeps a horizon: a time such that it has the records of all calls that were committed later. For example, an
entity is loaded at 12:00:

    its last commit      its horizon     because
    11:58                11:50           the load has found every record that was committed in the last ten minutes
    09:00                09:00           no record is newer than the last commit

A call is committed after it is sent. With the horizon at 11:50, `may_have_forgotten` judges a call without a record:

    sent at 11:55    Its record would still exist. So the call has never taken effect, and may run.
    sent at 11:45    Its record may have expired. So the call may have taken effect, and must not run.

A deletion removes the records, but keeps their task ids in tombstones for `RECORD_TTL_S` (entities/deletion.py). Those
calls must not run either. An entity without a state may have been deleted, so its horizon is ten minutes ago.

A key with an expiry takes about 500 bytes of the quota, and a call's id and ending about 25. So a commit adds its calls
to the entity's last record while that is small, and gives the record a new `RECORD_TTL_S`. A rewrite only adds ids and
time, so each id still stays for at least `RECORD_TTL_S` after its own commit, which is all that the horizon assumes.

A record has only the hash of a task id (`short_id`), which keeps the rewrites small. Among 10,000 remembered calls, a
new call meets an equal hash with a probability below 1e-15. Release 2.0.0 has stored whole ids, which a load shortens.

Two kinds of record do not expire, and are never rewritten:

- The records of `kv.once` calls are kept as in any durable actor (commit/remembered_calls.py).
- An unfinished `kv.resumable` call may be retried after hours. So its *partial* record, which says that a part of the
  call is committed, is stored under a key of its own. That key is deleted when the call's next outcome is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from raft_actors.addons.durable_actors.commit.large_calls import hash_of, hashes_in
from raft_actors.addons.durable_actors.commit.remembered_calls import RecordsUpdate, RememberedCalls
from raft_actors.addons.durable_actors.entities.task_ids import RECORD_TTL_S, is_short_id, short_id, task_hash
from raft_actors.addons.durable_actors.layout import DELETED, RESULTS
from raft_actors.addons.durable_actors.records import CallsRecord, RecordedEnding
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.store import MISSING, Expiring

CLOCK_SKEW_S: Final = 60.0
"""The most seconds by which a caller's clock may be ahead of a host's."""
SHARED_BYTES_MAX: Final = 256
"""A record takes further calls while its ids and small results stay within this size, which is about a dozen calls
of a counter. Each commit writes the whole record again."""


def result_stem(task_id: str) -> str:
    """Returns the path of the chunks of this call's result, without their numbers. No other call has that path, on
    which answered_results.py depends. A record's number would not do, because numbers begin again after an expiry."""
    return f"{RESULTS}{task_hash(task_id).hex()}-"


def _is_once_call(ending: RecordedEnding) -> bool:
    """Only the ending of a `kv.once` call has a fingerprint of its arguments."""
    return ending.once_fingerprint is not None


def _with_short_ids(endings: Mapping[str, RecordedEnding]) -> dict[str, RecordedEnding]:
    """Shortens the task ids. A `kv.once` call keeps the user's id."""
    shortened = {}
    for call_id, ending in endings.items():
        stored_id = call_id if _is_once_call(ending) else short_id(call_id)
        shortened[stored_id] = ending
    return shortened


def _expires(record: CallsRecord) -> bool:
    return not any(_is_once_call(ending) or ending.is_resumable for ending in record.endings.values())


def _size_bytes(endings: Mapping[str, RecordedEnding]) -> int:
    """Returns roughly how much these endings add to a record."""
    size_bytes = 0
    for call_id, ending in endings.items():
        size_bytes += len(call_id)
        if ending.paths:  # the result has keys of its own, and the record only names them
            size_bytes += sum(map(len, ending.paths))
        elif ending.data:
            size_bytes += len(ending.data)
    return size_bytes


class ExpiringCalls(RememberedCalls):
    """The endings of an entity's committed calls, by id. Not thread-safe.

    The base class keeps the records, which are numbered in the order of their commits. Before each commit, `prepare`
    returns an update with the writes (`changes`), the new records (`added`) and the old records to remove
    (`forgotten`). `apply` follows only if the commit succeeds.

    Three clocks occur. The horizon and the commits' times are seconds since 1970. `now_s` is monotonic. A name with
    `_ms` is an *age* of the state, by which the base class times its records; `_start_ms` is the age at this load."""

    _DROPS_ONCE_RESULTS_LAST = True
    """When the stored results exceed `keep_bytes`, those of `kv.once` calls are dropped last."""
    _AGES_WHILE_INACTIVE = True
    """The time between the last commit and the load counts as age."""

    def __init__(
        self,
        time_of_day_s: Callable[[], float],
        settings: DurableSettings,
        stored: Mapping[str, Any],
        now_s: float,
        committed_s: int | None,
        loaded_s: int,
    ) -> None:
        """Create it only after `stored` was read. The horizon is computed from the present time, and an earlier time
        would overlook records that expired during the read.

        `committed_s`: the time of the last commit, from the head key; None: a new state. `loaded_s`: the present time,
        by the clock of `committed_s`."""
        self._time_of_day_s = time_of_day_s
        self._horizon_s = time_of_day_s() - RECORD_TTL_S
        if committed_s is not None:
            self._horizon_s = min(self._horizon_s, committed_s)
        self._tombstone_hashes: set[bytes] = set()
        """The hashes of the task ids that deleted states of this entity had recorded."""
        self._latest_commit_s: float = committed_s or 0
        """No record in memory was committed after this time of day."""
        self._commit_times_s: dict[int, float] = {}
        """For each expiring record, by its number: a time by which the record was committed. When the record is dropped
        from memory, the horizon advances to that time."""
        self._partial_records: dict[str, CallsRecord] = {}
        """The records that hold only the partial ending of one call, by that call's task id."""
        self._last_expiring: CallsRecord | None = None
        """The newest record that expires, to which the next commit may add its calls."""
        records = {}
        for path, value in stored.items():
            if path.startswith(DELETED):  # a tombstone
                self._tombstone_hashes.update(hashes_in(value))
            else:
                records[path] = value
        super().__init__(settings, records, now_s, committed_s, loaded_s)

    def may_have_forgotten(self, task_id: str, sent_s: float) -> bool:
        """Whether a call that was sent at this time may have taken effect although it has no record."""
        if sent_s < self._horizon_s + CLOCK_SKEW_S:
            return True
        if not self._tombstone_hashes:  # the usual case needs no hash
            return False
        return hash_of(task_id) in self._tombstone_hashes

    def find(self, call_id: str) -> RecordedEnding | None:
        """`call_id`: a task id, or the id of a `kv.once` call."""
        return super().find(short_id(call_id)) or super().find(call_id)

    def prepare(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        """Returns the changes that store these endings with the next commit, and gives the new records their expiry."""
        endings = _with_short_ids(endings)
        update = super().prepare(endings, now_s)
        if len(update.added) == 1:
            (new,) = update.added
            joined = self._joined_with_last(new)
            if joined is not None:  # rewrite the last record, instead of adding a key
                del update.changes[new.name]
                update.changes[joined.name] = joined.encode()
                update.added = [joined]
        for record in filter(_expires, update.added):
            update.changes[record.name] = Expiring(update.changes[record.name], RECORD_TTL_S)
        # Delete the partial records of these calls. Such a record never expires. If it outlived the call's final
        # record, a late retry would find only the partial record, and resume a call that has already ended.
        for call_id in endings:
            if call_id in self._partial_records:
                update.changes[self._partial_records[call_id].name] = MISSING
        return update

    def _joined_with_last(self, new: CallsRecord) -> CallsRecord | None:
        """Returns the last record with the endings of `new` added, or None if `new` needs its own key.

        Only the very last record is rewritten, so the order of the numbers remains that of the commits, and a load
        finds each call's latest ending. The limit `keep_calls` is at least 1, and so never drops the last record."""
        last = self._last_expiring
        if last is None or last.number != self._last_number or not _expires(new):
            return None
        endings = last.endings | new.endings
        # The ids of an expired record would only take space again.
        has_expired = self._commit_times_s[last.number] <= self._time_of_day_s() - RECORD_TTL_S
        if has_expired or _size_bytes(endings) > SHARED_BYTES_MAX:
            return None
        return new._replace(number=last.number, endings=endings)

    def prepare_for_full_store(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        """Returns records without results. An ordinary durable actor writes a fallback key instead, with the hashes
        of its latest ids. An entity cannot, because that key never expires, and drops old ids without advancing the
        horizon."""
        bare = {call_id: replace(ending, data=None) for call_id, ending in endings.items()}
        return replace(self.prepare(bare, now_s), is_for_full_store=True)

    def apply(self, update: RecordsUpdate) -> None:
        """Updates the memory after the commit of `update` has succeeded."""
        last = self._last_expiring
        if last is not None and update.added and update.added[0].number == last.number:
            self._queue_of(last).drop_newest()  # the rewritten record takes its place
        self._latest_commit_s = self._time_of_day_s()
        for call_id in update.endings:
            self._partial_records.pop(call_id, None)
        for record in update.forgotten:
            self._horizon_s = max(self._horizon_s, self._commit_times_s.pop(record.number, 0.0))
        super().apply(update)

    # -- where an entity differs from a durable actor -----------------------------------------------------------------

    def _decode(self, name: str, stored: Mapping[str, Any]) -> CallsRecord:
        """Decodes a record during the load, and shortens the whole task ids of release 2.0.0."""
        record = super()._decode(name, stored)
        return record._replace(endings=_with_short_ids(record.endings))

    def _result_stem(self, record: CallsRecord, position: int, call_id: str) -> str:
        """Returns where a result is stored that is too large for its record. Only a task id is short, so a `kv.once`
        call gets the path of the base class."""
        return result_stem(call_id) if is_short_id(call_id) else super()._result_stem(record, position, call_id)

    def _result_ttl_s(self) -> float:
        """Returns the time to live of a result that has keys of its own."""
        return RECORD_TTL_S

    def _group_into_records(self, endings: dict[str, RecordedEnding]) -> Iterator[dict[str, RecordedEnding]]:
        """Groups the endings into records. The partial ending of a resumable call gets a record of its own."""
        resumable_ids = [call_id for call_id, ending in endings.items() if ending.is_resumable]
        for call_id in resumable_ids:
            yield {call_id: endings.pop(call_id)}
        yield from super()._group_into_records(endings)

    def _hashes_of_large(self, endings: Mapping[str, RecordedEnding]) -> list[bytes]:
        """Returns hashes only for `kv.once` calls.

        Ray may repeat a call days later to rebuild a large result that was lost. An ordinary durable actor keeps a hash
        of the last `keep_large_calls` such ids, to reject that repeat. An entity needs no hash of a task id, because
        the repeat was sent before the horizon."""
        once_calls = {call_id: ending for call_id, ending in endings.items() if _is_once_call(ending)}
        return super()._hashes_of_large(once_calls)

    def _keep(self, record: CallsRecord, until_ms: float) -> None:
        """Decides how long a record stays in memory: a record of `kv.once` calls as in the base class, a lone partial
        ending until its call's next ending, and any other record for `RECORD_TTL_S`.

        The base class calls this for each record that is loaded or committed, and proposes the age `until_ms`."""
        (call_id, ending), *others = record.endings.items()
        if any(map(_is_once_call, record.endings.values())):
            super()._keep(record, until_ms)
        elif ending.kind == "partial" and not others:  # a loaded record does not say whether its call is resumable
            self._partial_records[call_id] = record
        else:
            # Dropping a record from memory also deletes its key. That must not happen before the record expires,
            # because the next load's horizon assumes that all records of the last `RECORD_TTL_S` are still stored.
            self._commit_times_s[record.number] = self._latest_commit_s
            self._last_expiring = record
            super()._keep(record, max(record.age_ms, self._start_ms) + 1000 * RECORD_TTL_S)
