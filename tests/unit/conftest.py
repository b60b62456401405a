"""Fixtures for all unit tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raft_actors.network.actors import runtime_context


@pytest.fixture(autouse=True)
def _forget_the_runtime_context() -> Iterator[None]:
    """Clears the cached Ray runtime context, so that a fake one does not leak into the next test."""
    runtime_context.cache_clear()
    yield
    runtime_context.cache_clear()
