"""The pytest fixtures of the store. pytest loads this plugin wherever raft-actors is installed.

So the plugin must not affect other tests: it has only opt-in fixtures, and imports Ray only when a test needs a store.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from raft_actors.kv import testing

if TYPE_CHECKING:
    from raft_actors import kv


@pytest.fixture
def kv_store_options() -> dict[str, Any]:
    """The `kv.start` arguments for `kv_store` and `kv_ray_store`. Override it, as with
    `{"name": "jobs", "members": 1}`."""
    return {}


@pytest.fixture
def kv_clock() -> testing.ManualClock:
    """The clock of `kv_store`. It advances only when the test calls `kv_clock.advance(seconds)`."""
    return testing.ManualClock()


@pytest.fixture
def kv_store(kv_store_options: dict[str, Any], kv_clock: testing.ManualClock) -> Iterator[kv.Client]:
    """A client of an empty store in this process's memory. `kv.connect` and `kv.start` find it under any name."""
    name, config = kv_store_options.get("name", "default"), kv_store_options.get("config")
    with testing.memory_store(name, config=config, clock=kv_clock, any_name=True) as store:
        yield store


@pytest.fixture
def kv_ray_store(kv_store_options: dict[str, Any]) -> Iterator[kv.Client]:
    """A client of an empty store on Ray, for tests with tasks and actors. Starts a local Ray if none is connected."""
    with testing.ray_store(**kv_store_options) as store:
        yield store
