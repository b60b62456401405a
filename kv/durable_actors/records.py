"""The calls that an instance remembers, and when it may forget them.

Calls are remembered by id and never by a highest number, because Ray repeats them in any order. Time here is the
actor's *age*: for how long its instances have run, each up to its last record. So no wall clock is compared, and time
in which the actor was down does not count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice

from raft_actors.kv.durable_actors.layout import CallsRecord
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.protocol.encoded import Encoded


class RememberedCalls:
    """The results of the committed calls, by id. Not thread-safe."""

    def __init__(self, settings: DurableSettings, found: Sequence[CallsRecord], now_s: float) -> None:
        """`found`: the stored records, oldest first. `now_s`, here and below: a monotonic clock."""
        self._settings = settings
        self._number = found[-1].number if found else 0
        self._start_ms = found[-1].age_ms + 1 if found else 0
        """The actor's age when this instance loaded."""
        self._loaded_s = now_s
        self._results = {call_id: result for record in found for call_id, result in record.results.items()}
        self._found: deque[tuple[CallsRecord, float]] = deque()
        """The loaded records, each with the age until which it is kept. Their repeats may still be on their way."""
        self._own: deque[tuple[CallsRecord, float]] = deque()
        """The later ones, likewise."""
        self._own_count = 0
        """The calls in `_own`."""
        kept_ms = 1000 * max(settings.keep_after_start_s, settings.keep_s)
        start_ms = next_start_ms = self._start_ms
        # The time runs from the first start that found a record, or frequent restarts would keep it for ever.
        for record in reversed(found):
            if record.start_ms != start_ms:
                start_ms, next_start_ms = record.start_ms, start_ms
            self._found.appendleft((record, next_start_ms + kept_ms))

    def result_of(self, call_id: str) -> Encoded | None:
        return self._results.get(call_id)

    def next_record(self, results: dict[str, Encoded], now_s: float) -> CallsRecord:
        return CallsRecord(self._number + 1, self._age_ms(now_s), self._start_ms, results)

    def add(self, record: CallsRecord, now_s: float) -> None:
        """Remembers a record that is committed. Its time counts from now, for the commit may have taken long."""
        self._number = record.number
        self._results.update(record.results)
        self._own.append((record, self._age_ms(now_s) + 1000 * self._settings.keep_s))
        self._own_count += len(record.results)

    def expired(self, now_s: float, count_max: int) -> list[CallsRecord]:
        """Returns records that may be forgotten."""
        age_ms = self._age_ms(now_s)
        found = self._oldest(self._found, len(self._results), age_ms)
        own = self._oldest(self._own, self._own_count, age_ms)
        return [*islice(found, count_max), *islice(own, count_max)]

    def _oldest(self, records: deque[tuple[CallsRecord, float]], count: int, age_ms: int) -> Iterator[CallsRecord]:
        """`count`: the calls of these records and of all later ones."""
        for record, until_ms in records:
            count -= len(record.results)
            if count < self._settings.keep_calls or age_ms < until_ms:
                return
            yield record

    def forget(self, expired: Sequence[CallsRecord]) -> None:
        for record in expired:
            if record.start_ms == self._start_ms:
                self._own.popleft()
                self._own_count -= len(record.results)
            else:
                self._found.popleft()
            for call_id in record.results:
                del self._results[call_id]

    def _age_ms(self, now_s: float) -> int:
        return self._start_ms + int(1000 * (now_s - self._loaded_s))
