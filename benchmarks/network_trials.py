"""The trials of bad_networks.py: a client under loss, distance and overload.

This file runs as a script with one tree's package, so it imports nothing from `tests`. It prints the figures of one
trial as JSON.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from statistics import mean, median
from typing import Any, Final

import raft_actors
from raft_actors import Durations, faults, kv

MIB: Final = 2**20
VALUE: Final = "x" * 100
RATE: Final = 50
"""Operations a second of a steady load."""
MIXED: Final = ("put", "get")
STEP_MS: Final = (0.1, 0.3)
"""What a server needs for each call, unless it is overloaded."""
BUSY_CLIENTS: Final = 64
FEW_CLIENTS: Final = (4, 8, 16)
FAILOVERS: Final = 25
POOLED_RUNS: Final = 4
POOLED_CALLS: Final = 600
"""A figure of the far tail pools this many simulations, with this many operations each."""
BUSY_KEY_WRITES: Final = 2_000
LARGE_VALUE: Final = bytes(500_000)
APPENDS: Final = ("append_entries", "request")

Figures = dict[str, float]


class Load:
    """Calls a store, and keeps the end and the latency of each operation. A failure counts with its duration."""

    def __init__(self, now_s: Callable[[], float], seed: int) -> None:
        self._now_s = now_s
        self._rng = Random(seed)
        self.value: str | bytes = VALUE
        self.key_count = 1000
        self.took_ms: list[float] = []
        self.succeeded_at_s: list[float] = []

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began_s = self._now_s()
        try:
            yield
        except kv.OperationError:
            pass
        else:
            self.succeeded_at_s.append(self._now_s())
        self.took_ms.append(1000 * (self._now_s() - began_s))

    def _call(self, store: Any, ops: Sequence[str]) -> Any:
        key = str(self._rng.randrange(self.key_count))
        return store.get(key) if self._rng.choice(ops) == "get" else store.put(key, self.value)

    async def one(self, store: kv.Client, ops: Sequence[str]) -> None:
        with self._timed():
            await self._call(store.aio, ops)

    async def steady(
        self, store: kv.Client, seconds: float, ops: Sequence[str] = MIXED, *, rate: int = RATE, is_random: bool = False
    ) -> None:
        """Begins `rate` operations a second, however slowly the store answers: evenly, or at random times."""
        due_s = self._now_s()
        async with asyncio.TaskGroup() as tasks:
            for _ in range(round(rate * seconds)):
                tasks.create_task(self.one(store, ops))
                due_s += self._rng.expovariate(rate) if is_random else 1 / rate
                await asyncio.sleep(due_s - self._now_s())

    async def one_by_one(self, store: kv.Client, seconds: float) -> None:
        until_s = self._now_s() + seconds
        await asyncio.sleep(self._rng.random() / 20)
        while self._now_s() < until_s:
            await self.one(store, ["put"])

    def blocking(self, store: kv.Client, seconds: float, ops: Sequence[str] = MIXED) -> None:
        until_s = self._now_s() + seconds
        while self._now_s() < until_s:
            with self._timed():
                self._call(store, ops)

    def counted(self, store: kv.Client, count: int, ops: Sequence[str]) -> None:
        for _ in range(count):
            with self._timed():
                self._call(store, ops)

    def latencies(self) -> Figures:
        return percentiles(self.took_ms) | {"failed": len(self.took_ms) - len(self.succeeded_at_s)}

    def rate(self, from_s: float, until_s: float) -> float:
        return sum(from_s <= at_s < until_s for at_s in self.succeeded_at_s) / (until_s - from_s)


def percentiles(values: Sequence[float]) -> Figures:
    return {f"p{each}": sorted(values)[math.ceil(each / 100 * len(values)) - 1] for each in (50, 90, 99, 99.9)}


def slowest_tenth(values: Sequence[float]) -> float:
    """Their mean. Unlike a percentile, it does not jump when the share of slow operations crosses a threshold."""
    return mean(sorted(values)[-math.ceil(len(values) / 10) :])


def behind_the_first(loads: Sequence[Load]) -> Figures:
    """How much longer than the first operation of their load the others took."""
    behind_ms = [took_ms - load.took_ms[0] for load in loads for took_ms in load.took_ms[1:]]
    return percentiles(behind_ms) | {"failed": sum(load.latencies()["failed"] for load in loads)}


def mixed_writes(store: kv.Client) -> Figures:
    """Begins many writes of one key at once: appends with alternating timeouts, then alternating puts and deletes."""
    numbers = range(BUSY_KEY_WRITES)
    appends = [store.submit_append("log", b"x", timeout_s=10 if number % 2 else 5) for number in numbers]
    figures = {"appends failed": float(sum(future.exception() is not None for future in appends))}
    writes = [store.submit_delete("flag") if number % 2 else store.submit_put("flag", 1) for number in numbers]
    return figures | {"deletes failed": sum(future.exception() is not None for future in writes)}


# -- simulated --------------------------------------------------------------------------------------------------------


class Trial:
    """A simulation whose clients have found the leader, and have seen it answer quickly."""

    def __init__(self, sim: raft_actors.Simulation[kv.Client], seed: int, clients: int) -> None:
        self.sim = sim
        self.new_load = partial(Load, lambda: sim.now_s, seed)
        self.stores = [sim.connect() for _ in range(clients)]
        self.store = self.stores[0]
        for store in self.stores:
            store.put("warm", 0, timeout_s=30)
        sim.gather(self.new_load().steady(self.store, 2 if clients == 1 else 0))

    def steady(self, seconds: float, ops: Sequence[str] = MIXED, **options: Any) -> Figures:
        load = self.new_load()
        self.sim.gather(*(load.steady(store, seconds, ops, **options) for store in self.stores))
        return load.latencies()

    def drop(self, share: float) -> None:
        if share:
            self.sim.faults.drop(request=share, reply=share)

    def count_calls(self) -> list[str]:
        """Returns a list that gets the method of each further call of a client."""
        methods: list[str] = []
        call = self.sim._world.call

        def counted(label: str, member_id: Any, method: str, *arguments: Any, **options: Any) -> None:
            methods.append(method)
            call(label, member_id, method, *arguments, **options)

        self.sim._world.call = counted  # type: ignore[assignment]
        return methods

    def overload(self, call_ms: float, rng: Random, *, only_leader: bool = False) -> None:
        self.queue_calls(lambda _: call_ms * rng.uniform(0.5, 1.5), only_leader=only_leader)

    def queue_calls(self, cost_ms: Callable[[bytes], float], *, only_leader: bool = False) -> None:
        """Gives each server one processor, which takes the clients' calls in order, each for `cost_ms` of its bytes.

        `Durations.step_ms` cannot do that, because the simulator's calls do not wait for each other.
        """
        timeline, free_us = self.sim._world.timeline, dict[Any, int]()

        def enqueue(server: Any, receive: Callable[..., None], method: str, data: bytes, *rest: Any) -> None:
            cost_us = round(1000 * cost_ms(data))
            free_us[server] = max(free_us.get(server, 0), timeline.now_us) + cost_us
            timeline.after(free_us[server] - timeline.now_us, server, receive, method, data, *rest)

        members: dict[Any, Any] = self.sim._world.members
        for member_id in [self.sim.faults.pick("leader")] if only_leader else members:
            server = members[member_id].application
            server.receive = partial(enqueue, server, server.receive)


@contextmanager
def simulated(seed: int, members: int = 3, clients: int = 1, **durations: Any) -> Iterator[Trial]:
    with raft_actors.simulate(members, seed=seed, durations=Durations(step_ms=STEP_MS, **durations)) as sim:
        yield Trial(sim, seed, clients)


def loss(share: float, seed: int, seconds: float = 20) -> Figures:
    with simulated(seed) as trial:
        trial.drop(share)
        return trial.steady(seconds)


def blocking(share: float, seed: int, seconds: float = 20) -> Figures:
    with simulated(seed) as trial:
        trial.drop(share)
        load, began_s = trial.new_load(), trial.sim.now_s
        load.blocking(trial.store, seconds)
        return {"rate": load.rate(began_s, trial.sim.now_s)}


def far_tail(work: Callable[[Trial, Load, int], object], share: float, seed: int, **size: int) -> Figures:
    """The latencies of several simulations together. Loss begins after 20 operations of each client."""
    loads = []
    for each in range(seed * POOLED_RUNS, (seed + 1) * POOLED_RUNS):
        with simulated(each, **size) as trial:
            work(trial, trial.new_load(), 20 * len(trial.stores))
            trial.drop(share)
            loads.append(trial.new_load())
            work(trial, loads[-1], POOLED_CALLS)
    took_ms = [ms for load in loads for ms in load.took_ms]
    return percentiles(took_ms) | {"failed": sum(load.latencies()["failed"] for load in loads)}


def one_after_another(op: str, trial: Trial, load: Load, count: int) -> None:
    load.counted(trial.store, count, [op])


def at_a_rate(rate: int, trial: Trial, load: Load, count: int) -> None:
    seconds = count / rate / len(trial.stores)
    trial.sim.gather(*(load.steady(store, seconds, rate=rate) for store in trial.stores))


def costly_reads(share: float, seed: int, seconds: float = 10) -> Figures:
    """Every tenth get of a blocking caller costs the server 60 ms, and so does each repeat of that get."""
    with simulated(seed) as trial:
        trial.drop(share)
        trial.queue_calls(lambda data: 60 if b"costly" in data else 0)
        began_s, count = trial.sim.now_s, 0
        while trial.sim.now_s < began_s + seconds:
            count += 1
            trial.store.get("cheap" if count % 10 else "costly")
        return {"rate": count / seconds}


def lost_appends(seed: int, seconds: float = 10) -> Figures:
    """A lone caller puts, and then gets, while 5 % of the leader's appends and of their replies are lost."""
    figures = {}
    with simulated(seed) as trial:
        trial.sim.faults.drop(request=0.05, reply=0.05, method="append_entries")
        for op in MIXED:
            (load := trial.new_load()).blocking(trial.store, seconds, [op])
            figures[op] = slowest_tenth(load.took_ms)
    return figures


