"""This store, called by threads that wait for each answer.

Here:   `operations`.
Never:  the store's start (raft_store.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from tests.benchmarks.rivals.interface import Operations
from tests.benchmarks.rivals.raft_store import VERSIONS, running_store
from tests.benchmarks.turn import TIMEOUT_S


@asynccontextmanager
async def operations(directory: Path) -> AsyncIterator[Operations]:
    """Start it with its data in `directory`."""
    async with running_store(directory) as store:
        put, get = partial(store.put, timeout_s=TIMEOUT_S), partial(store.get, timeout_s=TIMEOUT_S)
        yield Operations(put=put, get=get, versions=VERSIONS)
