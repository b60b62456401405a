"""`Sessions.fields()` iterates over the session table for a snapshot, while later entries keep changing that table.

It must yield the table as it was at the call, without copying it all at once (server/frozen.py). `Reader` compares
the iterator with a plain copy made at the same moment.
"""

from __future__ import annotations

import random
import sys
import tracemalloc
from collections.abc import Callable
from itertools import islice, pairwise
from types import FrameType
from typing import Any, Final

import pytest

from raft_actors.protocol.batches import Batch, ClientId
from raft_actors.protocol.codec import join_fragments
from raft_actors.server.frozen import BLOCK_KEYS_MAX
from raft_actors.server.sessions import Sessions
from raft_actors.server.settings import SessionLimits
from tests.support.server.builders import batch, clients_of

LIMITS = SessionLimits(commands_max=5, sessions_max=7, idle_ms_max=100)


class Log:
    """Sessions, fed one entry after the other."""

    def __init__(self, limits: SessionLimits = LIMITS) -> None:
        self.sessions = Sessions(limits)
        self.index = self.stamp_ms = 0

    def apply(self, *batches: Batch, later_ms: int = 0) -> None:
        self.index += 1
        self.stamp_ms += later_ms
        self.sessions.apply_entry(self.index, self.stamp_ms, batches, self._run)

    def _run(self, commands: list[bytes]) -> bytes:
        return join_fragments([b"%d:" % self.index + command for command in commands])

    def open(self, names: str) -> None:
        """One entry in which each of them gets two results."""
        batches = [batch(sequence, by=name, opens=self.index) for sequence in (1, 2) for name in names]
        self.apply(*batches)


def copied(sessions: Sessions) -> list[int | bytes]:
    """The reference: all fields, copied at once."""
    uses: dict[tuple[int, int], list[ClientId]] = {}
    for client_id, session in sessions._sessions.items():
        uses.setdefault((session.index, session.stamp_ms), []).append(client_id)
    fields: list[int | bytes] = [sessions.dropped_to, len(uses)]
    for (index, stamp_ms), clients in sorted(uses.items()):
        fields += (index, stamp_ms, len(clients))
        for client_id in sorted(clients):
            session = sessions._sessions[client_id]
            fields += (client_id, session.acked_below, len(session.applied))
            for applied in session.applied:
                fields += (applied.sequence, applied.checksum, applied.results)
    return fields


class Reader:
    """A snapshot under way, and the plain copy that it has to be equal to, field for field."""

    def __init__(self, sessions: Sessions) -> None:
        self.expected = copied(sessions)
        self.fields = sessions.fields()
        self.count = 0

    def read(self, count: int) -> None:
        fields = list(islice(self.fields, count))
        assert fields == self.expected[self.count :][: len(fields)]
        self.count += len(fields)

    def read_all(self) -> None:
        self.read(len(self.expected))
        assert (self.count, list(self.fields)) == (len(self.expected), [])


def any_batches(rng: random.Random, index: int) -> list[Batch]:
    """Returns random batches: opening ones, retries and late ones, from more clients than the table can hold."""
    return [
        batch(
            rng.randrange(12),
            by=rng.choice("abcdefghijkl"),
            acked_below=rng.choice((0, 0, rng.randrange(12))),
            opens=rng.choice((None, index, index, 0)),
        )
        for _ in range(rng.choice((0, 1, 1, 2, 9)))
    ]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(80))
def test_fields_equal_a_copy_despite_random_changes(seed: int) -> None:
    """Several readers are at different positions, while sessions are used, expire, are evicted and reopen."""
    rng, log = random.Random(seed), Log()
    readers: list[Reader] = []
    for _ in range(300):
        chance = rng.random()
        if chance < 0.5:
            log.apply(*any_batches(rng, log.index), later_ms=rng.choice((0, 0, 10, 10, 90)))
        elif chance < 0.6:
            readers = [*readers[-3:], Reader(log.sessions)]
        elif readers:
            rng.choice(readers).read(rng.choice((1, 1, 2, 5, 20)))
    for reader in readers:
        reader.read_all()


CHANGES: Final[dict[str, Callable[[Log], object]]] = {
    "a new result": lambda log: log.apply(batch(3, by="c")),
    "a retry": lambda log: log.apply(batch(1, by="d")),
    "an acknowledgement": lambda log: log.apply(batch(3, by="b", acked_below=3)),
    "the whole oldest entry": lambda log: log.apply(batch(3, by="a"), batch(3, by="b")),
    "the whole middle one": lambda log: log.apply(batch(3, by="d"), batch(3, by="c", acked_below=2)),
    "the newest entry one by one": lambda log: [log.apply(batch(3, by=name)) for name in "fe"],
    "others open": lambda log: log.open("z"),
    "all idle": lambda log: log.apply(later_ms=100),
    "all idle, then all open again": lambda log: [log.apply(later_ms=100), log.open("abcdef")],
    "crowded out, from the middle of an entry on": lambda log: log.open("uvwx"),
    "crowded out, then open again": lambda log: [log.open("uvwx"), log.open("ab")],
    "used in every entry to come": lambda log: [log.apply(batch(3, by="a")) for _ in range(20)],
}


