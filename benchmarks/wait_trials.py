"""The trials of bad_networks.py for calls that wait: their time under loss, and their number of calls without it.

Like network_trials.py, this file runs as a script with one tree's package, and prints one trial's figures as JSON.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from statistics import mean
from typing import Any, Final

import raft_actors
from raft_actors import faults, kv

LOSS: Final = 0.05
WORKERS: Final = 6
ROUNDS: Final = 30
EXCHANGES: Final = 60
POOLED_RUNS: Final = 4
FIRST_SEED: Final = 1_000
"""The rules were tuned on lower seeds."""

Figures = dict[str, float]
Worker = Callable[[kv.Client, int], object]
"""Gets its own client, and its number among the workers."""


def lock(store: kv.Client, _: int, work_s: float = 0) -> None:
    for _round in range(ROUNDS):
        with store.lock("x"):
            store.counter("n").add(1)
            if work_s:
                time.sleep(work_s)  # the work under the lock, in virtual time


def async_lock(store: kv.Client, _: int) -> None:
    async def work() -> None:
        for _round in range(ROUNDS):
            async with store.aio.lock("x"):
                await store.aio.counter("n").add(1)

    asyncio.run(work())


def semaphore(store: kv.Client, _: int) -> None:
    for _round in range(ROUNDS):
        with store.semaphore("x", permits=2):
            store.counter("n").add(1)


def election(store: kv.Client, _: int) -> None:
    for _round in range(ROUNDS):
        store.election("x").run(lambda _: store.counter("n").add(1))


def barrier(store: kv.Client, _: int) -> None:
    for _round in range(ROUNDS):
        store.barrier("x", parties=WORKERS).wait()


def _exchange(number: int, send: Callable[[int], object], receive: Callable[[int], object]) -> None:
    """One of two workers that answer each other. Worker 0 begins."""
    for count in range(EXCHANGES):
        for step in (receive, send) if number else (send, receive):
            step(count)


def queues(store: kv.Client, number: int) -> None:
    def receive(_: int) -> None:
        with store.queue(str(number)).claim(timeout_s=None):
            pass

    _exchange(number, store.queue(str(1 - number)).put, receive)


def wait_for(store: kv.Client, number: int) -> None:
    def receive(count: int) -> None:
        store.wait_for(str(number), lambda value: value == count)

    _exchange(number, partial(store.put, str(1 - number)), receive)


def watch(store: kv.Client, number: int) -> None:
    with store.watch(str(number)) as changes:
        _exchange(number, partial(store.put, str(1 - number)), lambda _: next(changes))


def async_watch(store: kv.Client, number: int) -> None:
    async def work() -> None:
        async with store.aio.watch(str(number)) as changes:
            for count in range(EXCHANGES):
                if number:
                    await anext(changes)
                await store.aio.put(str(1 - number), count)
                if not number:
                    await anext(changes)

    asyncio.run(work())


PROGRAMS: Final[dict[str, tuple[Worker, int]]] = {
    "lock": (lock, WORKERS),
    "async-lock": (async_lock, WORKERS),
    "semaphore": (semaphore, WORKERS),
    "election": (election, WORKERS),
    "barrier": (barrier, WORKERS),
    "queues": (queues, 2),
    "wait-for": (wait_for, 2),
    "watch": (watch, 2),
    "async-watch": (async_watch, 2),
}


@contextmanager
def simulated(seed: int, share: float) -> Iterator[raft_actors.Simulation[kv.Client]]:
    with raft_actors.simulate(seed=seed) as sim:
        sim.connect().put("warm", 1)
        if share:
            sim.faults.drop(request=share, reply=share)
        yield sim


def client_calls(sim: raft_actors.Simulation[kv.Client]) -> list[str]:
    """Returns a list that gets the method of each further call of a client."""
    methods: list[str] = []
    call = sim._world.call

    def counted(label: str, member_id: Any, method: str, *arguments: Any, **options: Any) -> None:
        methods.append(method)
        call(label, member_id, method, *arguments, **options)

    sim._world.call = counted  # type: ignore[assignment]
    return methods


def run(worker: Worker, count: int, share: float, seed: int) -> Figures:
    """Runs `count` workers, each in a process of its own."""
    with simulated(seed, share) as sim:
        began_s, calls = sim.now_s, client_calls(sim)
        sim.gather(*(sim.task(lambda each: worker(kv.connect("s", timeout_s=None), each), n) for n in range(count)))
        return {"seconds": sim.now_s - began_s, "calls": len(calls), "watch calls": calls.count("watch")}


def _pooled(seed: int) -> Sequence[int]:
    return range(FIRST_SEED + seed * POOLED_RUNS, FIRST_SEED + (seed + 1) * POOLED_RUNS)


def slowdown(worker: Worker, count: int, seed: int) -> Figures:
    """The mean time under loss, over the time without loss, which hardly depends on the seed."""
    calm = run(worker, count, 0, _pooled(seed)[0])
    return calm | {
        "slowdown": mean(run(worker, count, LOSS, each)["seconds"] for each in _pooled(seed)) / calm["seconds"]
    }


def idle_waiter(share: float, seed: int) -> Figures:
    """A process waits a minute for a key. It has no lease to renew, so nearly all its calls are watch calls."""
    with simulated(FIRST_SEED + seed, share) as sim:
        calls = client_calls(sim)
        sim.spawn(sim.connect(timeout_s=None).aio.wait_for("never"))
        sim.sleep(60)
        return {"calls": len(calls)}


def rare_changes(seed: int, count: int = 60) -> Figures:
    """Under loss, a watched key changes every 3 to 7 s. The figure is the mean of the longest tenth of the delays."""
    delays_ms, rng = [], Random(seed)
    with simulated(FIRST_SEED + seed, LOSS) as sim, sim.connect(timeout_s=None).watch("key") as changes:
        writer = sim.connect(timeout_s=None)
        for number in range(count):
            sim.sleep(rng.uniform(3, 7))
            writer.put("key", number)
            written_s = sim.now_s
            next(changes)
            delays_ms.append(1000 * (sim.now_s - written_s))
    return {"delay": mean(sorted(delays_ms)[-count // 10 :])}


def lock_on_ray(_seconds: float, _seed: int) -> Figures:
    """The workers are threads. Clients with different labels share no connection and no watch call."""
    from raft_actors.kv.cli.demo_setup import ray_running

    def seconds() -> float:
        began_s = time.monotonic()
        with ThreadPoolExecutor(WORKERS) as threads:
            list(threads.map(lock, stores, range(WORKERS)))
        return time.monotonic() - began_s

    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        ray_running(None),
        kv.start("waits", faults=True, data_dir=folder, start_timeout_s=300),
        faults.connect("waits") as inject,
        ExitStack() as stack,
    ):
        stores = [stack.enter_context(kv.connect("waits", label=f"w{n}", timeout_s=None)) for n in range(WORKERS)]
        seconds()  # until all clients have their sockets
        calm_s = seconds()
        inject.drop(request=LOSS, reply=LOSS)
        lossy_s = seconds()
        inject.heal()
        return {"slowdown": lossy_s / calm_s}


TRIALS: Final[dict[str, Callable[..., Figures]]] = {
    **{f"waits-{name}": partial(slowdown, *program) for name, program in PROGRAMS.items()},
    "waits-long-holds": partial(run, partial(lock, work_s=0.1), WORKERS, 0),
    "waits-idle": partial(idle_waiter, 0),
    "waits-idle-loss": partial(idle_waiter, LOSS),
    "waits-rare-changes": rare_changes,
    "ray-lock": lock_on_ray,
}

if __name__ == "__main__":
    name, seed, *options = sys.argv[1:]
    print("=", json.dumps(TRIALS[name](*map(float, options), int(seed))))
