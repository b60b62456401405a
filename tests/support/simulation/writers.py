"""A load of writes for a simulation."""

from __future__ import annotations

import asyncio
from typing import Any

from raft_actors import Simulation


def keep_writing(sim: Simulation[Any], *, size_bytes: int = 1, pause_s: float = 0.02) -> list[float]:
    """Starts a writer. Returns the list to which it adds the seconds of each put."""
    store, took_s = sim.connect(timeout_s=60), list[float]()

    async def write() -> None:
        while True:
            began_s = sim.now_s
            await store.aio.put("load", bytes(size_bytes))
            took_s.append(sim.now_s - began_s)
            await asyncio.sleep(pause_s)

    sim.spawn(write())
    return took_s
