"""Remembers an entity's calls, in records that need no clean-up by the entity, which may be inactive for years.

The store removes the record of a task id after `RECORD_TTL_S`. So a missing record no longer proves that a call is new.
Instead each call carries the time at which it was sent, and the entity knows its *horizon*: a time of day after which
no record is missing. For example, an entity is activated at 12:00:

    its last commit      its horizon     because
    11:58                11:50           the load has found every record that was committed in the last ten minutes
    09:00                09:00           no record is newer than the last commit

A call is committed after it is sent. So a call without a record that was sent after the horizon has never taken
effect. Any other call without a record may have, and must not run (`may_have_forgotten`).

Two kinds of record do not expire. The ids of `kv.once` are kept as in any durable actor (commit/remembered_calls.py).
And a resumable call may be retried after hours, so its partial ending has a record of its own, until the call's next
ending.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from raft_actors.kv.durable_actors.commit.remembered_calls import RecordsUpdate, RememberedCalls
from raft_actors.kv.durable_actors.layout import CallsRecord, RecordedEnding
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.store import Expiring
from raft_actors.kv.protocol.conditions import MISSING

RECORD_TTL_S: Final = 600.0
CLOCK_SKEW_S: Final = 60.0
"""The most seconds by which a caller's clock may be ahead of a host's."""


class ExpiringCalls(RememberedCalls):
    """The endings of an entity's committed calls, by id. Not thread-safe."""

    _DROPS_ONCE_RESULTS_LAST = True
    _AGES_WHILE_INACTIVE = True

    def __init__(
        self, settings: DurableSettings, stored: Mapping[str, Any], now_s: float, committed_s: int | None, loaded_s: int
    ) -> None:
        """Create it after `stored` was read. `committed_s`: the head's time of the last commit; None: a new state.
        `loaded_s`: the present time, by the clock of `committed_s`."""
        self._horizon_s = 0.0 if committed_s is None else min(time.time() - RECORD_TTL_S, committed_s)
        self._committed_s: float = committed_s or 0
        """No record in memory was committed after this time of day."""
        self._times_s: dict[int, float] = {}
        """The value of `_committed_s` for each record of task ids, by the record's number."""
        self._partial_records: dict[str, CallsRecord] = {}
        """The records that hold only a partial ending, by its task id."""
        super().__init__(settings, stored, now_s, committed_s, loaded_s)

    def may_have_forgotten(self, sent_s: float) -> bool:
        return sent_s < self._horizon_s + CLOCK_SKEW_S

    def prepare(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        update = super().prepare(endings, now_s)
        for record in update.added:
            if not any(ending.arguments is not None or ending.is_resumable for ending in record.endings.values()):
                update.changes[record.name] = Expiring(update.changes[record.name], RECORD_TTL_S)
        # A partial ending that outlived its call's final ending would let the call run again.
        update.changes |= {self._partial_records[x].name: MISSING for x in endings if x in self._partial_records}
        return update

    def prepare_for_full_store(self, endings: Mapping[str, RecordedEnding], now_s: float) -> RecordsUpdate:
        """Returns records without results. A reserve would forget ids without moving the horizon, and never expire."""
        bare = {call_id: replace(ending, data=None) for call_id, ending in endings.items()}
        return replace(self.prepare(bare, now_s), is_for_full_store=True)

    def apply(self, update: RecordsUpdate) -> None:
        self._committed_s = time.time()
        for call_id in update.endings:
            self._partial_records.pop(call_id, None)
        for record in update.expired:
            self._horizon_s = max(self._horizon_s, self._times_s.pop(record.number, 0.0))
        super().apply(update)

    # -- where an entity differs from a durable actor -----------------------------------------------------------------

    def _result_ttl_s(self) -> float:
        return RECORD_TTL_S

    def _batches(self, endings: dict[str, RecordedEnding]) -> Iterator[dict[str, RecordedEnding]]:
        for call_id in [call_id for call_id, ending in endings.items() if ending.is_resumable]:
            yield {call_id: endings.pop(call_id)}
        yield from super()._batches(endings)

    def _hashes_of_large(self, endings: Mapping[str, RecordedEnding]) -> list[bytes]:
        """Leaves out task ids. When Ray repeats such a call to rebuild a lost result, the horizon stops the call."""
        return super()._hashes_of_large({x: ending for x, ending in endings.items() if ending.arguments is not None})

    def _keep(self, record: CallsRecord, until_ms: float) -> None:
        (call_id, ending), *others = record.endings.items()
        if any(each.arguments is not None for each in record.endings.values()):
            super()._keep(record, until_ms)
        elif ending.kind == "partial" and not others:  # a loaded record does not say whether its call is resumable
            self._partial_records[call_id] = record
        else:
            # The record stays for its whole time to live, because the next load relies on finding it.
            self._times_s[record.number] = self._committed_s
            super()._keep(record, max(record.age_ms, self._start_ms) + 1000 * RECORD_TTL_S)
