"""When the watch hub repeats its call. tests/unit/simulation/test_lost_notifications.py has the whole client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import raft_actors
from raft_actors.client.route import FIRST_LOSS_MS, LOSS_REMEMBERED, REPEATS_MAX, SPARE_REPEATS
from raft_actors.client.sender import GroupClient
from raft_actors.kv.protocol.watch import HOLD_MS, Held, Kind, News, WatchAnswer
from raft_actors.kv.recipes.watch_repeats import CROWD_MS, OVERDUE_MS, QUIET_WAIT_MS_MAX, WatchRepeats

CHANGE = News(1, [(1, b"a", 0, Kind.PUT, b"")], has_more=False)
TIMEOUT_MS = 4_000


class Rig:
    """A hub whose round trips take 2 ms."""

    def __init__(self, client: GroupClient) -> None:
        self.client, self.repeats, self.now_ms = client, WatchRepeats(), 0

    def begin(self) -> int:
        return self.repeats.begin(self.now_ms, 100, is_held=True)

    def answer(self, number: int, answer: WatchAnswer = CHANGE, after_ms: int = 2) -> None:
        self.now_ms += after_ms
        self.repeats.answered(number, answer, self.now_ms, is_awaited=True)

    def repeat(self) -> int:
        self.now_ms = int(self.repeats.due_ms(self.client))
        return self.repeats.repeat(self.now_ms, may_wait=True)

    def lose_an_answer(self) -> int:
        lost = self.begin()
        self.answer(self.repeat(), Held(1))
        self.answer(self.repeat())
        return lost

    def waits_ms(self, answer: Held | None, for_ms: int = TIMEOUT_MS) -> list[int]:
        """Begins a call, and returns the wait before each of its repeats, which all get this answer."""
        self.begin()
        waits_ms, sent_ms, until_ms = [], self.now_ms, self.now_ms + for_ms
        while self.repeats.due_ms(self.client) < until_ms:
            number = self.repeat()
            waits_ms.append(self.now_ms - sent_ms)
            sent_ms = self.now_ms
            if answer is not None:
                self.answer(number, answer)
        self.now_ms = until_ms
        return waits_ms


@pytest.fixture
def rig() -> Iterator[Rig]:
    with raft_actors.simulate(1, seed=1) as sim:
        yield Rig(sim.connect()._calls.shared.get())


def test_without_a_loss_a_call_that_is_held_as_long_as_usual_is_not_repeated(rig: Rig) -> None:
    rig.answer(rig.begin(), after_ms=500)
    assert rig.waits_ms(Held(1), for_ms=600) == []


def test_an_idle_call_is_repeated_soon_after_its_answer_was_due(rig: Rig) -> None:
    rig.answer(rig.begin(), News(1, [], has_more=False), after_ms=HOLD_MS)
    assert rig.waits_ms(Held(1)) == [HOLD_MS + OVERDUE_MS]


def test_after_a_loss_repeats_begin_within_a_few_round_trips_and_then_slow_down(rig: Rig) -> None:
    rig.lose_an_answer()
    waits_ms = rig.waits_ms(Held(1), for_ms=HOLD_MS)
    assert waits_ms == sorted(waits_ms)
    assert waits_ms[0] == 9
    for _ in range(3):
        rig.answer(rig.begin(), News(1, [], has_more=False), after_ms=HOLD_MS)
    assert rig.waits_ms(Held(1), for_ms=HOLD_MS) == [QUIET_WAIT_MS_MAX]


@pytest.mark.parametrize("ending", ["it was only slow", "its member has failed", "it was long ago"])
def test_a_missing_answer_stops_counting_as_a_loss(rig: Rig, ending: str) -> None:
    lost = rig.lose_an_answer()
    if ending == "it was only slow":
        rig.repeats.answered(lost, CHANGE, rig.now_ms, is_awaited=False)
    elif ending == "its member has failed":
        rig.repeats.forget_open()
    else:
        for _ in range(LOSS_REMEMBERED):
            rig.answer(rig.begin())
    assert rig.waits_ms(Held(1))[0] == FIRST_LOSS_MS


def test_a_failure_counts_against_the_member_unless_it_may_hold_another_request(rig: Rig) -> None:
    first, second = rig.begin(), rig.repeat()
    rig.answer(rig.repeat(), Held(1))
    unanswered = rig.repeat()
    assert [rig.repeats.failed(each) for each in (unanswered, first, second)] == [True, False, True]


def test_a_crowd_shares_the_repeats(rig: Rig) -> None:
    rig.lose_an_answer()
    assert set(rig.waits_ms(Held(300))[1:]) == {300 * CROWD_MS}


@pytest.mark.parametrize("has_failed", [False, True])
def test_in_a_crowd_only_a_hub_that_may_have_lost_a_call_repeats(rig: Rig, has_failed: bool) -> None:
    first = rig.begin()
    rig.answer(rig.repeat(), Held(SPARE_REPEATS + 1))
    if has_failed:
        rig.repeats.failed(first)
    else:
        rig.answer(first)
    rig.repeats.forget_open()
    assert len(rig.waits_ms(None)) == (REPEATS_MAX if has_failed else 0)


@pytest.mark.parametrize("has_lost", [False, True])
def test_a_silent_server_gets_few_repeats_and_soon_none(rig: Rig, has_lost: bool) -> None:
    if has_lost:
        rig.lose_an_answer()
    counts = [len(rig.waits_ms(None)) for _ in range(3)]
    assert 0 < sum(counts) <= 11
    assert counts[-1] == 0
