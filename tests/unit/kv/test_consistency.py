"""The `consistency` that a read sends: the call's own, else the client's default. Locks and queues ignore the default.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with
blocking calls, and with `store.aio`.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import raft_actors
from raft_actors import backends, kv
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient
from raft_actors.protocol.client_messages import decode_query
from tests.support.client.world import FakeServers
from tests.support.kv.apis import Api
from tests.support.kv.rows import Rows
from tests.support.kv.waiters import LONG_S

pytestmark = pytest.mark.quick

READS = {"get": "a", "get_versioned": "a", "contains": "a", "get_many": ["a"], "scan": "", "count": ""}


def spy(servers: FakeServers, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Returns a set that collects the consistency of each query."""
    asked, query = set[str](), servers.group.query

    def watched(member_id: int, data: bytes) -> bytes:
        asked.add(decode_query(data).consistency)
        return query(member_id, data)

    monkeypatch.setattr(servers.group, "query", watched)
    return asked


@pytest.fixture
def rows() -> Rows:
    return Rows()


@pytest.fixture
def store(servers: FakeServers, clocks: object, rows: Rows) -> Iterator[kv.Client]:
    """A client whose default is "lease", and that knows the leader."""
    with kv.Client(
        "test", timeout_s=LONG_S, consistency="lease", record=rows, make_client=lambda: GroupClient("test", servers)
    ) as given:
        given.put("a", 1)
        yield given


@pytest.fixture
def asked(store: kv.Client, servers: FakeServers, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    return spy(servers, monkeypatch)


@pytest.mark.parametrize("consistency", [None, "linearizable", "lease", "stale"])
def test_a_read_has_its_own_consistency_or_its_clients(
    api: Api, store: kv.Client, asked: set[str], rows: Rows, consistency: Any
) -> None:
    for name, argument in READS.items():
        assert api.run(getattr(api.store, name), argument, consistency=consistency)
        assert getattr(store, f"submit_{name}")(argument, consistency=consistency).result(LONG_S)
    assert api.next(api.store.scan_iter(consistency=consistency)) == ("a", 1)
    assert asked == {row["consistency"] for row in rows.rows[1:]} == {consistency or "lease"}


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.transact(lambda t: t.put("b", (t.get("a"), t.scan("a")))),
        lambda store: store.lock("lock").locked(),
        lambda store: store.queue("jobs").qsize(),
        lambda store: store.counter("a").get(),
        lambda store: store.wait_for("a"),
        lambda store: store.watch("a").close(),
    ],
    ids=["transaction", "lock", "queue", "counter", "wait_for", "watch"],
)
def test_recipes_ignore_the_default(store: kv.Client, asked: set[str], call: Callable[[kv.Client], object]) -> None:
    call(store)
    assert asked == {"linearizable"}


def test_a_lease_read_finds_a_new_leader(store: kv.Client, servers: FakeServers) -> None:
    servers.group.elect(2)
    assert store.get("a") == 1


def test_a_pickled_client_keeps_its_default() -> None:
    copy = pickle.loads(pickle.dumps(kv.Client("prod", consistency="lease").aio))
    assert copy._requests.get("a", None, None).read == "lease"


def test_an_unknown_default_is_rejected() -> None:
    with pytest.raises(kv.InvalidArgument, match="must be"):
        kv.Client("prod", consistency="leased")
    with pytest.raises(raft_actors.ConfigError, match="must be"):
        raft_actors.Group("prod", consistency="leased")


def test_a_group_of_any_machine_has_a_default_too(monkeypatch: pytest.MonkeyPatch) -> None:
    servers = FakeServers()
    shared = SharedClient("test", lambda: GroupClient("test", servers))
    monkeypatch.setattr(backends, "share_client", lambda *_, **__: shared)
    with pickle.loads(pickle.dumps(raft_actors.Group("test", timeout_s=LONG_S, consistency="lease"))) as group:
        group.submit(b"x")
        asked = spy(servers, monkeypatch)
        assert group.query(b"all") == asyncio.run(group.aio.query(b"all")) == b"all:x"
        assert asked == {"lease"}
        group.query(b"all", consistency="stale")
        assert asked == {"lease", "stale"}
        with pytest.raises(raft_actors.ConfigError, match="must be"):
            group.query(b"all", consistency="leased")
