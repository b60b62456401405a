"""Runs `StoreContract`, the behaviour tests that a real store also passes, on the in-memory `kv_store` fixture."""

from __future__ import annotations

import pytest

from raft_actors import kv
from raft_actors.kv.testing import ManualClock
from tests.support.kv.contract import Elapse, StoreContract

pytestmark = pytest.mark.quick


class TestInMemory(StoreContract):
    @pytest.fixture
    def store(self, kv_store: kv.Client) -> kv.Client:
        return kv_store

    @pytest.fixture
    def elapse(self, kv_clock: ManualClock) -> Elapse:
        return kv_clock.advance
