"""A lock's block on a simulated network: its late write is rejected, and its release stays behind its writes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from typing import Any

import pytest

import raft_actors
from raft_actors import Simulation, analysis, kv

Sim = Simulation[kv.Client]
WRITES = 20


@pytest.fixture
def sim() -> Iterator[Sim]:
    with raft_actors.simulate(seed=1, members=1) as given:
        yield given


@pytest.mark.long
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_stalled_holder_does_not_overwrite_its_successor_and_the_run_checks(sim: Sim, is_nested: bool) -> None:
    def stall() -> None:
        store = kv.connect("any")
        with store.lock("x"), store.lock("y", ttl_s=60) if is_nested else nullcontext():
            store.put("a", "early")
            time.sleep(1)  # virtual time: the task is paused here
            store.put("a", "late")

    holder, successor = sim.task(stall), sim.connect()
    successor.wait_for("a")
    sim.faults.pause("task-1")
    with successor.lock("x"):
        successor.put("a", "successor")
    sim.faults.resume("task-1")
    with pytest.raises(kv.LeaseEnded, match="enclosing"):
        sim.gather(holder)
    assert successor.get("a") == "successor"
    sim.close()
    assert analysis.check_run(sim.run)


@pytest.mark.long
def test_a_rejected_write_is_recorded_as_not_done(sim: Sim) -> None:
    store = sim.connect()
    with suppress(kv.LeaseEnded), store.lock("x") as held, store.lock("y"):
        store.put("a", 1)
        store.end_lease(held.id)
        store.put("a", 2)
    assert store.get("a") == 1
    assert list(sim.run.ops.query("op == 'put'")["status"]) == ["ok", "not_done"]
    sim.close()
    assert analysis.check_run(sim.run)


def test_a_block_fences_no_other_simulated_process(sim: Sim) -> None:
    store = sim.connect()
    with suppress(kv.LeaseEnded), store.lock("x") as held:
        store.end_lease(held.id)
        sim.connect().put("client", 1)
        sim.gather(sim.task(lambda: kv.connect("any").put("task", 1)))
    assert set(store.scan()) == {"client", "task"}


def test_all_unawaited_writes_of_a_block_are_stored(sim: Sim) -> None:
    store = sim.connect()
    with store.lock("x") as held:
        for number in range(2000):
            store.submit_put(f"k{number}", number, fence=held)
    assert store.count() == 2000


def submit_slowly(store: kv.Client, count: int = WRITES, **options: Any) -> list[Any]:
    """Submits writes of one key, each so large that it needs a round trip of its own."""
    return [store.submit_put("a", bytes([number]) * 600_000, **options) for number in range(count)]


def last_write(store: kv.Client) -> int:
    return store.get("a", b"\0")[0] + 1


ENDS: dict[str, Callable[[kv.Client, Any], object]] = {
    "ack": lambda store, job: job.ack(),
    "release": lambda store, job: job.release(),
    "block": lambda store, job: job.__enter__().__exit__(None, None, None),
    "next claim": lambda store, job: store.queue("jobs").claim(ack=job, timeout_s=0),
    "transaction": lambda store, job: store.transact(lambda t: t.ack(job)),
}


class TestARelease:
    @pytest.mark.parametrize("options", [{}, {"fence": None}], ids=["fenced", "unfenced"])
    @pytest.mark.parametrize("failure", [None, KeyError, KeyboardInterrupt])
    def test_waits_for_the_blocks_writes(self, sim: Sim, options: dict[str, Any], failure: Any) -> None:
        store = sim.connect()
        with suppress(KeyError, KeyboardInterrupt), store.lock("x"):
            futures = submit_slowly(store, **options)
            if failure is not None:
                raise failure
        assert all(future.done() and future.result() for future in futures)
        assert not store.lock("x").locked()

    def test_waits_for_the_writes_with_a_permits_fence(self, sim: Sim) -> None:
        store = sim.connect()
        semaphore = store.semaphore("x", permits=2)
        submit_slowly(sim.connect(), fence=semaphore.acquire())
        semaphore.release()
        assert last_write(store) == WRITES

    def test_after_a_bare_acquire_lets_no_submitted_write_overwrite_the_successor(self, sim: Sim) -> None:
        store, successor = sim.connect(), sim.connect()
        held = store.lock("x").acquire()
        submit_slowly(store)
        held.release()
        with successor.lock("x"):
            successor.put("a", "successor")
        store.close()
        assert successor.get("a") == "successor"

    def test_does_not_wait_for_what_was_submitted_before_the_acquire(self, sim: Sim) -> None:
        store = sim.connect()
        futures = submit_slowly(store)
        store.lock("x").acquire().release()
        assert not futures[-1].done()

    def test_of_a_lease_waits_for_its_keys(self, sim: Sim) -> None:
        with sim.connect() as store, store.lease() as lease:
            futures = submit_slowly(store, lease=lease)
        assert all(future.result() for future in futures)

    def test_raises_a_failed_write_so_that_the_close_does_not(self, sim: Sim) -> None:
        store = sim.connect()
        store.put("a", 1)
        with pytest.raises(kv.errors.TypeMismatch, match="nobody has read"), store.lease():
            store.submit_append("a", "text")
        store.close()

    @pytest.mark.parametrize("is_claim", [False, True])
    def test_outlasts_an_outage_of_the_store_if_the_client_has_no_timeout(self, sim: Sim, is_claim: bool) -> None:
        store = sim.connect(timeout_s=None)
        store.queue("jobs").put(1)
        with store.queue("jobs").claim(ttl_s=5) if is_claim else store.lock("x", ttl_s=5) as held:
            sim.faults.pause(sim.faults.pick("leader"), for_s=8)
            store.submit_put("a", 1, fence=held)
        assert (store.get("a"), store.contenders()) == (1, [])

    @pytest.mark.slow(except_cases=3)
    @pytest.mark.parametrize("is_fenced", [False, True])
    @pytest.mark.parametrize("end", ENDS.values(), ids=ENDS)
    def test_of_a_claim_waits_too(self, sim: Sim, end: Any, is_fenced: bool) -> None:
        store = sim.connect()
        store.queue("jobs").put(1)
        job = store.queue("jobs").claim()
        submit_slowly(store, fence=job if is_fenced else None)
        end(store, job)
        assert (last_write(store), job.alive) == (WRITES, False)

    def test_keeps_renewing_while_the_writes_outlast_the_ttl_and_the_clients_timeout(self, sim: Sim) -> None:
        store = sim.connect("slow")
        with store.lock("x", ttl_s=5):
            sim.faults.delay((500, 500), src="slow")
            submit_slowly(store, timeout_s=None)
            began_s = sim.now_s
        assert sim.now_s - began_s > 5, "or the test shows nothing"
        assert last_write(store) == WRITES

    def test_that_times_out_follows_the_writes_in_the_background(self, sim: Sim) -> None:
        store = sim.connect()
        held = store.lock("x").acquire()
        futures = submit_slowly(store, fence=held)
        held.end(timeout_s=0.001)
        assert (held.alive, futures[-1].done()) == (False, False)
        with (successor := sim.connect()).lock("x", timeout_s=5):  # long before the lock would expire
            assert last_write(successor) == WRITES

    def test_that_is_cancelled_follows_the_writes_in_the_background(self, sim: Sim) -> None:
        store = sim.connect()

        async def hold() -> None:
            async with asyncio.timeout(None) as timeout, store.aio.lock("x"):
                submit_slowly(store)
                timeout.reschedule(asyncio.get_running_loop().time() + 0.001)

        with pytest.raises(TimeoutError):
            sim.gather(hold())
        assert last_write(store) < WRITES
        with (successor := sim.connect()).lock("x", timeout_s=5):
            assert last_write(successor) == WRITES

    def test_waits_for_the_begun_writes_of_child_tasks_and_not_for_later_ones(self, sim: Sim) -> None:
        store = sim.connect().aio

        async def keep_writing() -> None:
            for number in range(3 * WRITES):
                await store.put("b", number)

        async def hold() -> None:
            async with store.lock("x"):
                writes = [asyncio.create_task(store.put("a", bytes(600_000))) for _ in range(WRITES)]
                writer = asyncio.create_task(keep_writing())
                await asyncio.sleep(0)
            assert all(each.done() for each in writes)
            assert not writer.done()
            await asyncio.gather(writer, *writes)

        sim.gather(hold())

    def test_in_an_outage_waits_at_most_the_ttl_and_reports_the_loss(self, sim: Sim) -> None:
        store = sim.connect("cut")
        with pytest.raises(kv.LeaseEnded), store.lock("x", ttl_s=5):  # noqa: PT012
            sim.faults.isolate("cut")
            future, began_s = store.submit_put("a", 1, timeout_s=None), sim.now_s
        assert sim.now_s - began_s == pytest.approx(5, abs=0.1)
        with sim.connect().lock("x"):
            sim.faults.heal()
            assert isinstance(future.exception(), kv.LeaseEnded)

    def test_an_ack_that_times_out_before_the_writes_leaves_the_claim_held(self, sim: Sim) -> None:
        store = sim.connect()
        store.queue("jobs").put(1)
        job = store.queue("jobs").claim()
        submit_slowly(store, fence=job)
        with pytest.raises(kv.Timeout, match="acknowledgement was not sent") as raised:
            job.ack(timeout_s=0.001)
        assert (raised.value.outcome, job.alive) == ("not_done", True)
        job.ack()
        assert last_write(store) == WRITES
