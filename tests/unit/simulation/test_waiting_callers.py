"""Callers that wait, in virtual time: in an outage, behind others at a rate limiter, and at a member that hangs."""

from __future__ import annotations

import asyncio
import random
import statistics
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

import raft_actors
from raft_actors import Simulation, kv
from raft_actors.kv.recipes.watch_hub import hub_of

AT_ONCE_S = 0.1


@pytest.fixture
def sim() -> Iterator[Simulation[kv.Client]]:
    with raft_actors.simulate(seed=1) as given:
        yield given


WAITS: dict[str, Callable[[Any, float], Any]] = {
    "take": lambda store, s: store.rate_limiter("x", per_s=1).take(timeout_s=s),
    "take at the stored rate": lambda store, s: store.rate_limiter("x").take(timeout_s=s),
    "claim": lambda store, s: store.queue("x").claim(timeout_s=s),
    "claim_many": lambda store, s: store.queue("x").claim_many(2, timeout_s=s),
    "get": lambda store, s: store.queue("x").get(timeout=s),
    "get without blocking": lambda store, s: store.queue("x").get(block=False, timeout=0),
    "put": lambda store, s: store.queue("x").put(1, timeout=s),
    "join": lambda store, s: store.queue("x").join(timeout_s=s),
    "join with settings": lambda store, s: store.queue("x", maxsize=1).join(timeout_s=s),
    "lock": lambda store, s: store.lock("x").acquire(timeout_s=s),
    "try_acquire": lambda store, s: store.lock("x").try_acquire(),
    "semaphore": lambda store, s: store.semaphore("x").acquire(timeout=s),
    "barrier": lambda store, s: store.barrier("b", parties=2).wait(timeout_s=s),
    "wait_for": lambda store, s: store.wait_for("x", timeout_s=s),
}
NO_WAITS: dict[str, tuple[Callable[[Any], Any], Any, list[int]]] = {
    "get(block=False)": (lambda queue: queue.get(block=False), 1, [2]),
    "get_nowait": (lambda queue: queue.get_nowait(), 1, [2]),
    "get_nowait_batch": (lambda queue: queue.get_nowait_batch(2), [1, 2], []),
    "put(block=False)": (lambda queue: queue.put(3, block=False), True, [1, 2, 3]),
    "put_nowait": (lambda queue: queue.put_nowait(3), None, [1, 2, 3]),
    "put_nowait_batch": (lambda queue: queue.put_nowait_batch([3, 4]), None, [1, 2, 3, 4]),
}
"""Each call, with its result on a queue of the items 1 and 2, and the items afterwards."""


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.long
class TestInAnOutage:
    @pytest.mark.slow(except_cases=1)
    @pytest.mark.parametrize(("client_s", "answer_s"), [(None, 5), (2, 2)])
    def test_a_shorter_timeout_never_waits_longer(
        self, is_async: bool, client_s: float | None, answer_s: float
    ) -> None:
        with raft_actors.simulate(1, seed=1) as sim:
            store, waited_s = sim.connect("ann", timeout_s=client_s), {}
            store.put("a", 1)
            for name, wait in WAITS.items():
                for timeout_s in (0, 1):
                    sim.faults.play([(0, 60, "isolate", "ann")])
                    sim.sleep(0.01)
                    began_s = sim.now_s
                    with suppress(kv.Timeout, kv.NoQuorum):
                        sim.gather(wait(store.aio if is_async else store, timeout_s))  # a blocking call raises first
                    waited_s[name, timeout_s] = sim.now_s - began_s
                    sim.faults.heal()
        assert waited_s == pytest.approx(dict.fromkeys(waited_s, answer_s), abs=AT_ONCE_S)

    @pytest.mark.slow
    def test_a_call_that_does_not_wait_has_no_limit_if_its_client_has_none(self, is_async: bool) -> None:
        with raft_actors.simulate(1, seed=1) as sim:
            store = sim.connect("ann", timeout_s=None)
            for name, (call, expected, items) in NO_WAITS.items():
                store.queue(name).put_nowait_batch([1, 2])
                sim.faults.play([(0, 20, "isolate", "ann")])  # longer than the claim that a `get` makes
                sim.sleep(0.01)
                result = sim.gather(call(store.aio.queue(name)))[0] if is_async else call(store.queue(name))
                assert (result, list(store.queue(name).peek().values())) == (expected, items)

    def test_a_call_that_does_not_wait_has_its_clients_timeout(self, is_async: bool) -> None:
        with raft_actors.simulate(1, seed=1) as sim:
            store = sim.connect("ann", timeout_s=2)
            store.put("a", 1)
            sim.faults.play([(0, 60, "isolate", "ann")])
            sim.sleep(0.01)
            for call, _, _ in NO_WAITS.values():
                began_s = sim.now_s
                with pytest.raises((kv.Timeout, kv.NoQuorum)):
                    sim.gather(call((store.aio if is_async else store).queue("x")))
                assert sim.now_s - began_s == pytest.approx(2, abs=AT_ONCE_S)

    def test_a_read_of_a_queue_has_no_limit_if_its_client_has_none(self, is_async: bool) -> None:
        with raft_actors.simulate(1, seed=1) as sim:
            store = sim.connect("ann", timeout_s=None)
            for read in ("qsize", "empty", "full", "state", "dead_letters"):
                sim.faults.play([(0, 7, "isolate", "ann")])
                sim.sleep(0.01)
                began_s = sim.now_s
                result = getattr((store.aio if is_async else store).queue("x", maxsize=1), read)()
                if is_async:
                    sim.gather(result)
                assert sim.now_s - began_s > 6