class TestEachKindOfChange:
    """Six sessions in three entries, changed before anything is read, or behind the first field, the second, ..."""

    def log(self) -> Log:
        log = Log()
        for names in ("ba", "cd", "fe"):
            log.open(names)
        return log

    @pytest.mark.parametrize("change", CHANGES)
    def test_a_change_is_invisible_at_every_position_of_the_reader(self, change: str) -> None:
        for count in range(len(copied(self.log().sessions)) + 1):
            log = self.log()
            reader = Reader(log.sessions)
            reader.read(count)
            CHANGES[change](log)
            reader.read_all()

    @pytest.mark.parametrize("change", CHANGES)
    def test_each_change_really_alters_the_table(self, change: str) -> None:
        """Otherwise the test above would show nothing."""
        log = self.log()
        before = copied(log.sessions)
        CHANGES[change](log)
        assert copied(log.sessions) != before

    def test_the_table_is_frozen_at_the_call_and_not_at_the_first_read(self) -> None:
        log = self.log()
        before, fields = copied(log.sessions), log.sessions.fields()
        log.open("g")
        assert list(fields) == before

    def test_an_empty_table_stays_empty_for_its_reader(self) -> None:
        log = Log()
        reader = Reader(log.sessions)
        log.open("ab")
        assert reader.expected == [-1, 0]
        reader.read_all()


class TestWhatItCosts:
    """Cost is measured in lines of Python run, and in memory, which reveals a copy made in C."""

    def sessions(self, count: int) -> Sessions:
        """Eight in each entry, one result each."""
        log = Log(SessionLimits())
        for first in range(0, count, 8):
            log.apply(*(batch(1, by=f"{number:07}", opens=log.index) for number in range(first, first + 8)))
        return log.sessions

    @pytest.mark.long
    def test_starting_to_read_costs_the_same_for_any_number_of_sessions(self) -> None:
        few, many = self.sessions(2 * BLOCK_KEYS_MAX), self.sessions(100_000)
        assert len(clients_of(many)) == 100_000
        lines, peak_bytes = self.cost(few)
        lines_of_many, peak_bytes_of_many = self.cost(many)
        assert lines == lines_of_many
        assert peak_bytes_of_many < peak_bytes * 1.1

    def test_each_field_examines_at_most_one_block_of_sessions(self) -> None:
        count = 4 * BLOCK_KEYS_MAX
        fields = self.sessions(count).fields()
        lines = [lines_run(lambda: next(fields, None)) for _ in range(2 + count // 8 * 3 + count * 6)]
        assert max(lines) < count  # all of them would take three lines each
        assert next(fields, None) is None

    def cost(self, sessions: Sessions) -> tuple[int, int]:
        """Returns the lines run and the peak bytes, for freezing and reading the first fields."""

        def take() -> None:
            assert len(list(islice(sessions.fields(), 50))) == 50

        tracemalloc.start()
        try:
            take()
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        return lines_run(take), peak_bytes

    def test_memory_does_not_grow_while_a_reader_is_paused(self) -> None:
        """Sessions form a linked list, so one retained node could keep all later nodes alive."""
        log = Log()
        for names in ("ba", "cd", "fe"):
            log.open(names)
        reader = Reader(log.sessions)
        reader.read(3)
        blocks = []
        for _ in range(6):
            for number in range(300):
                log.apply(batch(1, by="abcdef"[number % 6]))
            blocks.append(sys.getallocatedblocks())  # this counts the whole process, including other threads
        assert min(after - before for before, after in pairwise(blocks)) < 100
        reader.read_all()


class TestFinishedReaders:
    @pytest.mark.parametrize("count", [0, 1, 8])
    def test_a_dropped_reader_leaves_nothing_behind(self, count: int) -> None:
        """Its saved sessions are freed at once, and the next change unregisters it."""
        log = Log()
        log.open("abc")
        reader, other = Reader(log.sessions), Reader(log.sessions)
        reader.read(count)
        log.apply(batch(3, by="a"))
        (frozen, frozen_for_other) = log.sessions._frozen
        del reader
        assert frozen() is None
        log.apply(batch(3, by="b"))
        assert log.sessions._frozen == [frozen_for_other]
        other.read_all()
        log.apply(batch(3, by="c"))
        assert log.sessions._frozen == []

    def test_an_exhausted_reader_leaves_nothing_behind(self) -> None:
        log = Log()
        log.open("a")
        fields = log.sessions.fields()
        assert len(list(fields)) == 2 + 3 + 3 + 2 * 3
        log.apply(batch(3, by="a"))
        assert log.sessions._frozen == []
        assert next(fields, None) is None


def lines_run(call: Callable[[], object]) -> int:
    """How many lines of Python a call runs."""
    count = 0

    def trace(_frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal count
        count += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count
