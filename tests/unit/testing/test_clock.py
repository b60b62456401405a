"""`kv_clock`, the pytest fixture with which users advance the time of the in-memory `kv_store` fixture.

TTLs, backoffs and rate limits follow that clock. Live lock and lease holders are renewed as it advances.
"""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors import ConfigError, kv
from raft_actors.kv.recipes import renewal
from raft_actors.kv.testing import ManualClock, crash, memory_store
from tests.support.kv.waiters import LONG_S, contender_count, until

pytestmark = pytest.mark.quick


def test_a_key_expires_to_the_millisecond(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    kv_store.put("a", 1, ttl_s=30 * 86_400)
    kv_clock.advance(30 * 86_400 - 0.001)
    assert "a" in kv_store
    kv_clock.advance(0.001)
    assert ("a" in kv_store, kv_clock.now_s) == (False, 30 * 86_400)
    kv_store.put("b", 1)  # its session has expired long ago


@pytest.mark.long
def test_one_advance_expires_more_keys_than_fit_in_one_entry(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    for part in "ab":
        kv_store.put_many({f"{part}{number}": 0 for number in range(6_000)}, ttl_s=1)
    kv_clock.advance(1)
    assert kv_store.count() == 0


@pytest.mark.long
def test_living_holders_and_waiters_are_renewed(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    kv_store.queue("jobs").put("job")
    with ThreadPoolExecutor(1) as thread, kv_store.lease(ttl_s=5) as lease, kv_store.queue("jobs").claim() as claim:
        with kv_store.lock("x") as held:
            waiting = thread.submit(kv.connect().lock("x").acquire)
            until(lambda: contender_count(kv_store) == 4)
            before = [each.lease_id for each in kv_store.contenders()]
            kv_clock.advance(300)
            assert [each.lease_id for each in kv_store.contenders()] == before
            assert (held.remaining_s, lease.remaining_s, claim.alive) == (12.5, pytest.approx(25 / 6), True)
        waiting.result(LONG_S).release()


def test_the_block_of_a_coroutine_is_not_cancelled(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    async def main() -> None:
        async with kv_store.aio.lock("x"):
            kv_clock.advance(100)
            await kv_store.aio.put("a", 1)

    asyncio.run(main())


def test_a_holder_that_has_not_yet_seen_its_grant_is_renewed(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    async def work() -> int:
        async with await kv_store.aio.queue("jobs").claim() as claim:
            return claim.tries

    async def main() -> None:
        working = asyncio.create_task(work())
        await asyncio.sleep(0)  # it has asked, and cannot run again before the time has passed
        kv_clock.advance(100)
        assert await working == 1

    kv_store.queue("jobs").put("job")
    asyncio.run(main())


def test_a_crashed_holder_expires_after_its_ttl_and_three_percent(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    held = kv_store.lock("x", ttl_s=100).acquire()
    kv_clock.advance(7)
    crash(held)
    kv_clock.advance(102.999)
    assert kv_store.lock("x").locked()
    kv_clock.advance(0.001)
    assert not kv_store.lock("x").locked()


def test_a_back_off_ends_to_the_millisecond(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    jobs = kv_store.queue("jobs", backoff_s=(50, 50))
    jobs.put("job")
    jobs.claim().release(error="failed")
    kv_clock.advance(49.999)
    assert jobs.claim(timeout_s=0) is None
    kv_clock.advance(0.001)
    assert jobs.claim(timeout_s=0).tries == 2


def test_a_claim_ends_after_max_s(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    jobs = kv_store.queue("jobs", backoff_s=(10, 10))
    jobs.put("job")
    claim = jobs.claim(max_s=20)
    kv_clock.advance(29.999)
    assert (claim.alive, jobs.claim(timeout_s=0)) == (False, None)
    kv_clock.advance(0.001)
    assert jobs.claim(timeout_s=0).tries == 2


def test_a_rate_limiter_refills_by_the_clock(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    limiter = kv_store.rate_limiter("llm", per_s=0.1, burst=1)
    limiter.take()
    with pytest.raises(kv.RateExceeded):
        limiter.take(timeout_s=0)
    kv_clock.advance(10)
    limiter.take(timeout_s=0)


def test_a_running_clock_ends_a_wait_of_the_tests_own_thread(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    kv_store.queue("jobs").put("job", delay_s=60)
    with kv_clock.running(speed=10_000):
        assert kv_store.queue("jobs").get(timeout=LONG_S) == "job"
    assert kv_clock.now_s >= 60


def test_a_clock_advances_only_its_own_stores(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    with memory_store("shares", clock=kv_clock) as shares, memory_store("apart") as apart, apart.lease() as lease:
        for store in (kv_store, shares, apart):
            store.put("a", 1, ttl_s=60)
        kv_clock.advance(60)
        assert (["a" in store for store in (kv_store, shares, apart)], lease.alive) == ([False, False, True], True)
        assert lease._held not in renewal.process_renewer().held()


@pytest.mark.parametrize("number", [-1, math.nan, math.inf, "1", None, True])
def test_bad_numbers_are_rejected(kv_clock: ManualClock, number: float) -> None:
    with pytest.raises(ConfigError, match="seconds="):
        kv_clock.advance(number)
    with pytest.raises(ConfigError, match="speed="), kv_clock.running(number):
        pass
