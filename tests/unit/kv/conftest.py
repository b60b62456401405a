"""Fixtures for the store's tests: a real `kv.Client` whose servers run in this process, without Raft or a network."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.client.submitted import apart
from raft_actors.kv.recipes import lease, renewal
from tests.support.kv.apis import Api
from tests.support.kv.clocks import Clocks, ManualRenewer
from tests.support.kv.waiters import LONG_S
from tests.support.kv.watched import WatchedServers


@pytest.fixture
def clocks(servers: WatchedServers, monkeypatch: pytest.MonkeyPatch) -> Clocks:
    """Manual clocks for the store's log time and for the client's lease renewals."""
    clocks = Clocks(servers)
    monkeypatch.setattr(renewal, "_renewer", ManualRenewer(clocks))
    lease._unsettled.clear()
    lease._background.clear()
    return clocks


@pytest.fixture
def store(servers: WatchedServers, clocks: Clocks) -> Iterator[kv.Client]:
    with apart("test"), kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as given:
        yield given


@pytest.fixture(params=["blocking", "aio"])
def api(request: pytest.FixtureRequest, store: kv.Client) -> Iterator[Api]:
    """Runs a test twice: with the blocking calls of `store`, and with the coroutines of `store.aio`."""
    with closing(Api(store, is_aio=request.param == "aio")) as given:
        yield given
