"""Benchmarks locks, watches, leases and queues, each against a baseline that is measured in the same run."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Final

import ray

from benchmarks.queues import measure_queues
from benchmarks.rivals.registry import RIVALS
from raft_actors import kv
from raft_actors.client.operation import OperationKind, RawRequest
from raft_actors.kv.protocol.leases import encode_renew
from raft_actors.kv.protocol.results import decode_ended
from raft_actors.network.actors import IN_NO_GROUP
from tests.support.measuring.figures import Figure, median_ratio, timed_ms
from tests.support.measuring.load import Outstanding

TIMEOUT_S: Final = 30.0
TTL_S: Final = 5.0
TURNS: Final = 5
CALLS: Final = 60
CALLERS: Final = 64
POLLERS: Final = 32
POLL_S: Final = 2.0
"""The length of one turn."""
WAITING: Final = 1_500
FEW_PERMITS: Final = 400
MANY_PERMITS: Final = 4_000
KILLS: Final = 3
PROCESSES: Final = 20
WATCHERS: Final = 100
"""The watchers in each process."""
LEASES: Final = 10_000
HOLDERS: Final = 400
"""The number of simulated holder processes, each of which sends its own renewals."""
LEASE_S: Final = 15.0
OUTSTANDING: Final = 8_192
WRITE_S: Final = 2.0

Say = Callable[[str], None]


@ray.remote(num_cpus=0, **IN_NO_GROUP)
class Neighbour:
    """An actor that holds locks and watches keys from another process."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._store = kv.connect(name, timeout_s=TIMEOUT_S)
        self._permit: kv.types.Permit | None = None

    def ping(self) -> None:
        """Does nothing: the baseline of an actor call."""

    def hold(self, lock: str) -> None:
        """Have this lock until this process dies."""
        self._permit = self._store.lock(lock, ttl_s=TTL_S).acquire()

    def see(self, prefix: str, count: int) -> list[float]:
        """Returns the times at which the next `count` changes arrive."""
        with self._store.watch(prefix) as watch:
            return [time.monotonic() for _ in zip(range(count), watch, strict=False)]

    def see_in_all(self, key: str) -> float:
        """When the last one of this process's watchers saw this key."""

        async def watch() -> float:
            store = kv.connect(self._name, timeout_s=TIMEOUT_S)
            await asyncio.gather(*(store.aio.wait_for(key, timeout_s=600) for _ in range(WATCHERS)))
            return time.monotonic()

        return asyncio.run(watch())


def run_coordination(store: kv.Client, say: Say) -> list[Figure]:
    """Runs each measurement, and reports its results to `say`."""
    return [
        figure
        for measure in (
            _locks,
            _tries,
            _locks_of_many,
            _killed_holders,
            _waiting,
            _many_permits,
            _watch_latency,
            _leases,
            measure_queues,
            _watchers,
        )
        for figure in _reported(measure, store, say)
    ]


def _reported(measure: Callable[[kv.Client], Iterator[Figure]], store: kv.Client, say: Say) -> Iterator[Figure]:
    for figure in measure(store):
        say(f"{figure.name}: {figure}")
        yield figure


# -- locks -------------------------------------------------------------------------------------------------------------


def _locks(store: kv.Client) -> Iterator[Figure]:
    def lock_and_release() -> None:
        with store.lock("free"):
            pass

    locks, puts = [], []
    for _ in range(TURNS):
        locks.append(median(timed_ms(lock_and_release) for _ in range(CALLS)))
        puts.append(median(timed_ms(partial(store.put, "a", "x" * 100)) for _ in range(CALLS)))
    yield Figure(name="lock and release: median", value=median(locks), unit="ms")
    yield Figure(name="lock and release / put", value=median_ratio(locks, puts), at_most=2.2)


def _tries(store: kv.Client) -> Iterator[Figure]:
    """Threads try one lock in a loop, and release it at once."""

    def poll(until_s: float) -> int:
        lock, count = store.lock("polled"), 0
        while time.perf_counter() < until_s:
            if (permit := lock.try_acquire()) is not None:
                permit.release()
                count += 1
        return count

    def per_second(pollers: int) -> float:
        began_s = time.perf_counter()
        with ThreadPoolExecutor(pollers) as threads:
            return sum(threads.map(poll, [began_s + POLL_S] * pollers)) / (time.perf_counter() - began_s)

    alone, callers_at_once = [], []
    for _ in range(TURNS):
        alone.append(per_second(1))
        callers_at_once.append(per_second(POLLERS))
    yield Figure(name=f"successful tries, {POLLERS} pollers", value=median(callers_at_once), unit="/s")
    yield Figure(name="the same / one poller", value=median_ratio(callers_at_once, alone), at_least=0.5)


