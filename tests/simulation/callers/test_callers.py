"""Tests in simulation that the outcomes that the real client reports agree with the store's reference model.

Runs a few seeds for each primitive, and scripted regression cases. world.py sets up the simulation.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

from raft_actors import kv
from tests.simulation.callers.users import USERS
from tests.simulation.callers.world import World

pytestmark = pytest.mark.cpu_only

SEEDS = range(12)
MUST_BE_SEEN = {
    "permits": ("try rejected", "withdrawn", "withdrawal found a grant", "caller: Timeout, unknown"),
    "barrier": ("barrier passed", "withdrawal found a grant", "caller: CancelledError, not_done"),
    "limiter": ("caller: RateExceeded, not_done", "caller: CancelledError, unknown"),
    "queue": ("reservation given", "caller: QueueFull, not_done", "item returned untried", "transaction with a queue"),
}


@pytest.mark.parametrize("primitive", USERS)
def test_reported_outcomes_agree_with_the_model(primitive: str) -> None:
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        world = World(seed)
        world.run(USERS[primitive])
        counts += world.counts
    assert [case for case in MUST_BE_SEEN[primitive] if not counts[case]] == []


def test_the_same_seed_gives_the_same_run() -> None:
    worlds = [World(seed) for seed in (5, 5, 6)]
    for world in worlds:
        world.run(USERS["queue"])
    first, again, other = (list(map(str, world.calls)) for world in worlds)
    assert first == again != other


@pytest.mark.parametrize("fault", ["recovery", "outage"])
def test_a_claim_that_has_acknowledged_is_never_reported_as_not_done(fault: str) -> None:
    world = World(0, is_scripted=True)

    async def script(stores: list[kv.AsyncClient]) -> None:
        jobs = stores[0].queue("jobs")
        await jobs.put("job")
        job = await jobs.claim()
        world.loop.call_later(
            0.5, world.store.recover if fault == "recovery" else partial(world.store.set_up, is_up=False)
        )
        call = await world.call(partial(jobs.claim, ack=job, timeout_s=1))
        world.store.set_up(is_up=True)
        assert isinstance(call.failure, kv.OperationError)
        assert (call.outcome, world.counts["item acknowledged"]) == ("unknown", 1)
        assert "was acknowledged" in call.failure.__notes__[0]

    world.play(script)


@pytest.mark.parametrize("is_answered", [False, True], ids=["its acknowledgement", "its return"])
def test_a_cancelled_get_loses_no_item_if_the_link_fails(is_answered: bool) -> None:
    world = World(0, is_scripted=True)

    async def script(stores: list[kv.AsyncClient]) -> None:
        jobs, link = stores[0].queue("jobs"), world.links[0]
        await jobs.put("job")
        getting = asyncio.create_task(jobs.get(timeout=1))
        while not world.counts["item claimed"]:
            await asyncio.sleep(0.001)
        link.answer_loss = not is_answered
        while not world.counts["item acknowledged"]:
            await asyncio.sleep(0.0001)
        link.request_loss = 1
        getting.cancel()
        await asyncio.sleep(20)
        link.request_loss = link.answer_loss = 0
        assert getting.cancelled()
        assert await stores[1].queue("jobs").get(timeout=20) == "job"

    world.play(script)
