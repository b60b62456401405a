"""`Sessions` makes a client's batch apply exactly once, however often it is in the log (dissertation §6.3).

`batch(n)` has sequence number n. Its `opens` is the log index with which it may open a session, and `acked_below` says
that the client has finished or abandoned all lower numbers, which are then *retired*.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from raft_actors.errors import ConfigError
from raft_actors.protocol.batches import (
    NO_SESSION,
    Batch,
    Computed,
    Outcome,
    Retired,
    SequenceTaken,
    SessionExpired,
    Unreadable,
    WindowExceeded,
    encode_outcomes,
)
from raft_actors.protocol.codec import FieldReader, join_fragments, pack_fields
from raft_actors.server.sessions import Sessions
from raft_actors.server.settings import SessionLimits
from tests.support.server.builders import Journal, batch, client, clients_of, computed, fence, result_count

HOUR_MS = 3_600_000


class Replica:
    """Sessions and a journal, fed one entry after the other."""

    def __init__(self, limits: SessionLimits | None = None) -> None:
        self.sessions = Sessions(limits or SessionLimits())
        self.journal = Journal()
        self.index = 0

    def apply(self, *batches: Batch | None, stamp_ms: int = 0) -> tuple[Outcome, ...]:
        self.index += 1
        return tuple(self.sessions.apply_entry(self.index, stamp_ms, batches, self._run))

    def _run(self, commands: list[bytes]) -> bytes:
        return join_fragments([self.journal.apply(self.index, command) for command in commands])


def raw(*commands: bytes) -> Batch:
    return batch(0, *commands)._replace(client_id=NO_SESSION)


class TestARetryGetsTheFirstAnswer:
    def test_a_retry_in_the_same_or_a_later_entry_gets_the_first_result(self) -> None:
        replica = Replica()
        first = batch(1, opens=0)
        assert replica.apply(first, first) == (computed(1), computed(1))
        assert replica.apply(batch(1)) == (computed(1),)
        assert replica.journal.commands == [b"1"]

    def test_concurrent_sequences_applied_out_of_order_are_each_applied_once_with_their_own_result(self) -> None:
        """If only the highest sequence were kept, 5 after 6 would be answered as a success without being applied."""
        replica = Replica()
        assert replica.apply(batch(6, opens=0)) == (computed(1),)
        assert replica.apply(batch(5, opens=0), batch(7)) == (computed(2), computed(3))
        assert replica.apply(batch(5), batch(6), batch(7)) == (computed(2), computed(1), computed(3))
        assert replica.journal.commands == [b"6", b"5", b"7"]

    def test_clients_do_not_share_sequences(self) -> None:
        replica = Replica()
        assert replica.apply(batch(1, opens=0, by="a"), batch(1, opens=0, by="b")) == (computed(1), computed(2))

    def test_commands_without_a_session_are_applied_every_time(self) -> None:
        replica = Replica()
        assert replica.apply(raw(b"x"), raw(b"x"), raw()) == (computed(1), computed(2), computed(3))
        assert clients_of(replica.sessions) == []

    def test_a_retry_gets_the_results_of_all_commands_in_its_batch(self) -> None:
        replica = Replica()
        assert replica.apply(batch(1, b"a", b"b", opens=0), batch(2, b"c")) == (computed(1, 2), computed(3))
        assert replica.apply(batch(1, b"a", b"b")) == (computed(1, 2),)
        assert replica.journal.commands == [b"a", b"b", b"c"]

    @pytest.mark.parametrize("commands", [(b"x",), (b"ab",), (b"b", b"a"), (b"a", b"b", b"c")])
    def test_other_commands_under_its_sequence_are_no_retry(self, commands: tuple[bytes, ...]) -> None:
        """Their client would take the first results for its own."""
        replica = Replica()
        replica.apply(batch(1, b"a", b"b", opens=0))
        assert replica.apply(batch(1, *commands), fence(1), batch(2)) == (SequenceTaken(), SequenceTaken(), computed(3))
        assert replica.apply(batch(1, b"a", b"b")) == (computed(1, 2),)
        assert replica.journal.commands == [b"a", b"b", b"2"]


def test_an_unreadable_batch_is_rejected_and_the_rest_of_its_entry_applied() -> None:
    """One log entry holds the batches of many clients."""
    replica = Replica()
    assert replica.apply(batch(1, opens=0), None, batch(2)) == (computed(1), Unreadable(), computed(2))


class TestRetiredSequences:
    """A batch that its client no longer waits for is never applied."""

    def test_a_duplicate_after_the_acknowledgement_is_retired(self) -> None:
        replica = Replica()
        held = batch(5, opens=0)
        replica.apply(held)
        replica.apply(batch(6, acked_below=6))
        assert replica.apply(held) == (Retired(),)
        assert replica.journal.commands == [b"5", b"6"]

    def test_an_abandoned_batch_is_retired_by_a_later_acknowledgement(self) -> None:
        replica = Replica()
        given_up = batch(1, opens=0)
        replica.apply(batch(2, opens=0, acked_below=2))
        assert replica.apply(given_up) == (Retired(),)
        assert replica.journal.commands == [b"2"]

    def test_the_highest_acknowledgement_holds_whatever_a_late_batch_says(self) -> None:
        replica = Replica()
        replica.apply(batch(9, opens=0, acked_below=9))
        assert replica.apply(batch(8, acked_below=0)) == (Retired(),)

    def test_a_batch_that_acknowledges_itself_is_retired(self) -> None:
        assert Replica().apply(batch(1, opens=0, acked_below=2)) == (Retired(),)

    def test_abandoned_batches_do_not_fill_the_window(self) -> None:
        replica = Replica(SessionLimits(commands_max=4))
        for sequence in range(50):
            assert replica.apply(batch(sequence, opens=0, acked_below=sequence)) == (computed(sequence + 1),)
        assert result_count(replica.sessions) == 1

    def test_an_empty_batch_can_retire_others(self) -> None:
        """For a client that has nothing else to send."""
        replica = Replica()
        given_up = batch(1, opens=0)
        assert replica.apply(fence(2, acked_below=2, opens=0)) == (Computed(results=join_fragments([])),)
        assert replica.apply(given_up) == (Retired(),)
        assert replica.journal.commands == []

    def test_acknowledged_results_are_forgotten_however_far_the_acknowledgement_jumps(self) -> None:
        replica = Replica(SessionLimits(commands_max=4))
        replica.apply(*(batch(sequence, opens=0) for sequence in range(4)))
        replica.apply(batch(0, acked_below=2))
        assert result_count(replica.sessions) == 2
        replica.apply(batch(0, acked_below=2**62))
        assert result_count(replica.sessions) == 0

    def test_the_cost_of_an_acknowledgement_depends_only_on_the_results_it_frees(self) -> None:
        """Whatever numbers a client draws: 5,000 steps over gaps, each below 5,000 results that stay."""
        replica = Replica()
        replica.apply(*(batch(2**40 + sequence, opens=0) for sequence in range(5_000)))
        steps = [fence(2**39, acked_below=step * 10_000) for step in range(5_000)]
        calls = 0

        def count(_frame: object, event: str, _argument: object) -> None:
            nonlocal calls
            calls += event == "c_call"

        sys.setprofile(count)
        try:
            replica.apply(*steps)
        finally:
            sys.setprofile(None)
        assert calls < 20 * len(steps)
        assert result_count(replica.sessions) == 5_000


class TestTheWindow:
    """The window limits the unacknowledged results that are kept for one session."""

    def test_a_batch_beyond_the_window_is_rejected_until_the_client_acknowledges(self) -> None:
        replica = Replica(SessionLimits(commands_max=4))
        assert replica.apply(batch(0, b"a", b"b", b"c", opens=0)) == (computed(1, 2, 3),)
        assert replica.apply(batch(1, b"d", b"e"), batch(2, b"f")) == (WindowExceeded(), computed(4))
        assert replica.apply(batch(1, b"d", b"e", acked_below=1)) == (computed(5, 6),)
        assert replica.journal.commands == [b"a", b"b", b"c", b"f", b"d", b"e"], "whole, or not at all"

    def test_a_batchs_own_acknowledgement_frees_the_window_first(self) -> None:
        replica = Replica(SessionLimits(commands_max=1))
        assert replica.apply(batch(0, opens=0), batch(1, acked_below=1)) == (computed(1), computed(2))

    def test_a_full_window_admits_retries_and_empty_batches(self) -> None:
        replica = Replica(SessionLimits(commands_max=1))
        replica.apply(batch(0, opens=0))
        assert replica.apply(batch(0), fence(1)) == (computed(1), Computed(results=join_fragments([])))
        assert result_count(replica.sessions) == 1

    def test_the_byte_limit_always_admits_the_oldest_unacknowledged_batch(self) -> None:
        """Otherwise the session stands still forever: only an answer to it lets the client acknowledge more."""
        replica = Replica(SessionLimits(result_bytes_max=6))
        assert replica.apply(batch(2, opens=0), batch(3), batch(4)) == (computed(1), computed(2), WindowExceeded())
        assert replica.apply(batch(1)) == (WindowExceeded(),), "batch 0 may still be in flight"
        assert replica.apply(fence(5, acked_below=1), batch(1)) == (Computed(results=join_fragments([])), computed(3))
        assert replica.apply(batch(4)) == (WindowExceeded(),)
        assert replica.apply(batch(4, acked_below=4)) == (computed(4),)

    def test_the_command_limit_always_admits_the_oldest_unacknowledged_batch(self) -> None:
        replica = Replica(SessionLimits(commands_max=2))
        assert replica.apply(batch(1, b"a", b"b", opens=0), batch(0, b"c", b"d", b"e")) == (
            computed(1, 2),
            computed(3, 4, 5),
        )
        assert replica.apply(batch(2, b"f")) == (WindowExceeded(),)
        reader = FieldReader([memoryview(b"".join(pack_fields(replica.sessions.fields())))])
        assert result_count(Sessions.read(replica.sessions.limits, reader, applied_index=2)) == 5

    def test_the_default_limits(self) -> None:
        limits = SessionLimits()
        assert (limits.commands_max, limits.result_bytes_max) == (32_768, 8 * 1024 * 1024)
        assert (limits.sessions_max, limits.idle_ms_max) == (100_000, HOUR_MS)

    @pytest.mark.parametrize("name", ["commands_max", "result_bytes_max", "sessions_max", "idle_ms_max"])
    def test_a_limit_of_zero_is_rejected(self, name: str) -> None:
        with pytest.raises(ConfigError, match=name):
            SessionLimits(**{name: 0})


class TestAnUnknownSession:
    def test_a_batch_without_opens_is_rejected(self) -> None:
        replica = Replica()
        assert replica.apply(batch(1)) == (SessionExpired(applied_index=1),)
        assert replica.journal.commands == []

    def test_whichever_pipelined_batch_comes_first_opens_the_session(self) -> None:
        replica = Replica()
        assert replica.apply(batch(2, opens=0), batch(1, opens=0)) == (computed(1), computed(2))

    def test_a_session_opens_at_index_zero(self) -> None:
        assert Replica().apply(batch(1, opens=0)) == (computed(1),)

    def test_a_late_duplicate_of_the_opening_batch_does_not_reopen_the_session(self) -> None:
        """Dropped by many short-lived clients, then a held copy arrives, and later ones."""
        replica = Replica(SessionLimits(sessions_max=2))
        replica.apply(raw(b"-"))
        opening = batch(1, opens=1)
        replica.apply(opening)
        replica.apply(batch(2, opens=1))
        for name in ("x", "y"):
            replica.apply(batch(1, b"", by=name, opens=replica.index))
        assert client("c") not in clients_of(replica.sessions)
        assert replica.sessions.dropped_to == 3
        late = replica.apply(opening, batch(2, opens=1), batch(3))
        assert late == (SessionExpired(applied_index=6),) * 3
        assert replica.journal.commands == [b"-", b"1", b"2", b"", b""]

    def test_a_session_opens_with_the_index_from_the_rejection(self) -> None:
        replica = Replica(SessionLimits(sessions_max=1))
        replica.apply(batch(1, opens=0, by="a"))
        replica.apply(batch(1, opens=0, by="b"))
        assert replica.apply(batch(1, opens=1, by="d")) == (SessionExpired(applied_index=3),)
        assert replica.apply(batch(1, opens=3, by="e")) == (computed(3),)


class TestIdleSessions:
    def test_a_session_expires_after_an_hour_of_log_time(self) -> None:
        replica = Replica()
        replica.apply(batch(1, opens=0), stamp_ms=1_000)
        assert replica.apply(batch(2), stamp_ms=1_000 + HOUR_MS - 1) == (computed(2),)
        assert replica.apply(batch(3), stamp_ms=1_000 + 2 * HOUR_MS - 1) == (SessionExpired(applied_index=3),)

    def test_an_entry_without_commands_also_expires_sessions(self) -> None:
        replica = Replica()
        replica.apply(batch(1, opens=0))
        replica.apply(stamp_ms=HOUR_MS)
        assert clients_of(replica.sessions) == []
        assert replica.sessions.dropped_to == 1

    def test_a_retry_or_a_retired_batch_counts_as_use(self) -> None:
        replica = Replica()
        replica.apply(batch(1, opens=0))
        replica.apply(batch(1, acked_below=1), stamp_ms=HOUR_MS - 1)
        replica.apply(batch(0), stamp_ms=2 * HOUR_MS - 2)
        assert replica.apply(batch(2), stamp_ms=3 * HOUR_MS - 3) == (computed(2),)


class TestEviction:
    """All members must evict the same sessions."""

    @pytest.mark.parametrize("seed", range(5))
    def test_eviction_does_not_depend_on_the_order_within_an_entry(self, seed: int) -> None:
        names = [f"c{number}" for number in range(20)]
        random.Random(seed).shuffle(names)
        replica = Replica(SessionLimits(sessions_max=20))
        replica.apply(*(batch(1, opens=0, by=name) for name in names))
        replica.apply(*(batch(1, opens=0, by=f"d{number}") for number in range(15)))
        survivors = sorted(f"c{number}" for number in range(20))[15:]
        assert clients_of(replica.sessions) == [
            client(name) for name in [*survivors, *sorted(f"d{n}" for n in range(15))]
        ]

    def test_the_least_recently_used_session_goes_first_then_the_lowest_id(self) -> None:
        replica = Replica(SessionLimits(sessions_max=3))
        replica.apply(batch(1, opens=0, by="b"), batch(1, opens=0, by="a"), batch(1, opens=0, by="z"))
        replica.apply(batch(2, by="a"))
        replica.apply(batch(1, opens=0, by="n"))
        assert clients_of(replica.sessions) == [client("z"), client("a"), client("n")]
        assert replica.sessions.dropped_to == 1

    def test_the_limit_holds_even_if_one_entry_opens_more_sessions(self) -> None:
        replica = Replica(SessionLimits(sessions_max=3))
        assert replica.apply(*(batch(1, opens=0, by=name) for name in "edcba")) == tuple(map(computed, range(1, 6)))
        assert clients_of(replica.sessions) == [client(name) for name in "cde"]

    @pytest.mark.long
    def test_eviction_does_not_depend_on_the_hash_seed(self) -> None:
        said = {_hash_of_a_history(hash_seed) for hash_seed in ("0", "1", "4242")}
        assert len(said) == 1


def _hash_of_a_history(hash_seed: str) -> str:
    """What a fresh interpreter with this PYTHONHASHSEED makes of a history that drops many sessions."""
    return subprocess.run(
        [sys.executable, "-c", "from tests.unit.server.test_sessions import print_a_history; print_a_history()"],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        cwd=Path(__file__).parents[3],
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout


def print_a_history() -> None:
    """Run in a child: the outcomes and the sessions left of a random history, always the same one."""
    rng = random.Random(7)
    replica = Replica(SessionLimits(sessions_max=10, idle_ms_max=50))
    for stamp_ms in range(0, 1_500, 5):
        names = [f"c{rng.randrange(40)}" for _ in range(rng.randrange(8))]
        batches = [batch(rng.randrange(30), by=name, opens=rng.choice([None, replica.index])) for name in names]
        print(encode_outcomes(replica.apply(*batches, stamp_ms=stamp_ms)).hex())
        print(clients_of(replica.sessions), replica.sessions.dropped_to)
    assert replica.sessions.dropped_to > 0, "the history must include an eviction"


@dataclass
class HonestClient:
    """A client that keeps the rules, on a network that keeps copies of everything it ever sent."""

    client_id: str
    opens: int | None
    sequence: int = 0
    acked_below: int = 0
    open_operations: list[Batch] = field(default_factory=list)

    def fresh(self) -> Batch:
        self.sequence += 1
        operation = batch(
            self.sequence,
            f"{self.client_id}/{self.sequence}".encode(),
            by=self.client_id,
            acked_below=self.acked_below,
            opens=self.opens,
        )
        self.open_operations.append(operation)
        return operation

    def retry(self, rng: random.Random) -> Batch:
        return rng.choice(self.open_operations)

    def hear(self, sent: Batch, outcome: Outcome) -> None:
        if isinstance(outcome, Computed):
            self.opens = None
            self.end(sent.sequence)

    def end(self, sequence: int) -> None:
        """Answered, or given up as unknown."""
        self.open_operations = [operation for operation in self.open_operations if operation.sequence != sequence]
        self.acked_below = min((operation.sequence for operation in self.open_operations), default=self.sequence + 1)


@pytest.mark.parametrize("seed", range(40))
def test_nothing_is_applied_twice_while_sessions_come_and_go_and_old_copies_arrive(seed: int) -> None:
    """A random world: more clients than sessions, and any batch ever sent may arrive again."""
    rng = random.Random(seed)
    replica = Replica(SessionLimits(commands_max=8, sessions_max=3, idle_ms_max=40))
    clients: list[HonestClient] = []
    sent: list[Batch] = []
    results: dict[bytes, set[bytes]] = {}
    for step in range(150):
        if not clients or rng.random() < 0.15:
            clients.append(
                HonestClient(f"c{len(clients)}", opens=rng.randint(max(0, replica.index - 3), replica.index))
            )
        speaker = rng.choice(clients[-5:])
        match rng.choice(["fresh", "retry", "late", "late", "give up"]):
            case "retry" if speaker.open_operations:
                chosen = speaker.retry(rng)
            case "late" if sent:
                chosen = rng.choice(sent)
            case "give up" if speaker.open_operations:
                speaker.end(speaker.open_operations[0].sequence)
                continue
            case _:
                chosen = speaker.fresh()
        sent.append(chosen)
        (outcome,) = replica.apply(chosen, stamp_ms=step)
        if isinstance(outcome, Computed):
            results.setdefault(chosen.commands[0], set()).add(outcome.results)
        if rng.random() < 0.6:
            next(each for each in clients if client(each.client_id) == chosen.client_id).hear(chosen, outcome)
    applied = replica.journal.commands
    assert len(applied) == len(set(applied)), "a command was applied twice"
    assert set(applied) == set(results), "what was answered is what was applied"
    assert all(len(said) == 1 for said in results.values()), "two copies of a command got different results"
    assert replica.sessions.dropped_to > 0, "the run must include an eviction"