def _locks_of_many(store: kv.Client) -> Iterator[Figure]:
    """Each caller takes locks of its own, one after the other."""

    async def ours() -> float:
        async def lock(caller: int) -> None:
            async with store.aio.lock(f"of {caller}", timeout_s=TIMEOUT_S):
                pass

        return await _per_second(lock)

    rates: dict[str, list[float]] = {"ours": []}
    for _ in range(TURNS):
        rates["ours"].append(asyncio.run(ours()))
        for name, theirs in (("redis", _redis_locks), ("ZooKeeper", _zookeeper_locks)):
            if next(rival for rival in RIVALS if rival.name == name).is_installed:
                with TemporaryDirectory() as directory:
                    rates.setdefault(name, []).append(asyncio.run(theirs(Path(directory))))
    yield Figure(name=f"locks of {CALLERS} callers", value=median(rates["ours"]), unit="/s")
    for name, library in (("redis", "redis-py"), ("ZooKeeper", "kazoo")):
        yield Figure(name=f"the same of {library}", value=median(rates[name]) if name in rates else None, unit="/s")


async def _redis_locks(directory: Path) -> float:
    with import_module("benchmarks.rivals.redis_server").started(directory) as (server, _):
        async with server.async_client() as client:

            async def lock(caller: int) -> None:
                async with client.lock(f"of {caller}", timeout=LEASE_S):
                    pass

            return await _per_second(lock)


async def _zookeeper_locks(directory: Path) -> float:
    async with import_module("benchmarks.rivals.zookeeper_members").zookeeper(directory) as (client, _):

        def lock(caller: int) -> None:
            with client.Lock(f"/of {caller}"):
                pass

        with ThreadPoolExecutor(CALLERS) as threads:  # its calls block
            return await _per_second(partial(asyncio.get_running_loop().run_in_executor, threads, lock))