def distance(seed: int) -> Figures:
    """The members move 76 ms apart under load, and the client has two seconds to adapt."""
    with simulated(seed) as trial:
        trial.sim.faults.network("distant", round_trip_ms={(a, b): 73 for a in range(3) for b in range(a + 1, 3)})
        trial.steady(2, ["put"], is_random=True)
        early, put, get = (trial.steady(s, [op], is_random=True) for s, op in ((1, "put"), (6, "put"), (3, "get")))
        lone = trial.new_load()
        lone.blocking(trial.store, 1, ["put"])
        return {"put": put["p50"], "early put": early["p50"], "get": get["p50"], "lone": lone.latencies()["p50"]}


def distant_client(seed: int) -> Figures:
    """The members are close together, and 20 ms from the client."""
    with simulated(seed) as trial:
        trial.sim.faults.delay((20, 20), method="query")
        trial.steady(1, ["get"], rate=100)
        even, uneven = (trial.steady(3, ["get"], rate=100, is_random=each) for each in (False, True))
        return {"p90": even["p90"], "random p90": uneven["p90"]}


def overloaded_readers(clients: int, call_ms: float, seed: int) -> Figures:
    """Distant clients each make 100 gets a second. Suddenly each call costs the server `call_ms`."""
    with simulated(seed, members=1, clients=clients) as trial:
        trial.sim.faults.delay((20, 20), method="query")
        trial.steady(1, ["get"], rate=100)
        trial.overload(call_ms, Random(seed))
        return trial.steady(10, ["get"], rate=100, is_random=True)