class TestBehindOthersAtARateLimiter:
    def crowded(self, sim: Simulation[kv.Client], counts: list[int], *, per_s: float, burst: int) -> kv.Client:
        """Returns a client whose limiter "x" is empty, and has a waiter for each of the counts."""
        store = sim.connect()
        store.rate_limiter("x", per_s=per_s, burst=burst).take(burst)
        for count in counts:
            sim.spawn(store.aio.rate_limiter("x").take(count))
        sim.sleep(0.05)
        return store

    def rejected_at_once(self, sim: Simulation[kv.Client], limiter: Any, count: int, timeout_s: float) -> float:
        """Returns the advised wait in seconds."""
        began_s = sim.now_s
        with pytest.raises(kv.RateExceeded) as rejection:
            sim.gather(limiter.take(count, timeout_s=timeout_s))  # a blocking `take` raises before `gather` runs
        assert sim.now_s - began_s < AT_ONCE_S
        return rejection.value.wait_ms / 1000

    @pytest.mark.parametrize("is_async", [False, True])
    @pytest.mark.parametrize("timeout_s", [0, 30, 90])
    def test_a_caller_that_cannot_be_served_in_time_is_rejected_at_once(
        self, sim: Simulation[kv.Client], timeout_s: float, is_async: bool
    ) -> None:
        store = self.crowded(sim, [1], per_s=1 / 60, burst=1)
        limiter = (store.aio if is_async else store).rate_limiter("x")
        assert self.rejected_at_once(sim, limiter, 1, timeout_s) == pytest.approx(120, abs=0.2)

    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize(
        ("counts", "count", "per_s", "burst", "wait_s_max"),
        [
            ([100], 1, 50, 100, 2.1),
            ([1], 100, 2, 100, 51),
            ([3, 1, 2], 2, 4, 3, 2.1),
            ([1] * 30, 1, 100, 1, 0.7),  # round trips, and not the rate, limit these waiters
            ([1] * 300, 1, 200, 50, 1.7),
        ],
    )
    def test_a_retry_after_the_advised_wait_succeeds(
        self, sim: Simulation[kv.Client], counts: list[int], count: int, per_s: float, burst: int, wait_s_max: float
    ) -> None:
        limiter = self.crowded(sim, counts, per_s=per_s, burst=burst).rate_limiter("x")
        wait_s = self.rejected_at_once(sim, limiter, count, timeout_s=0)
        assert wait_s < wait_s_max
        sim.sleep(wait_s)
        limiter.take(count, timeout_s=0)

    @pytest.mark.parametrize(("caller_count", "per_s"), [(12, 2), (400, 80)])
    def test_of_callers_that_arrive_together_only_the_late_ones_are_rejected(
        self, sim: Simulation[kv.Client], caller_count: int, per_s: int
    ) -> None:
        """Each third caller has time to spare. The others have time for the tokens of two seconds."""
        limiter = self.crowded(sim, [], per_s=per_s, burst=per_s).aio.rate_limiter("x", per_s=per_s)
        began_s, served = sim.now_s, []

        async def take(number: int) -> None:
            try:
                await limiter.take(timeout_s=2.2 if number % 3 else 60)
                served.append(number)
            except kv.RateExceeded:
                assert sim.now_s - began_s < AT_ONCE_S or number == pytest.approx(2.25 * per_s, abs=2)

        sim.gather(*map(take, range(caller_count)))
        assert served[per_s:] == sorted(served[per_s:])  # first tries are concurrent, and have no order
        assert {*range(2 * per_s), *range(0, caller_count, 3)} <= set(served)
        assert caller_count - 2 not in served

    def test_a_rejected_caller_delays_no_other(self, sim: Simulation[kv.Client]) -> None:
        limiter = self.crowded(sim, [1], per_s=1, burst=100).aio.rate_limiter("x", per_s=1)

        async def take_both() -> Any:
            takes = limiter.take(100, timeout_s=3), limiter.take(timeout_s=3)
            return await asyncio.gather(*takes, return_exceptions=True)

        large, small = sim.gather(take_both())[0]
        assert (type(large), small) == (kv.RateExceeded, None)

    @pytest.mark.parametrize(("before", "after"), [(1 / 60, 10), (1, 1 / 60)])
    def test_the_stored_rate_counts_and_not_the_handles(
        self, sim: Simulation[kv.Client], before: float, after: float
    ) -> None:
        limiter = self.crowded(sim, [2], per_s=before, burst=2).rate_limiter("x")
        self.rejected_at_once(sim, limiter, 1, timeout_s=0)
        sim.connect().rate_limiter("x").configure(per_s=after)
        if after > before:
            limiter.take(timeout_s=5)
        else:
            sim.sleep(1.1)
            self.rejected_at_once(sim, limiter, 1, timeout_s=150)

    @pytest.mark.parametrize("is_async", [False, True])
    @pytest.mark.parametrize(("counts", "burst", "timeout_s"), [([50], 50, 5), ([50], 60, 0), ([20, 20, 12], 50, 5)])
    def test_a_deletion_fills_the_limiter_for_the_next_caller_at_once(
        self, sim: Simulation[kv.Client], counts: list[int], burst: int, timeout_s: float, is_async: bool
    ) -> None:
        store = self.crowded(sim, counts, per_s=1, burst=burst)
        sim.connect().rate_limiter("x").delete()
        if is_async:
            sim.gather(store.aio.rate_limiter("x", per_s=1, burst=burst).take(timeout_s=timeout_s))
        else:
            store.rate_limiter("x", per_s=1, burst=burst).take(timeout_s=timeout_s)

    @pytest.mark.parametrize("timeout_s", [0, 5])
    @pytest.mark.parametrize(("counts", "wait_s"), [([50], 10), ([50, 30], 40), ([20, 20, 20], 20)])
    def test_after_a_deletion_the_waiters_still_count(
        self, sim: Simulation[kv.Client], counts: list[int], wait_s: float, timeout_s: float
    ) -> None:
        limiter = self.crowded(sim, counts, per_s=1, burst=50).rate_limiter("x", per_s=1, burst=50)
        sim.connect().rate_limiter("x").delete()
        assert self.rejected_at_once(sim, limiter, 10, timeout_s) == pytest.approx(wait_s, abs=0.2)

    def test_a_caller_is_served_by_the_current_level_if_the_first_waiter_is_cancelled(
        self, sim: Simulation[kv.Client]
    ) -> None:
        limiter = self.crowded(sim, [], per_s=1, burst=50).aio.rate_limiter("x", per_s=1, burst=50)

        async def main() -> None:
            first, _ = (asyncio.create_task(limiter.take(count)) for count in (50, 40))
            await asyncio.sleep(0.05)
            await limiter.delete()
            asyncio.get_running_loop().call_soon(first.cancel)
            await limiter.take(timeout_s=5)

        sim.gather(main())

    def test_no_wait_is_advised_for_more_than_the_burst(self, sim: Simulation[kv.Client]) -> None:
        with pytest.raises(kv.InvalidArgument, match="burst"):
            self.crowded(sim, [1], per_s=1, burst=1).rate_limiter("x").take(2, timeout_s=0)

    def test_a_stream_of_callers_that_do_not_wait_recovers_from_one_rejection(self, sim: Simulation[kv.Client]) -> None:
        sim.faults.delay((5, 5))
        limiter = self.crowded(sim, [], per_s=400, burst=400).aio.rate_limiter("x", per_s=400)

        async def is_served(number: int) -> bool:
            await asyncio.sleep(number / 200)
            try:
                await limiter.take(1 if number else 400, timeout_s=0)
            except kv.RateExceeded:
                return False
            return True

        served = sim.gather(*map(is_served, range(80)))
        assert not served[0]
        assert all(served[30:])

    @pytest.mark.parametrize(("timeout_s", "delay_s"), [(0, 1), (0.2, 0.2), (30, 1)])
    def test_an_outage_delays_the_rejection_by_a_second_or_the_timeout_at_most(
        self, sim: Simulation[kv.Client], timeout_s: float, delay_s: float
    ) -> None:
        limiter = self.crowded(sim, [1], per_s=1 / 60, burst=1).rate_limiter("x", per_s=1 / 60)
        sim.faults.partition([0], [1], [2])
        began_s = sim.now_s
        with pytest.raises(kv.RateExceeded):
            limiter.take(timeout_s=timeout_s)
        assert sim.now_s - began_s < delay_s + AT_ONCE_S


