"""The plain Ray actor, called by threads that wait for each answer.

Here:   `operations`.
Never:  the actor (ray_actor.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import ray

from tests.benchmarks.rivals import ray_actor
from tests.benchmarks.rivals.interface import Operations


@asynccontextmanager
async def operations(directory: Path) -> AsyncIterator[Operations]:
    """The same as `ray_actor.operations`, but blocking."""
    async with ray_actor.operations(directory) as actor:
        yield Operations(
            put=lambda key, value: ray.get(actor.put(key, value)),
            get=lambda key: ray.get(actor.get(key)),
            versions=actor.versions,
        )
