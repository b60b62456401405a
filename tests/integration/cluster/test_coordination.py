"""Tests locks, elections, queues and barriers on real Ray, while holders or servers are killed or suspended."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
import pytest
import ray

from raft_actors import kv
from raft_actors.kv.protocol import lease_requests
from tests.support.cluster.world import FAST, all_running, eventually, kill_process, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.long]

NAME = "coordination"
TTL_S = 5.0
SLOW_S = 30.0
"""The timeout of one operation, long enough for a failover on a busy machine."""


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    """Three members that all tests of this module share; each test has names of its own."""
    with (
        shutting_down(NAME),
        kv.start(NAME, members=3, data_dir=module_data_dir, config=kv.Config(raft=FAST)) as client,
    ):
        eventually(lambda: all_running(NAME))
        yield client


@ray.remote(num_cpus=0)
class Holder:
    """An actor that holds a lock, an election, a queue item and a leased key."""

    def __init__(self, name: str) -> None:
        self.store = kv.connect(NAME, timeout_s=SLOW_S)
        self.held = self.store.lock(name, ttl_s=TTL_S).acquire()
        self.term = self.store.election(f"{name}/election", ttl_s=TTL_S).lead().acquire(timeout_s=SLOW_S)
        self.item = self.store.queue(name).claim(ttl_s=TTL_S)
        self.store.put(f"{name}/alive", 1, lease=self.held)

    def pid(self) -> int:
        return os.getpid()

    def fence(self) -> int:
        return self.held.fence

    def has_all(self) -> bool:
        return self.held.alive and self.term.alive and self.item.alive

    def write(self, key: str) -> str:
        """Tries a fenced write with the lock, and with a bare token that skips the local check. Returns the errors."""
        token: Any = kv.types.LeaseToken(NAME, self.held.id)
        errors = []
        for fence in (self.held, token):
            try:
                self.store.put(key, "late", fence=fence)
            except kv.OperationError as rejection:
                errors.append(type(rejection).__name__)
        return " ".join(errors)


@ray.remote(num_cpus=0, max_retries=0)
def write_late(name: str) -> str:
    """Writes inside two nested blocks, once the test has set a key. Returns the error."""
    store = kv.connect(NAME, timeout_s=SLOW_S)
    try:
        with store.lock(name, ttl_s=TTL_S), store.lock(f"{name}/inner", ttl_s=10 * SLOW_S):
            store.put(f"{name}/pid", os.getpid())
            store.wait_for(f"{name}/result", timeout_s=2 * SLOW_S)
            store.put(f"{name}/result", "late")
    except kv.LeaseEnded as rejection:
        return str(rejection)
    return ""


def take_over(store: kv.Client, name: str) -> tuple[kv.types.Permit, kv.types.Permit, kv.types.Claim]:
    """Waits for the lock, the election and the item that a `Holder` has, and returns them."""
    with ThreadPoolExecutor(3) as threads:
        held = threads.submit(store.lock(name, ttl_s=TTL_S).acquire, timeout_s=SLOW_S)
        term = threads.submit(store.election(f"{name}/election", ttl_s=TTL_S).lead().acquire, timeout_s=SLOW_S)
        item = threads.submit(store.queue(name).claim, ttl_s=TTL_S, timeout_s=SLOW_S)
        claim = item.result()
        assert claim is not None
        return held.result(), term.result(), claim


class TestHolderFailures:
    def test_a_killed_holders_lock_election_and_item_pass_to_the_next_caller(self, store: kv.Client) -> None:
        store.queue("killed").put("job")
        holder = Holder.remote("killed")
        fence, pid = ray.get([holder.fence.remote(), holder.pid.remote()], timeout=SLOW_S)
        began_s = time.monotonic()
        kill_process(pid)
        held, term, item = take_over(store, "killed")
        assert time.monotonic() - began_s < TTL_S + SLOW_S / 2
        assert held.fence > fence
        assert (item.value, item.tries) == ("job", 2)
        assert store.get("killed/alive") is None
        for each in (held, term, item):
            each.end()

    def test_a_holder_that_exits_normally_releases_at_once(self, store: kv.Client) -> None:
        store.queue("orderly").put("job")
        holder = Holder.remote("orderly")
        ray.get(holder.pid.remote())
        del holder
        with store.lock("orderly", timeout_s=TTL_S / 2), store.election("orderly/election").lead():
            assert store.get("orderly/alive") is None

    def test_a_suspended_holder_cannot_write_after_it_has_lost_the_lock(self, store: kv.Client) -> None:
        """The fence prevents the write. The lock alone would not."""
        store.queue("stopped").put("job")
        holder = Holder.remote("stopped")
        pid = ray.get(holder.pid.remote(), timeout=SLOW_S)
        process = psutil.Process(pid)
        process.suspend()
        try:
            held, term, item = take_over(store, "stopped")
            store.put("result", "new", fence=held)
        finally:
            process.resume()
        assert ray.get(holder.write.remote("result"), timeout=SLOW_S) == "LeaseEnded NotHeld"
        assert store.get("result") == "new"
        for each in (held, term, item):
            each.end()
        ray.kill(holder)

    @pytest.mark.slow
    def test_a_suspended_block_cannot_overwrite_its_successor(self, store: kv.Client) -> None:
        writing = write_late.remote("block")
        process = psutil.Process(store.wait_for("block/pid", timeout_s=SLOW_S))
        process.suspend()
        try:
            with store.lock("block", timeout_s=SLOW_S):
                store.submit_put("block/result", "new", timeout_s=SLOW_S)  # the release waits for it
        finally:
            process.resume()
        assert "the lock 'block' of the enclosing" in ray.get(writing, timeout=SLOW_S)
        assert store.get("block/result") == "new"

    @pytest.mark.slow
    def test_a_holder_keeps_its_lock_while_leaders_stall_and_die(self, store: kv.Client) -> None:
        store.put("kept/begin", -1)
        with store.lock("kept", ttl_s=TTL_S) as held, store.watch("kept/") as watch:
            assert next(watch).value == -1
            for number in range(2):
                leader = eventually(lambda: [each for each in all_running(NAME) if each.role == "leader"])[0]
                assert leader.server_pid is not None
                os.kill(leader.server_pid, signal.SIGSTOP)
                store.put(f"kept/{number}", number, fence=held, timeout_s=SLOW_S)
                kill_process(leader.pid, leader.server_pid)
                store.put(f"kept/{number}", number, fence=held, timeout_s=SLOW_S)
            eventually(lambda: all_running(NAME))
            assert held.alive
            store.put("kept/end", None, fence=held, timeout_s=SLOW_S)
            seen = [next(watch) for _ in range(5)]
            assert [change.value for change in seen] == [0, 0, 1, 1, None]
            assert [change.version for change in seen] == sorted({change.version for change in seen})

    @pytest.mark.slow
    def test_a_holder_keeps_its_leases_while_all_servers_are_suspended(self, store: kv.Client) -> None:
        """Log time stops while no server takes renewals. Only a holder that checks `alive` during the stall gives its
        lease up."""
        store.queue("stalled").put("job")
        holder = Holder.remote("stalled")
        ray.get(holder.pid.remote(), timeout=SLOW_S)
        doubting = store.lock("stalled/doubting", ttl_s=TTL_S).acquire()
        servers = [psutil.Process(each.server_pid) for each in eventually(lambda: all_running(NAME))]
        try:
            for server in servers:
                server.suspend()
            time.sleep(3 * TTL_S)
            assert not doubting.alive
        finally:
            for server in servers:
                server.resume()
        with store.lock("stalled/doubting", timeout_s=SLOW_S):  # so a whole lease has run out since
            assert store.get("stalled/alive", timeout_s=SLOW_S) == 1
            assert ray.get(holder.has_all.remote(), timeout=SLOW_S)
            assert ray.get(holder.write.remote("stalled/result"), timeout=SLOW_S) == ""
        doubting.release()
        ray.kill(holder)


class TestShutdown:
    @pytest.mark.slow
    def test_shutdown_records_the_elapsed_log_time(self, group_name: str, data_dir: str) -> None:
        """Leases expire by *log time*, the clock that leaders stamp on log entries. An idle store writes such an entry
        only every 2 s, so only an entry written at shutdown can have shortened this lease."""

        def remaining_ms(client: kv.Client) -> int:
            (lease,) = client.contenders()
            return lease.remaining_ms

        with kv.start(group_name, members=1, data_dir=data_dir) as client:
            client._calls.wait(lease_requests.grant(client._calls.requests.limits, 600, b""), SLOW_S)
            granted_ms = remaining_ms(client)
            time.sleep(0.5)
            kv.shutdown(group_name)
        with kv.start(group_name, members=1, data_dir=data_dir) as client:
            assert remaining_ms(client) < granted_ms - 250


class TestManyCallers:
    @pytest.mark.slow
    def test_a_release_is_not_delayed_by_1500_waiters_of_a_semaphore(self, store: kv.Client) -> None:
        """Waiters must not use up the capacity that a release needs, or they would wait forever."""

        async def main() -> float:
            semaphore = store.aio.semaphore("many", permits=2, timeout_s=100)
            held = [await semaphore.acquire(), await semaphore.acquire()]
            entered: asyncio.Queue[float] = asyncio.Queue()

            async def work() -> None:
                async with semaphore:
                    entered.put_nowait(time.monotonic())
                    await asyncio.sleep(100)

            waiting = [asyncio.create_task(work()) for _ in range(1500)]
            # the most that one call lists
            while len(await store.aio.contenders("many", limit=1000, timeout_s=SLOW_S)) < 1000:
                await asyncio.sleep(0.1)
            await asyncio.sleep(1)
            began_s = time.monotonic()
            await held[0].release()
            took_s = await asyncio.wait_for(entered.get(), SLOW_S) - began_s
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)
            await held[1].release()
            return took_s

        assert asyncio.run(main()) < 5
        eventually(lambda: not store.contenders("many", limit=1, timeout_s=SLOW_S))

    def test_tasks_share_a_barrier_a_counter_and_a_queue(self, store: kv.Client) -> None:
        @ray.remote(num_cpus=0)
        def work(store: kv.Client) -> tuple[int, int, list[int]]:
            rank = store.barrier("meeting", parties=3, timeout_s=SLOW_S).wait()
            done, queue = [], store.queue("shared")
            item = queue.claim(timeout_s=5)
            while item is not None:
                done.append(item.value)
                store.counter("done").add()
                item = queue.claim(ack=item, timeout_s=5)
            return rank, rank.number, done  # `number` is the same for all parties that passed the barrier together

        store.queue("shared").put_nowait_batch(range(30))
        found = ray.get([work.remote(store) for _ in range(3)], timeout=2 * SLOW_S)
        assert sorted(rank for rank, _, _ in found) == [0, 1, 2]
        assert len({number for _, number, _ in found}) == 1
        assert sorted(item for _, _, done in found for item in done) == list(range(30))
        assert store.get("done") == 30
        assert store.queue("shared").empty()
