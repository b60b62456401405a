"""How many proposals a server keeps in flight, under a manual clock. A *round* lasts from proposal to commit.

With fast rounds, batches wait and share the next entry. With slow rounds or large batches, rounds overlap.
"""

from __future__ import annotations

import itertools
from collections import deque
from dataclasses import replace

import pytest

from raft_actors.core.types import WriteClass
from raft_actors.network.slots import RECENT_MS
from raft_actors.protocol.application_messages import Overloaded
from raft_actors.server.pipeline import LARGE_BYTES, LARGE_COMMANDS, LATE_MS
from raft_actors.server.proposals import Proposal
from tests.support.server.builders import apply, attached_applier, attempt, entry_of, sequences_in, submit

FAST_MS, SLOW_MS = 2, 40


class Server:
    """An applier whose clock the test moves. Each batch is another client's."""

    def __init__(self, *rounds_ms: int) -> None:
        self.applier = attached_applier()
        self.now_ms = 0
        self.in_flight: deque[Proposal] = deque()
        self._numbers = itertools.count(1)
        for round_ms in rounds_ms:
            self.arrive()
            self.commit(after_ms=round_ms)

    def arrive(self, *commands: bytes, count: int = 1, write_class: WriteClass = WriteClass.ORDINARY) -> None:
        for number in itertools.islice(self._numbers, count):
            submit(self.applier, number, replace(attempt(1, *commands, by=str(number)), write_class=write_class))
            self.propose()

    def commit(self, after_ms: int = FAST_MS) -> None:
        self.now_ms += after_ms
        apply(self.applier, self.applier.applied_index + 1, entry_of(self.in_flight.popleft()))
        self.propose()

    def propose(self) -> None:
        while (proposal := self.applier.next_proposal(now_ms=self.now_ms)) is not None:
            self.in_flight.append(proposal)

    def batches_in_flight(self) -> list[int]:
        return [len(sequences_in(proposal)) for proposal in self.in_flight]


def test_sixteen_clients_need_two_rounds() -> None:
    server = Server(FAST_MS)
    server.arrive(count=16)
    assert server.batches_in_flight() == [1], "a lone batch leaves at once"
    server.commit()
    assert server.batches_in_flight() == [15]


@pytest.mark.parametrize(
    ("rounds_ms", "depth"),
    [
        pytest.param([SLOW_MS], 4, id="a slow link"),
        pytest.param([10], 2, id="5 ms each way"),
        pytest.param([SLOW_MS, 10 * SLOW_MS, SLOW_MS], 4, id="a slow link and a stall"),
        pytest.param([SLOW_MS, SLOW_MS // 2, SLOW_MS], 1, id="a busy CPU"),
        pytest.param([FAST_MS, *[SLOW_MS] * (RECENT_MS // SLOW_MS + 1)], 4, id="a link that became slow a second ago"),
    ],
)
def test_rounds_overlap_only_if_they_are_steadily_slow(rounds_ms: list[int], depth: int) -> None:
    server = Server(*rounds_ms)
    server.arrive(count=16)
    assert len(server.in_flight) == depth


def test_a_late_round_holds_up_no_batch() -> None:
    """Otherwise a store with full disks would answer with timeouts, and never with the peer's rejection."""
    server = Server(FAST_MS)
    server.arrive(count=3)
    server.now_ms += LATE_MS
    server.propose()
    assert server.batches_in_flight() == [1, 2]


def test_a_rejection_is_not_measured_as_a_fast_round() -> None:
    server = Server(SLOW_MS)
    server.arrive()
    server.applier.proposal_rejected(server.in_flight.pop().number, Overloaded())
    server.arrive(count=16)
    assert len(server.in_flight) == 4


@pytest.mark.parametrize("half", [[b""] * (LARGE_COMMANDS // 2), [bytes(LARGE_BYTES // 2)]], ids=["commands", "bytes"])
def test_large_batches_are_proposed_without_waiting(half: list[bytes]) -> None:
    server = Server(FAST_MS)
    server.arrive(*half, count=16)
    assert server.batches_in_flight() == [1, 2, 2, 2]


def test_an_urgent_batch_does_not_wait_behind_a_full_pipeline() -> None:
    server = Server(FAST_MS)
    server.arrive(bytes(LARGE_BYTES), count=16)
    server.arrive(write_class=WriteClass.URGENT)
    assert [each.write_class for each in server.in_flight] == [*[WriteClass.ORDINARY] * 4, WriteClass.URGENT]
