"""One plain Ray actor that holds a dict, called by coroutines: what a Ray application has without a store.

Here:   `operations`.
Never:  measuring (turn.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import ray

from tests.benchmarks.quick import PlainDict
from tests.benchmarks.rivals.interface import Operations
from tests.benchmarks.turn import start_ray


@asynccontextmanager
async def operations(directory: Path) -> AsyncIterator[Operations]:
    """Start Ray and the actor, which keeps nothing in `directory`."""
    start_ray()
    try:
        actor = ray.remote(PlainDict).options(num_cpus=0).remote()
        yield Operations(put=actor.put.remote, get=actor.get.remote, versions=f"Ray {ray.__version__}")
    finally:
        ray.shutdown()
