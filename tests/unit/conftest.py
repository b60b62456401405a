"""Fixtures for all unit tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raft_actors.network.actors import runtime_context
from tests.support.kv.watched import WatchedServers


@pytest.fixture(autouse=True)
def _forget_the_runtime_context() -> Iterator[None]:
    """Clears the cached Ray runtime context, so that a fake one does not leak into the next test."""
    runtime_context.cache_clear()
    yield
    runtime_context.cache_clear()


@pytest.fixture
def servers() -> WatchedServers:
    """The in-memory servers. A test can hold back calls (`holding`) or stop answering (`answering`)."""
    return WatchedServers()
