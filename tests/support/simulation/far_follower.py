"""Counts the snapshots that a distant follower fetches.

benchmarks/bad_networks.py runs this file as a script with another checkout's package, so it imports nothing from
`tests`. The script prints the measurements of one simulated run as JSON.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

import raft_actors


def far_follower(seed: int, one_way_ms: float = 100, burst: int = 1, seconds: float = 10) -> dict[str, float]:
    """A distant follower returns to a group with a small log, which gets 30 puts of 10 kB a second, in bursts."""

    async def write() -> None:
        for number in range(round(30 * (3 + seconds) / burst)):
            for _ in range(burst):
                store.submit_put(str(number % 3), bytes(10_000))
            await asyncio.sleep(burst / 30)

    with raft_actors.simulate(seed=seed, config=raft_actors.RaftConfig(snapshot_log_bytes=128 * 1024)) as sim:
        store = sim.connect()
        store.put("warm", 0, timeout_s=30)
        far = sim.faults.pick("follower")
        sim.faults.delay((one_way_ms, one_way_ms), dst=far)
        sim.faults.delay((one_way_ms, one_way_ms), src=far)
        cut, writing = sim.faults.isolate(far), sim.spawn(write())
        sim.sleep(3)
        sim.faults.remove(cut)
        sim.gather(writing)
    details = sim.run.events.query(f"kind == 'snapshot' and member == {far}")["details"]
    return {"most": sum(json.loads(each)["how"] == "fetched" for each in details)}


TRIALS: Final[dict[str, Callable[[int], dict[str, float]]]] = {
    "far-follower": far_follower,
    "far-follower-bursts": partial(far_follower, one_way_ms=250, burst=20),
}

if __name__ == "__main__":
    print("=", json.dumps(TRIALS[sys.argv[1]](int(sys.argv[2]))))