def member_of_watches(store: kv.Client) -> int:
    client = store._calls.shared.get()
    members = client.servers.members()
    return members[hub_of(client)._member_position % len(members)]


async def first_value(store: kv.Client, silence_s: float, delay_s: float = 0) -> object:
    await asyncio.sleep(delay_s)
    async with store.aio.watch("a", silence_s=silence_s) as changes:
        return (await anext(changes)).value


class TestAtAMemberThatHangs:
    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize(("members", "silence_s"), [(3, 3), (3, 4.2), (3, 5), (3, 60), (5, 3), (5, 5)])
    def test_idle_watches_outlive_it(self, members: int, silence_s: float) -> None:
        """The watches are spread over the phases of their long polls."""
        with raft_actors.simulate(members, seed=1) as sim:
            writer, *stores = (sim.connect() for _ in range(9))
            writer.put("b", 1)
            watching = [sim.spawn(first_value(store, silence_s, number / 4)) for number, store in enumerate(stores)]
            sim.sleep(4.5)
            (member,) = set(map(member_of_watches, stores))
            sim.faults.pause(member)
            sim.sleep(7)
            writer.put("a", 1)
            assert sim.gather(*watching) == [1] * 8

    @pytest.mark.parametrize("silence_s", [0.3, 1])
    def test_an_idle_store_is_not_silent(self, sim: Simulation[kv.Client], silence_s: float) -> None:
        store = sim.connect()
        store.put("b", 1)
        watching = sim.spawn(first_value(store, silence_s))
        sim.sleep(7)
        store.put("a", 1)
        assert sim.gather(watching) == [1]

    def test_a_follower_delivers_the_changes_that_the_leader_does_not(self, sim: Simulation[kv.Client]) -> None:
        store = sim.connect()
        store.put("b", 1)
        with store.watch("a", silence_s=5) as changes:
            sim.faults.drop(reply=1, method="watch", dst=f"s{member_of_watches(store)}")
            store.put("a", 1)
            assert next(changes).value == 1

    @pytest.mark.parametrize("is_paused", [False, True])
    def test_a_new_watch_does_not_inherit_the_silence_of_a_patient_one(
        self, sim: Simulation[kv.Client], is_paused: bool
    ) -> None:
        store = sim.connect()
        store.put("b", 1)
        with store.watch("a"):
            if is_paused:
                sim.faults.pause(member_of_watches(store))
            sim.sleep(3.9)
            with store.watch("b", silence_s=1.5) as changes:
                assert next(changes).value == 1

    def test_other_waiters_are_woken_within_five_seconds(self, sim: Simulation[kv.Client]) -> None:
        store, other = sim.connect(), sim.connect()
        permit = other.lock("l", ttl_s=60).acquire()
        aio = store.aio
        waits = aio.wait_for("a"), aio.lock("l").acquire(), aio.queue("q").get(), aio.barrier("b", parties=2).wait()
        waiting: list[Any] = [sim.spawn(wait) for wait in waits]
        sim.sleep(0.1)
        sim.faults.pause(member_of_watches(store))
        began_s = sim.now_s
        other.put("a", 1)
        permit.release()
        other.queue("q").put(1)
        other.barrier("b", parties=2).wait()
        sim.gather(*waiting)
        assert sim.now_s - began_s < 5

    def test_an_impatient_watch_does_not_starve_the_others_on_a_slow_link(self, sim: Simulation[kv.Client]) -> None:
        store = sim.connect()
        store.put("b", 1)
        with store.watch("a", silence_s=0.2), store.watch("a") as patient:
            sim.faults.delay((300, 300), method="watch")
            sim.sleep(3)
            store.put("a", 1)
            assert next(patient).value == 1


@pytest.mark.slow
def test_reads_with_different_timeouts_are_as_fast_as_reads_with_one() -> None:
    def median_s(timeouts_s: tuple[float, float]) -> float:
        async def time_of_get(number: int) -> float:
            await asyncio.sleep(number / 300)
            began_s = sim.now_s
            await store.aio.get("a", timeout_s=rng.uniform(*timeouts_s))
            return sim.now_s - began_s

        with raft_actors.simulate(seed=1) as sim:
            store, rng = sim.connect(), random.Random(1)
            sim.faults.delay((20, 20))
            store.put("a", 1)
            return statistics.median(sim.gather(*map(time_of_get, range(900))))

    mixed_s, equal_s = median_s((2, 60)), median_s((30, 30))
    assert mixed_s < 1.1 * equal_s
