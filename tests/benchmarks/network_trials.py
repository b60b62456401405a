"""The trials of bad_networks.py: a client under loss, distance and overload.

This file runs as a script with one tree's package, so it imports nothing from `tests`. It prints the figures of one
trial as JSON.
"""

from __future__ import annotations

import asyncio
import json
import math
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final

import raft_actors
from raft_actors import Durations, faults, kv

VALUE: Final = "x" * 100
RATE: Final = 50
"""Operations a second of a steady load."""
MIXED: Final = ("put", "get")
STEP_MS: Final = (0.1, 0.3)
"""What a server needs for each call, unless it is overloaded."""
BUSY_CLIENTS: Final = 64

Figures = dict[str, float]


class Load:
    """Calls a store, and keeps the end and the latency of each operation. A failure counts with its duration."""

    def __init__(self, now_s: Callable[[], float], seed: int) -> None:
        self._now_s = now_s
        self._rng = Random(seed)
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
        key = str(self._rng.randrange(1000))
        return store.get(key) if self._rng.choice(ops) == "get" else store.put(key, VALUE)

    async def _one(self, store: kv.Client, ops: Sequence[str]) -> None:
        with self._timed():
            await self._call(store.aio, ops)

    async def steady(
        self, store: kv.Client, seconds: float, ops: Sequence[str] = MIXED, *, is_random: bool = False
    ) -> None:
        """Begins `RATE` operations a second, however slowly the store answers: evenly, or at random times."""
        due_s = self._now_s()
        async with asyncio.TaskGroup() as tasks:
            for _ in range(round(RATE * seconds)):
                tasks.create_task(self._one(store, ops))
                due_s += self._rng.expovariate(RATE) if is_random else 1 / RATE
                await asyncio.sleep(due_s - self._now_s())

    async def one_by_one(self, store: kv.Client, seconds: float) -> None:
        until_s = self._now_s() + seconds
        await asyncio.sleep(self._rng.random() / 20)
        while self._now_s() < until_s:
            await self._one(store, ["put"])

    def blocking(self, store: kv.Client, seconds: float, ops: Sequence[str] = MIXED) -> None:
        until_s = self._now_s() + seconds
        while self._now_s() < until_s:
            with self._timed():
                self._call(store, ops)

    def latencies(self) -> Figures:
        took_ms = sorted(self.took_ms)
        percentiles = {f"p{each}": took_ms[math.ceil(each / 100 * len(took_ms)) - 1] for each in (50, 90, 99)}
        return percentiles | {"failed": len(took_ms) - len(self.succeeded_at_s)}

    def rate(self, from_s: float, until_s: float) -> float:
        return sum(from_s <= at_s < until_s for at_s in self.succeeded_at_s) / (until_s - from_s)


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

    def steady(self, seconds: float, ops: Sequence[str] = MIXED, *, is_random: bool = False) -> Figures:
        load = self.new_load()
        self.sim.gather(*(load.steady(store, seconds, ops, is_random=is_random) for store in self.stores))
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

    def overload(self, call_ms: float, rng: Random) -> None:
        """Gives each server one processor, which takes the clients' calls in order, for `call_ms` on average.

        `Durations.step_ms` cannot do that, because the simulator's calls do not wait for each other.
        """
        timeline, free_us = self.sim._world.timeline, dict[Any, int]()

        def enqueue(server: Any, receive: Callable[..., None], *call: Any) -> None:
            cost_us = round(1000 * call_ms * rng.uniform(0.5, 1.5))
            free_us[server] = max(free_us.get(server, 0), timeline.now_us) + cost_us
            timeline.after(free_us[server] - timeline.now_us, server, receive, *call)

        for member in self.sim._world.members.values():
            server: Any = member.application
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


def distance(seed: int) -> Figures:
    """The members move 76 ms apart under load, and the client has two seconds to adapt."""
    with simulated(seed) as trial:
        trial.sim.faults.network("distant", round_trip_ms={(a, b): 73 for a in range(3) for b in range(a + 1, 3)})
        trial.steady(2, ["put"], is_random=True)
        early, put, get = (trial.steady(s, [op], is_random=True) for s, op in ((1, "put"), (6, "put"), (3, "get")))
        lone = trial.new_load()
        lone.blocking(trial.store, 1, ["put"])
        return {"put": put["p50"], "early put": early["p50"], "get": get["p50"], "lone": lone.latencies()["p50"]}


def overload(members: int, call_ms: float, share: float, seed: int) -> Figures:
    """Each client makes one put after another. Suddenly each call costs a server `call_ms`, for 30 s."""
    with simulated(seed, members, BUSY_CLIENTS) as trial:
        sim, load = trial.sim, trial.new_load()
        trial.drop(share)
        calm_s = 0.6 if share else 0.1  # long enough for most clients to notice the loss
        tasks = [sim.spawn(load.one_by_one(store, calm_s + 30)) for store in trial.stores]
        sim.sleep(calm_s)
        trial.overload(call_ms, Random(seed))
        began_s = sim.now_s
        sim.gather(*tasks)
        return {"rate": load.rate(began_s, began_s + 30), "last rate": load.rate(began_s + 20, began_s + 30)}


def slow_disks(disk_ms: tuple[int, int], seed: int) -> Figures:
    with simulated(seed, disk_ms=disk_ms) as trial:
        calls = trial.count_calls()
        trial.steady(10)
        return {"calls": len(calls)}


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


# -- on Ray -----------------------------------------------------------------------------------------------------------


def on_ray(seconds: float, seed: int) -> Figures:
    """The trials `loss` and `blocking`, with a Ray and a store of their own."""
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
        return figures | {"rate": load.rate(began_s, time.monotonic())}


TRIALS: Final[dict[str, Callable[..., Figures]]] = {
    **{f"loss-{round(100 * share)}": partial(loss, share) for share in (0.05, 0.1, 0.2)},
    "blocking": partial(blocking, 0.05),
    "distance": distance,
    "overload": partial(overload, 1, 30, 0),
    "overload-loss": partial(overload, 1, 30, 0.05),
    "collapse": partial(overload, 1, 45, 0),
    "collapse-3": partial(overload, 3, 45, 0),
    "slow-disks": partial(slow_disks, (5, 300)),
    "steady-disks": partial(slow_disks, (100, 150)),
    "paused-leader": paused_leader,
    "ray": on_ray,
}

if __name__ == "__main__":
    name, seed, *options = sys.argv[1:]
    print("=", json.dumps(TRIALS[name](*map(float, options), int(seed))))
