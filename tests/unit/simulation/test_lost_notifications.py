"""What a lost watch call costs the callers that wait, in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

import raft_actors
from raft_actors import Simulation, kv
from raft_actors.client.route import SPARE_REPEATS


@pytest.fixture
def sim() -> Iterator[Simulation[kv.Client]]:
    with raft_actors.simulate(1, seed=1) as given:
        yield given


def lose_watch_calls(sim: Simulation[kv.Client], part: str, during: Callable[[], object]) -> None:
    shares: dict[str, Any] = {part: 1}
    sim.faults.drop(**shares, method="watch")
    during()
    sim.sleep(0.02)
    sim.faults.heal()


async def leads(store: Any) -> None:
    async def work(_: object) -> None:
        pass

    await store.election("held").run(work)


async def sees(store: Any) -> None:
    async with store.watch("key") as changes:
        await anext(changes)


WAITS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("held").acquire(),
    "semaphore": lambda store: store.semaphore("permits", permits=1).acquire(),
    "election": leads,
    "barrier": lambda store: store.barrier("barrier", parties=2).wait(),
    "queue": lambda store: store.queue("queue").get(),
    "wait_for": lambda store: store.wait_for("key"),
    "watch": sees,
}


@pytest.mark.parametrize("part", ["request", "reply"])
@pytest.mark.parametrize("name", WAITS)
def test_a_waiter_soon_learns_of_its_turn(sim: Simulation[kv.Client], name: str, part: str) -> None:
    store, other = sim.connect(), sim.connect()
    lock = other.election("held")._lock if name == "election" else other.lock("held")
    permits = lock.acquire(), other.semaphore("permits", permits=1).acquire()
    waiting: list[Any] = []

    def begin() -> None:
        waiting.append(sim.spawn(WAITS[name](store.aio)))
        sim.sleep(0.03)

    def give_way() -> None:
        for permit in permits:
            permit.release()
        other.put("key", 1)
        other.queue("queue").put(1)
        if name == "barrier":
            waiting.append(sim.spawn(other.aio.barrier("barrier", parties=2).wait()))

    began_s = sim.now_s
    if part == "request":
        lose_watch_calls(sim, part, begin)
        give_way()
    else:
        begin()
        lose_watch_calls(sim, part, give_way)
    sim.gather(*waiting)
    assert sim.now_s - began_s < 0.5


def test_a_loss_after_a_long_quiet_wait_is_cheaper_once_a_loss_was_seen(sim: Simulation[kv.Client]) -> None:
    store, other, delays_s = sim.connect(), sim.connect(), []
    with store.watch("key") as changes:
        for number in range(3):
            sim.sleep(4.3)
            lose_watch_calls(sim, "reply", lambda: other.counter("key").add())
            began_s = sim.now_s
            assert next(changes).value == number + 1
            delays_s.append(sim.now_s - began_s)
    assert delays_s[0] < 2.3
    assert max(delays_s[1:]) < 1.2


def test_a_crowd_of_waiters_adds_no_calls_to_a_server_that_turns_slow(sim: Simulation[kv.Client]) -> None:
    stores = [sim.connect() for _ in range(SPARE_REPEATS + 1)]
    for store in stores:
        store.put("other", 1)
    for store in stores:
        sim.spawn(store.aio.wait_for("key"))
    sim.sleep(1)
    sim.faults.delay((1000, 1000), method="watch")
    with patch.object(sim._world, "call", wraps=sim._world.call) as call:
        sim.sleep(2.5)  # each held call ends once
    methods = [each.args[2] for each in call.call_args_list]
    assert methods.count("watch") <= len(stores)


def test_an_idle_waiter_stays_at_a_member_that_answers_its_repeats() -> None:
    """Each lost request fails a few seconds later. A move to another member would forget the loss."""
    with raft_actors.simulate(seed=1) as sim:
        store = sim.connect()
        with store.watch("key") as changes:
            hub = changes._subscription.inbox.hub
            position = hub._member_position
            lose_watch_calls(sim, "reply", lambda: store.put("key", 1))
            sim.faults.drop(request=0.1, method="watch")
            sim.sleep(20)
            assert hub._member_position == position


def test_repeats_deliver_each_change_once_and_in_order(sim: Simulation[kv.Client]) -> None:
    store, other = sim.connect(), sim.connect()
    with store.watch("key") as changes:
        sim.faults.drop(request=0.2, reply=0.2, method="watch")
        sim.faults.delay((0, 60), method="watch")
        for number in range(60):
            other.put("key", number)
            sim.sleep(0.03)
        assert [next(changes).value for _ in range(60)] == list(range(60))