async def _per_second(call: Callable[[int], Awaitable[None]]) -> float:
    async def work(caller: int) -> None:
        for _ in range(CALLS // 3):
            await call(caller)

    await asyncio.gather(*map(call, range(CALLERS)))
    began_s = time.perf_counter()
    await asyncio.gather(*map(work, range(CALLERS)))
    return CALLERS * (CALLS // 3) / (time.perf_counter() - began_s)


def _killed_holders(store: kv.Client) -> Iterator[Figure]:
    late_s = []
    for number in range(KILLS):
        name = f"killed {number}"
        holder = Neighbour.remote(store.group)
        ray.get(holder.hold.remote(name))
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(store.lock(name, ttl_s=TTL_S).acquire, timeout_s=TIMEOUT_S)
            time.sleep(1)
            began_s = time.monotonic()
            ray.kill(holder)
            waiting.result().release()
        late_s.append(time.monotonic() - began_s - TTL_S)
    yield Figure(name="next holder after a kill, beyond ttl_s: longest", value=max(late_s), unit="s", at_most=2.0)


def _waiting(store: kv.Client) -> Iterator[Figure]:
    async def main() -> float:
        semaphore = store.aio.semaphore("waited for", permits=1, timeout_s=600)
        held, entered = await semaphore.acquire(), asyncio.Event()

        async def wait() -> None:
            async with semaphore:
                entered.set()
                await asyncio.Event().wait()

        waiting = [asyncio.create_task(wait()) for _ in range(WAITING)]
        # the most that one call lists
        while len(await store.aio.contenders("waited for", limit=1000)) < min(WAITING, 1000):
            await asyncio.sleep(0.1)
        await asyncio.sleep(2)
        began_s = time.perf_counter()
        await held.release()
        await entered.wait()
        took_s = time.perf_counter() - began_s
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        return took_s

    name = f"{WAITING:,} wait for a semaphore: from a release to the next one in"
    yield Figure(name=name, value=asyncio.run(main()), unit="s", at_most=1.0)


def _many_permits(_: kv.Client) -> Iterator[Figure]:
    """The tasks of one process hold all permits of one semaphore. A store in memory leaves out the network's cost."""

    async def cpu_us_per_permit(store: kv.Client, count: int, uses_block: bool) -> float:
        semaphore, all_hold = store.aio.semaphore(f"of {count}", permits=count, ttl_s=300), asyncio.Event()
        arrivals = itertools.count(1)

        async def wait_for_all() -> None:
            if next(arrivals) == count:
                all_hold.set()
            await all_hold.wait()

        async def hold() -> None:
            if uses_block:
                async with semaphore:
                    await wait_for_all()
            else:
                await semaphore.acquire()
                await wait_for_all()
                await semaphore.release()

        began_s = time.process_time()
        await asyncio.gather(*(hold() for _ in range(count)))
        return (time.process_time() - began_s) / count * 1e6

    for way, uses_block in (("in blocks", True), ("from acquire", False)):
        few, many = [], []
        with kv.testing.memory_store() as store:
            for _turn in range(TURNS):
                # As many permits on both sides, so that both pay for their share of the garbage collections.
                rounds = range(MANY_PERMITS // FEW_PERMITS)
                few.append(mean(asyncio.run(cpu_us_per_permit(store, FEW_PERMITS, uses_block)) for _ in rounds))
                many.append(asyncio.run(cpu_us_per_permit(store, MANY_PERMITS, uses_block)))
        yield Figure(name=f"{MANY_PERMITS:,} permits {way}: CPU time of each", value=median(many), unit="µs")
        yield Figure(name=f"the same {way} / with {FEW_PERMITS}", value=median_ratio(many, few), at_most=2.0)


# -- news --------------------------------------------------------------------------------------------------------------


def _watch_latency(store: kv.Client) -> Iterator[Figure]:
    neighbour = Neighbour.remote(store.group)
    calls, news = [], []
    for turn in range(TURNS):
        calls.append(median(timed_ms(lambda: ray.get(neighbour.ping.remote())) for _ in range(CALLS)))
        seeing = neighbour.see.remote(f"news/{turn}/", CALLS)
        time.sleep(1)
        answered_s = []
        for number in range(CALLS):
            store.put(f"news/{turn}/{number}", 1)
            answered_s.append(time.monotonic())
            time.sleep(0.005)
        seen_s = ray.get(seeing)
        news.append(median((seen - put) * 1000 for seen, put in zip(seen_s, answered_s, strict=True)))
    ray.kill(neighbour)
    yield Figure(name="put answered, seen in another process: median", value=median(news), unit="ms")
    yield Figure(name="the same / an actor's call", value=median_ratio(news, calls), at_most=2.0)


def _watchers(store: kv.Client) -> Iterator[Figure]:
    """Measures with and without watchers. The watchers' processes run in both cases."""
    neighbours = [Neighbour.remote(store.group) for _ in range(PROCESSES)]
    ray.get([neighbour.ping.remote() for neighbour in neighbours])
    alone, watched, took_s = [], [], []
    for turn in range(TURNS):
        alone.append(_puts_per_second(store))
        seeing = [neighbour.see_in_all.remote(f"seen by all {turn}") for neighbour in neighbours]
        time.sleep(5)  # until all of them watch
        watched.append(_puts_per_second(store))
        store.put(f"seen by all {turn}", 1)
        answered_s = time.monotonic()
        took_s.append(max(ray.get(seeing, timeout=60)) - answered_s)
    for neighbour in neighbours:
        ray.kill(neighbour)
    name = f"{PROCESSES} processes with {WATCHERS} watchers each"
    yield Figure(name=f"{name}: other puts, against none", value=median_ratio(watched, alone), at_least=0.9)
    yield Figure(name=f"{name}: one change has reached all after", value=median(took_s), unit="s", at_most=1.0)


def _puts_per_second(store: kv.Client) -> float:
    began_s = time.perf_counter()
    puts = Outstanding(store, CALLERS, timeout_s=TIMEOUT_S)
    while time.perf_counter() < began_s + WRITE_S:
        puts.put("other", "x" * 100)
    puts.drain()
    return puts.ok / (time.perf_counter() - began_s)


# -- leases ------------------------------------------------------------------------------------------------------------


def _leases(store: kv.Client) -> Iterator[Figure]:
    """Renews leases as `HOLDERS` processes would, while a client saturates the store."""
    shared = store._calls.shared.get()
    granting = [store._calls.submit(store._leases.grant(LEASE_S), TIMEOUT_S) for _ in range(LEASES)]
    ids = [each.result() for each in granting]
    share = LEASES // HOLDERS
    renewals = deque(encode_renew(ids[at : at + share]) for at in range(0, LEASES, share))
    ended: set[int] = set()
    answered, began_s = 0, time.monotonic()
    with _busy(store):
        while time.monotonic() < began_s + 2 * LEASE_S:
            renewing = [shared.begin(RawRequest(each, OperationKind.URGENT), LEASE_S / 3) for each in renewals]
            for each in renewing:
                ended.update(decode_ended(each.result()))
            answered += len(renewing)
        rate = answered / (time.monotonic() - began_s)
    for lease_id in ids:
        shared.begin(store._requests.end_lease(lease_id), TIMEOUT_S)
    yield Figure(
        name=f"{LEASES:,} leases beside {OUTSTANDING:,} puts under way: renewals", value=rate, unit="/s", at_least=100
    )
    yield Figure(name="of these leases ended wrongly", value=len(ended), at_most=0)


@contextmanager
def _busy(store: kv.Client) -> Iterator[None]:
    """Keeps `OUTSTANDING` puts in flight during the block."""
    is_over = False

    def load() -> None:
        puts = Outstanding(store, OUTSTANDING, timeout_s=TIMEOUT_S)
        while not is_over:
            puts.put("busy", "x" * 100)
        puts.drain()

    with ThreadPoolExecutor(1) as threads:
        loading = threads.submit(load)
        try:
            yield
        finally:
            is_over = True
            loading.result()
