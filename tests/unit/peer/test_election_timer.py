"""`ElectionTimer` has one deadline, which is drawn at random on each restart and fires once."""

from __future__ import annotations

import random

from raft_actors.peer.replication.leadership import FIRST_RANK_MS, NEXT_RANK_MS, ElectionTimer
from tests.support.core.builders import restored

LOW_MS, HIGH_MS = 600, 1200


def timer(seed: int = 1) -> ElectionTimer:
    return ElectionTimer(restored().state, random.Random(seed), timeout_ms_min=LOW_MS, timeout_ms_max=HIGH_MS)


def draw_timeout(election_timer: ElectionTimer, *, rank: int | None = None, now_ms: int = 0) -> int:
    election_timer.restart(1, now_ms, rank=rank)
    assert election_timer.deadline is not None
    return election_timer.deadline.at_ms - now_ms


def test_there_is_no_deadline_before_the_first_restart() -> None:
    assert timer().deadline is None
    assert timer().fire(10**9) is None


def test_timeouts_are_drawn_from_the_whole_interval() -> None:
    election_timer = timer()
    draws = {draw_timeout(election_timer, now_ms=5000) for _ in range(10_000)}
    assert draws == set(range(LOW_MS, HIGH_MS + 1))


def test_followers_of_a_dead_leader_wait_according_to_their_rank() -> None:
    waits = [draw_timeout(timer(seed), rank=rank) for seed, rank in enumerate((0, 1, 2))]
    assert waits == [FIRST_RANK_MS, FIRST_RANK_MS + NEXT_RANK_MS, FIRST_RANK_MS + 2 * NEXT_RANK_MS]


def test_the_same_seed_draws_the_same_timeout() -> None:
    assert [draw_timeout(timer(7)) for _ in range(3)] == [draw_timeout(timer(7)) for _ in range(3)]


def test_the_timer_fires_once_at_its_deadline_with_its_generation() -> None:
    election_timer = timer()
    election_timer.restart(5, 0)
    assert election_timer.deadline is not None
    at_ms = election_timer.deadline.at_ms
    assert election_timer.fire(at_ms - 1) is None
    assert election_timer.fire(at_ms) == 5
    assert election_timer.fire(at_ms + 1) is None


def test_a_restart_voids_the_deadline_before() -> None:
    election_timer = timer()
    election_timer.restart(1, 0)
    election_timer.restart(2, HIGH_MS)
    assert election_timer.fire(HIGH_MS) is None
    assert election_timer.fire(2 * HIGH_MS) == 2


def test_a_stopped_timer_does_not_fire() -> None:
    election_timer = timer()
    election_timer.restart(1, 0)
    election_timer.stop()
    assert election_timer.fire(10**9) is None