def busy_key(seed: int) -> Figures:
    with simulated(seed) as trial:
        return mixed_writes(trial.store)


def failover(seed: int, count: int = FAILOVERS) -> Figures:
    """Four clients each make a put just after the leader is killed, under a loss of 10 %. The figures say how long
    after the first client the others are answered, in `count` simulations."""
    loads = []
    for each in range(seed * count, (seed + 1) * count):
        with simulated(each, clients=4) as trial:
            trial.drop(0.1)
            trial.sim.faults.kill("leader")
            loads.append(trial.new_load())
            trial.sim.gather(*(loads[-1].one(store, ["put"]) for store in trial.stores))
    return behind_the_first(loads)


def overload(
    members: int, call_ms: float, share: float, seed: int, clients: int = BUSY_CLIENTS, *, only_leader: bool = False
) -> Figures:
    """Each client makes one put after another. Suddenly each call costs a server `call_ms`, for 30 s."""
    with simulated(seed, members, clients) as trial:
        sim, load = trial.sim, trial.new_load()
        trial.drop(share)
        calm_s = 0.6 if share else 0.1  # long enough for most clients to notice the loss
        tasks = [sim.spawn(load.one_by_one(store, calm_s + 30)) for store in trial.stores]
        sim.sleep(calm_s)
        trial.overload(call_ms, Random(seed), only_leader=only_leader)
        began_s, calls = sim.now_s, trial.count_calls()
        sim.gather(*tasks)
        rates = {"rate": load.rate(began_s, began_s + 30), "last rate": load.rate(began_s + 20, began_s + 30)}
        return rates | {"lookups": calls.count("query")}


