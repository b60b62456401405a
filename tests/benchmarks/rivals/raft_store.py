"""This store: three members on this machine, called by coroutines.

Here:   `operations`, `running_store`.
Never:  measuring (turn.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import ray

import raft_actors
from raft_actors import kv
from tests.benchmarks.rivals.interface import Operations
from tests.benchmarks.turn import awaited, start_ray

NAME: Final = "bench"
VERSIONS: Final = f"raft-actors {raft_actors.__version__}, Ray {ray.__version__}"


@asynccontextmanager
async def running_store(directory: Path) -> AsyncIterator[kv.Client]:
    """A Ray and a store on it, with its data in `directory`."""
    start_ray()
    try:
        with await asyncio.to_thread(kv.start, NAME, data_dir=str(directory)) as store:
            yield store
        await asyncio.to_thread(kv.shutdown, NAME)
    finally:
        ray.shutdown()


@asynccontextmanager
async def operations(directory: Path) -> AsyncIterator[Operations]:
    """Start it with its data in `directory`."""
    async with running_store(directory) as store:
        yield Operations(put=partial(awaited, store, "put"), get=partial(awaited, store, "get"), versions=VERSIONS)
