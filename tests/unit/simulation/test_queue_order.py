"""An item that a cancelled call had taken returns to its place, before that client's next call takes one."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raft_actors import kv, simulate

type Take = Callable[[kv.types.AsyncQueue], Awaitable[Any]]
TAKES: dict[str, Take] = {
    "claim": lambda jobs: jobs.claim(timeout_s=None),
    "claim_many": lambda jobs: jobs.claim_many(2, timeout_s=None),
    "get": lambda jobs: jobs.get(),
    "get_nowait_batch": lambda jobs: jobs.get_nowait_batch(2),
}


async def is_interrupted(jobs: kv.types.AsyncQueue, take: Take, after_s: float, *, is_awaited: bool = True) -> bool:
    task = asyncio.ensure_future(take(jobs))
    await asyncio.wait([task], timeout=after_s)
    if task.cancel() and is_awaited:
        await asyncio.wait([task])
    return bool(task.cancelling())


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize(("size_bytes", "is_awaited"), [(1, False), (5_000, True)])  # large items are read separately
@pytest.mark.parametrize("call", TAKES)
def test_the_order_survives_a_cancellation_at_any_moment(call: str, size_bytes: int, is_awaited: bool) -> None:
    values = [bytes([number]) * size_bytes for number in range(3)]
    with simulate(seed=0) as sim:
        store = sim.connect()

        async def consume() -> None:
            for step in range(100):
                jobs = store.aio.queue(f"jobs {step}", tries=1)
                await jobs.put_nowait_batch(values)
                if not await is_interrupted(jobs, TAKES[call], step * 0.001, is_awaited=is_awaited):
                    assert step > 1
                    return
                assert await jobs.get_nowait_batch(3) == values
            pytest.fail("the call never ended")

        sim.gather(consume())


@pytest.mark.parametrize(("call", "step"), [("claim", 1), ("get", 4)])
def test_the_order_survives_an_outage_that_outlasts_the_claim(call: str, step: int) -> None:
    with simulate(seed=0) as sim:
        store = sim.connect(timeout_s=5)
        jobs = store.aio.queue("jobs")

        async def consume() -> None:
            await jobs.put_nowait_batch([0, 1])
            assert await is_interrupted(jobs, TAKES[call], step * 0.001)
            sim.faults.partition([0], [1], [2])
            began_s = sim.now_s
            with pytest.raises(kv.Timeout):
                await jobs.get(timeout=6)
            assert sim.now_s - began_s < 6.5
            await asyncio.sleep(12)
            sim.faults.heal()
            assert await jobs.get() == 0

        sim.gather(consume())


@pytest.mark.slow
def test_a_consumer_with_timeouts_gets_every_job_before_the_end_mark() -> None:
    with simulate(seed=0) as sim:
        ours, theirs, got = sim.connect().aio.queue("jobs"), sim.connect().aio.queue("jobs"), list[int | None]()

        async def produce() -> None:
            for number in range(0, 40, 2):
                await asyncio.sleep(0.04 + number / 2000)
                await theirs.put_nowait_batch([number, number + 1])
            await theirs.put(None)

        async def consume() -> None:
            while None not in got:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.05):
                        got.append(await ours.get())

        sim.gather(produce(), consume())
    assert got == [*range(40), None]


@pytest.mark.parametrize("slack", [1.1, 1.6])
@pytest.mark.parametrize("call", ["get", "get_nowait_batch"])
def test_one_cancellation_does_not_starve_a_consumer_with_a_tight_timeout(call: str, slack: float) -> None:
    """The timeout is long enough for a call, but not for the return of the last call's item too."""
    with simulate(seed=0) as sim:
        jobs, got = sim.connect().aio.queue("jobs"), list[Any]()
        sim.faults.delay((10, 10))

        async def consume() -> None:
            await jobs.put_nowait_batch(list(range(30)))
            began_s = sim.now_s
            await TAKES[call](jobs)
            took_s = sim.now_s - began_s
            for share in (0.7, *[slack] * 8):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(share * took_s):
                        got.append(await TAKES[call](jobs))

        sim.gather(consume())
    assert len(got) >= 5
    assert got == sorted(got)


def test_a_cancellation_delays_only_one_of_the_concurrent_calls() -> None:
    with simulate(seed=0) as sim:
        jobs = sim.connect().aio.queue("jobs")
        sim.faults.delay((10, 10))

        async def consume() -> None:
            await jobs.put_nowait_batch([0, 1, 2])
            assert await is_interrupted(jobs, TAKES["get"], 0.06)
            assert await asyncio.gather(jobs.get(), jobs.get()) == [0, 1]

        sim.gather(consume())