def slow_server(clients: int, seed: int, count: int = 10) -> Figures:
    """A call suddenly costs 400 ms, under a loss of 5 %. A run has few answers, so these are means of `count` runs."""
    runs = [overload(1, 400, 0.05, each, clients) for each in range(seed * count, (seed + 1) * count)]
    return {name: mean(run[name] for run in runs) for name in runs[0]}


def long_queue(seed: int, seconds: float = 30) -> Figures:
    """One process makes puts of 500 kB, and a sync takes 250 to 350 ms, so the store answers about 8 a second. The
    figures are the answers to 60 callers, and to 20 new puts a second, as shares of the answers to 12 callers."""

    def rate(work: Callable[[Load, kv.Client], list[Any]]) -> float:
        with simulated(seed, disk_ms=(250, 350)) as trial:
            load, began_s = trial.new_load(), trial.sim.now_s
            load.value, load.key_count = LARGE_VALUE, 200
            trial.sim.gather(*work(load, trial.store))
            return load.rate(began_s + 10, began_s + seconds)

    def callers(count: int) -> float:
        return rate(lambda load, store: [load.one_by_one(store, seconds) for _ in range(count)])

    bearable, steady = callers(12), rate(lambda load, store: [load.steady(store, seconds, ["put"], rate=20)])
    return {"callers share": callers(60) / bearable, "steady share": steady / bearable}


def idle_watchers(seed: int, count: int = 100, seconds: float = 10) -> Figures:
    """Processes begin to watch quiet keys at random times. The figure is the members' calls to each other a second."""

    def calls() -> int:
        return sum(row["offered"] for row in sim.faults.counts() if (row["method"], row["part"]) == APPENDS)

    with simulated(seed) as trial, ExitStack() as watches:
        sim, rng = trial.sim, Random(seed)
        for number in range(count):
            watches.enter_context(sim.connect().watch(f"quiet/{number}/"))
            sim.sleep(rng.uniform(0, 4 / count))
        sim.sleep(2)
        before = calls()
        sim.sleep(seconds)
        return {"calls": (calls() - before) / seconds}


def slow_disks(disk_ms: tuple[int, int], seed: int) -> Figures:
    with simulated(seed, disk_ms=disk_ms) as trial:
        calls = trial.count_calls()
        trial.steady(10)
        return {"calls": len(calls), "write calls": calls.count("submit")}


