"""The simulated trials of crowds.py: many clients that each make one call after the other.

Like network_trials.py, this file runs as a script with one tree's package, and prints one trial's figures as JSON.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import raft_actors
from raft_actors import Durations, kv

WARM_UP_S: Final = 0.1


class Callers(NamedTuple):
    """Clients that each repeat an operation, and think for `pause_s` after it."""

    operation: str
    clients: int
    pause_s: float = 0
    delay_ms: float = 0
    """How much longer their requests travel."""


async def _lock(store: kv.Client, key: str) -> None:
    async with store.aio.lock(key):
        pass


OPERATIONS: Final[dict[str, Callable[[kv.Client, str], Awaitable[Any]]]] = {
    "put": lambda store, key: store.aio.put(key, 1),
    "get": lambda store, key: store.aio.get(key),
    "lock": _lock,
    "one lock": lambda store, _: _lock(store, "shared"),
}


def rates(
    groups: Sequence[Callers], seed: int, seconds: float = 0.5, loss: float = 0, **durations: Any
) -> dict[str, float]:
    """Returns the first group's operations a second, without its pauses. The other groups run beside it."""
    with raft_actors.simulate(3, seed=seed, durations=Durations(**durations)) as sim:
        callers: list[tuple[Callers, kv.Client]] = []
        for group in [each for each in groups for _ in range(each.clients)]:
            store = sim.connect(label := f"caller-{len(callers)}")
            store.put("warm", 0, timeout_s=30)
            callers.append((group, store))
            if group.delay_ms:
                sim.faults.delay((group.delay_ms, group.delay_ms), src=label)
        if loss:
            sim.faults.drop(request=loss, reply=loss)
        from_s, took_s = sim.now_s + WARM_UP_S, list[float]()

        async def repeat(number: int, group: Callers, store: kv.Client) -> None:
            await asyncio.sleep(number * 0.0007)
            while (began_s := sim.now_s) < from_s + seconds:
                await OPERATIONS[group.operation](store, f"key {number}")
                await asyncio.sleep(group.pause_s)
                if group is groups[0] and began_s >= from_s:
                    took_s.append(sim.now_s - began_s - group.pause_s)

        sim.gather(*(repeat(number, *caller) for number, caller in enumerate(callers)))
    return {"rate": groups[0].clients * len(took_s) / sum(took_s)}


TRIALS: Final[dict[str, Callable[[int], dict[str, float]]]] = {
    **{f"crowd-{op}": partial(rates, [Callers(op, 16)]) for op in ("put", "get", "lock")},
    "crowd-one-lock": partial(rates, [Callers("one lock", 8)], seconds=1.5),
    **{f"thinking-{op}": partial(rates, [Callers(op, 16, 0.005)]) for op in ("put", "get")},
    **{f"occasional-{op}": partial(rates, [Callers(op, 1, 0.02), Callers(op, 16)], seconds=1) for op in ("put", "get")},
    **{f"crowd-loss-{op}": partial(rates, [Callers(op, 16)], seconds=2, loss=0.05) for op in ("put", "get")},
    "crowd-slow-disks-put": partial(rates, [Callers("put", 16)], seconds=3, disk_ms=(30, 50)),
    "crowd-slow-disks-get": partial(rates, [Callers("get", 4), Callers("put", 12)], seconds=1, disk_ms=(30, 50)),
    "beside-distant": partial(rates, [Callers("get", 1), Callers("get", 8, delay_ms=10)], seconds=1),
}

if __name__ == "__main__":
    print("=", json.dumps(TRIALS[sys.argv[1]](int(sys.argv[2]))))