def gets_beside_puts(
    seed: int, *, share: float = 0, stall_s: float = 0, seconds: int = 20, **durations: Any
) -> Figures:
    """Eight clients begin 80 operations a second together, at random times: half gets and half puts, on 50 keys.
    Every 2 s, all disks stall for `stall_s`."""

    async def stall() -> None:
        for _ in range(seconds // 2):
            await asyncio.sleep(2 - stall_s)
            for member in range(3):
                sim.faults.slow_disk(member, 2000)
            await asyncio.sleep(stall_s)
            sim.faults.heal()  # ends the syncs in progress

    with simulated(seed, clients=8, **durations) as trial:
        sim = trial.sim
        loads = {op: Load(lambda: sim.now_s, 2 * seed + number) for number, op in enumerate(MIXED)}
        trial.drop(share)
        work = [stall()] if stall_s else []
        for op, load in loads.items():
            load.key_count = 50
            work += [load.steady(store, seconds, [op], rate=5, is_random=True) for store in trial.stores]
        sim.gather(*work)
        return {f"{op} {name}": value for op, load in loads.items() for name, value in load.latencies().items()}


def paused_leader(seed: int) -> Figures:
    """The pause follows two seconds of loss, so the clients are ready to repeat their calls."""
    with simulated(seed, clients=4) as trial:
        trial.drop(0.05)
        trial.steady(2)
        trial.sim.faults.heal()
        calls = trial.count_calls()
        trial.sim.faults.pause("leader", for_s=3)
        trial.steady(3)
        return {"calls": len(calls)}


def slowed_disks(seed: int, count: int = 20) -> Figures:
    """After 6 s of quick puts, each sync suddenly takes 300 ms, so the client repeats calls that are not lost."""
    with simulated(seed) as trial:
        trial.new_load().blocking(trial.store, 6, ["put"])
        for member in range(3):
            trial.sim.faults.slow_disk(member, 300)
        (load := trial.new_load()).counted(trial.store, count, ["put"])
        return {"slowest": max(load.took_ms)}


def slow_commit(seed: int, sync_s: float = 3) -> Figures:
    """A commit takes longer than an attempt may wait. The figure is in syncs; a write fails after 40 s."""
    with simulated(seed, members=1) as trial:
        trial.sim.faults.slow_disk(0, 1000 * sync_s)
        return {"slowest": max(put_s(lambda: trial.sim.now_s, trial.store, 40) for _ in range(3)) / sync_s}


def late_heartbeats(seed: int) -> Figures:
    """The leader dies while duplicates of its messages are under way, for up to 5 s."""
    with simulated(seed) as trial:
        trial.sim.faults.duplicate(0.2, late_ms=(0, 5000))
        trial.steady(6, ["put"], rate=20)
        trial.sim.faults.kill("leader", stay_down=True)
        trial.sim.faults.heal()
        return {"slowest": put_s(lambda: trial.sim.now_s, trial.store, 30)}


def crashes(
    sync_ms: float, seed: int, *, members: int = 3, is_one_slow: bool = False, is_healed: bool = False
) -> Figures:
    """The leader crashes and stays down, in `POOLED_RUNS` simulations. The figures are the next put's seconds.

    `is_one_slow`: only one follower's disk is slow, and that follower lags. `is_healed`: the disks are fast again,
    after a slow minute with a failover of its own.
    """
    took_s = []
    for run in range(POOLED_RUNS):
        with raft_actors.simulate(members, seed=POOLED_RUNS * seed + run) as sim:
            store = sim.connect()
            put = partial(put_s, lambda: sim.now_s, store, 60)
            put()
            follower = sim.faults.pick("follower")
            for member in [follower] if is_one_slow else range(members if sync_ms else 0):
                sim.faults.slow_disk(member, sync_ms)
            put()
            if is_healed:
                sim.faults.kill("leader")
                sim.sleep(60)
                sim.faults.heal()
                put()
                sim.sleep(1)
            if is_one_slow:
                cut = sim.faults.isolate(follower)
                put()
            sim.faults.kill("leader", stay_down=True)
            if is_one_slow:
                sim.faults.remove(cut)
            took_s.append(put())
    return {"slowest": max(took_s), "median": median(took_s)}


def put_s(now_s: Callable[[], float], store: kv.Client, timeout_s: float) -> float:
    """Returns how long one put takes; its timeout if it fails."""
    began_s = now_s()
    try:
        store.put("key", VALUE, timeout_s=timeout_s)
    except kv.OperationError:
        return timeout_s
    return now_s() - began_s


def short_cut(seed: int, cuts_ms: Sequence[int] = range(1_000, 3_001, 100)) -> Figures:
    """One of 16 clients loses its requests to the leader, while the followers answer it. The figure is how long its put
    still takes once the link is back, after the worst of these cuts."""
    waits_ms = []
    for cut_ms in cuts_ms:
        with simulated(seed, clients=15) as trial:
            sim, store = trial.sim, trial.sim.connect(label="cut")
            trial.new_load().counted(store, 20, ["put"])
            sim.faults.drop(request=1, src="cut", dst=sim.faults.pick("leader"))
            put = store.submit_put("key", VALUE, timeout_s=30)
            sim.sleep(cut_ms / 1000)
            assert not put.done()
            sim.faults.heal()
            healed_s = sim.now_s
            put.result()
            waits_ms.append(1000 * (sim.now_s - healed_s))
    return {"slowest": max(waits_ms)}


def lagging_follower(size_mib: int, share: float, seed: int, slice_bytes: int = 8 * MIB) -> Figures:
    """A follower returns behind a snapshot. A smaller `slice_bytes` scales that snapshot down."""
    config = raft_actors.RaftConfig(
        snapshot_slice_bytes_max=slice_bytes, snapshot_log_bytes=50_000, log_bytes_max=200_000
    )
    with raft_actors.simulate(seed=seed, state_machine=zeros(size_mib * slice_bytes // 8), config=config) as sim:
        group, follower = sim.connect(), sim.faults.pick("follower")
        sim.faults.kill(follower, stay_down=True)
        for _ in range(20):  # enough for several snapshots
            group.submit(bytes(10_000))
            sim.sleep(0.5)
        sim.faults.drop(request=share, reply=share)
        sim.faults.restart(follower)
        member, began_s = sim._world.members[follower], sim.now_s
        while (member.engine is None or member.engine.snapshots.stored is None) and sim.now_s < began_s + 300:
            sim.sleep(0.1)
        return {"slowest": sim.now_s - began_s}


def zeros(size_bytes: int) -> type[raft_actors.StateMachine]:
    """Returns a state machine with a large snapshot."""

    class Zeros:
        def apply(self, index: int, command: bytes) -> bytes:
            return b""

        def query(self, request: bytes) -> bytes:
            return b""

        def snapshot(self) -> Iterator[bytes]:
            return itertools.repeat(bytes(size_bytes // 32), 32)

        def restore(self, chunks: Iterator[memoryview]) -> None:
            assert sum(map(len, chunks)) == size_bytes

    return Zeros


# -- on Ray -----------------------------------------------------------------------------------------------------------


def on_ray(seconds: float, seed: int) -> Figures:
    """The trials `loss`, `blocking`, `busy_key` and `failover`, with a Ray and a store of their own."""
    from raft_actors.kv.cli.demo_setup import ray_running

    figures = {}
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        ray_running(None),
        kv.start("bad-network", faults=True, data_dir=folder, start_timeout_s=300) as store,
        faults.connect("bad-network") as inject,
    ):
        for share in (0.05, 0.1, 0.2):
            asyncio.run(Load(time.monotonic, seed).steady(store, 4))  # until the earlier lost calls have ended
            inject.drop(request=share, reply=share)
            asyncio.run((load := Load(time.monotonic, seed)).steady(store, seconds))
            figures |= {f"{share} {name}": value for name, value in load.latencies().items()}
            inject.heal()
        Load(time.monotonic, seed).blocking(store, 4)
        inject.drop(request=0.05, reply=0.05)
        load, began_s = Load(time.monotonic, seed), time.monotonic()
        load.blocking(store, seconds)
        figures["rate"] = load.rate(began_s, time.monotonic())
        inject.heal()
        figures |= mixed_writes(store)
        loads = [asyncio.run(_failover_on_ray(inject, number)) for number in range(round(seconds / 2) or 1)]
        return figures | {f"failover {name}": value for name, value in behind_the_first(loads).items()}


def slow_disks_on_ray(seconds: float, seed: int) -> Figures:
    """One client makes 10 gets a second while another makes 10 puts, and each sync takes 300 ms."""
    from raft_actors.kv.cli.demo_setup import ray_running

    async def work(seconds: float) -> dict[str, Load]:
        loads = {op: Load(time.monotonic, 2 * seed + number) for number, op in enumerate(MIXED)}
        clients = {"put": writer, "get": reader}
        await asyncio.gather(*(loads[op].steady(clients[op], seconds, [op], rate=10, is_random=True) for op in MIXED))
        return loads

    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        ray_running(None),
        kv.start("slow-disks", faults=True, data_dir=folder, start_timeout_s=300) as writer,
        kv.connect("slow-disks", label="reader") as reader,
        faults.connect("slow-disks") as inject,
    ):
        for member in range(3):
            inject.slow_disk(member, 300)
        asyncio.run(work(2))  # until the clients have adapted
        return {f"{op} p50": load.latencies()["p50"] for op, load in asyncio.run(work(seconds)).items()}


def crash_on_ray(_seconds: float, _seed: int) -> Figures:
    """`crashes` with syncs of 600 ms, once."""
    from raft_actors.kv.cli.demo_setup import ray_running

    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        ray_running(None),
        kv.start("crash", faults=True, data_dir=folder, start_timeout_s=300) as store,
        faults.connect("crash") as inject,
    ):
        for member in range(3):
            inject.slow_disk(member, 600)
        store.put("key", VALUE, timeout_s=60)
        inject.kill("leader", stay_down=True)
        return {"slowest": put_s(time.monotonic, store, 60)}


async def _failover_on_ray(inject: faults.Faults, number: int) -> Load:
    load = Load(time.monotonic, number)
    with ExitStack() as stack:
        stores = [stack.enter_context(kv.connect("bad-network", label=f"c{number}-{each}")) for each in range(4)]
        for store in stores * 20:
            await store.aio.put("warm", 0, timeout_s=30)
        leader = inject.pick("leader")
        inject.drop(request=0.1, reply=0.1)
        inject.kill(leader, stay_down=True)
        await asyncio.gather(*(load.one(store, ["put"]) for store in stores))
    inject.heal()
    inject.restart(leader)
    async with asyncio.timeout(120):
        while kv.status("bad-network").members[leader].role != "follower":
            await asyncio.sleep(0.2)
    return load


PUTS: Final = partial(one_after_another, "put")
TRIALS: Final[dict[str, Callable[..., Figures]]] = {
    **{f"loss-{round(100 * share)}": partial(loss, share) for share in (0.05, 0.1, 0.2)},
    "blocking": partial(blocking, 0.05),
    **{f"puts-{100 * share:g}": partial(far_tail, PUTS, share) for share in (0.005, 0.1, 0.2)},
    "steady-10": partial(far_tail, partial(at_a_rate, RATE), 0.1),
    "gets-10": partial(far_tail, partial(one_after_another, "get"), 0.1),
    "five-members": partial(far_tail, PUTS, 0.1, members=5),
    "slow-clients": partial(far_tail, partial(at_a_rate, 2), 0.1, clients=4),
    "crowd-20": partial(far_tail, partial(at_a_rate, 10), 0.2, clients=16),
    "costly-reads": partial(costly_reads, 0),
    "costly-reads-loss": partial(costly_reads, 0.05),
    "lost-appends": lost_appends,
    "failover": failover,
    "busy-key": busy_key,
    "distance": distance,
    "distant-client": distant_client,
    "few-readers": partial(overloaded_readers, 4, 10),
    "many-readers": partial(overloaded_readers, 16, 2),
    "overload": partial(overload, 1, 30, 0),
    "overload-loss": partial(overload, 1, 30, 0.05),
    **{f"overload-{count}": partial(overload, 1, 30, 0, clients=count) for count in FEW_CLIENTS},
    **{f"overload-loss-{count}": partial(overload, 1, 30, 0.05, clients=count) for count in FEW_CLIENTS},
    **{f"collapse-clients-{count}": partial(overload, 1, 45, 0, clients=count) for count in FEW_CLIENTS},
    **{f"slow-server-{count}": partial(slow_server, count) for count in (1, 4)},
    "overload-loss-members": partial(overload, 3, 30, 0.05),
    "collapse": partial(overload, 1, 45, 0),
    "collapse-3": partial(overload, 3, 45, 0),
    "long-queue": long_queue,
    "idle-watchers": idle_watchers,
    "slow-disks": partial(slow_disks, (5, 300)),
    "steady-disks": partial(slow_disks, (100, 150)),
    "syncs-40": partial(gets_beside_puts, disk_ms=(30, 50)),
    "syncs-10": partial(gets_beside_puts, disk_ms=(8, 12)),
    "disk-stalls": partial(gets_beside_puts, stall_s=0.45),
    "fast-disks": gets_beside_puts,
    "fast-disks-loss": partial(gets_beside_puts, share=0.1),
    "syncs-300-loss": partial(gets_beside_puts, share=0.1, disk_ms=(300, 300)),
    "paused-leader": paused_leader,
    "slowed-disks": slowed_disks,
    "slow-commit": slow_commit,
    "late-heartbeats": late_heartbeats,
    **{f"crash-{sync_ms}": partial(crashes, sync_ms) for sync_ms in (0, 600, 1000)},
    "crash-five": partial(crashes, 1000, members=5),
    "crash-one-slow": partial(crashes, 1000, is_one_slow=True),
    "crash-healed": partial(crashes, 600, is_healed=True),
    "short-cut": short_cut,
    "collapse-leader": partial(overload, 3, 45, 0, only_leader=True),
    "snapshot-10": partial(lagging_follower, 256, 0.1),
    "snapshot-20": partial(lagging_follower, 128, 0.2),
    "ray": on_ray,
    "ray-crash": crash_on_ray,
    "ray-slow-disks": slow_disks_on_ray,
}

if __name__ == "__main__":
    name, seed, *options = sys.argv[1:]
    print("=", json.dumps(TRIALS[name](*map(float, options), int(seed))))
