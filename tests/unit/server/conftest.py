"""Fixtures that let `ApplicationActor` run as a plain object, without Ray."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator

import pytest

from raft_actors.server import actor as actor_module
from raft_actors.server import server as server_module
from tests.support.server.fake_peer import LONG_S
from tests.unit.server.running import Context


@pytest.fixture
def context(monkeypatch: pytest.MonkeyPatch) -> Iterator[Context]:
    """Fakes Ray's runtime context, shortens retries, and undoes the actor's process-wide settings."""
    context, interval_s = Context(), sys.getswitchinterval()
    monkeypatch.setattr(actor_module.ray, "get_runtime_context", lambda: context)
    monkeypatch.setenv("RAY_WARN_BLOCKING_GET_INSIDE_ASYNC", "0")
    monkeypatch.setattr(server_module, "ATTACH_RETRY_S", (0.001, 0.002))
    monkeypatch.setattr(server_module, "PEER_TIMEOUT_S", LONG_S)
    monkeypatch.setattr(server_module, "EXPIRE_S", 0.001)
    monkeypatch.setattr(actor_module.SnapshotTransfer, "meet_peer", do_nothing)
    monkeypatch.setattr(actor_module.ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    monkeypatch.setattr(actor_module.ClientListener, "listen_at_port", do_nothing)
    monkeypatch.setattr(actor_module.Watchdog, "run", do_nothing)  # the fake peer expects one connection
    monkeypatch.setattr(actor_module.PeerEnd, "know_others_for_ever", do_nothing)
    monkeypatch.setattr(actor_module.PeerEnd, "watch", lambda _, *watched: context.watched.append(watched[:2]))
    monkeypatch.setattr(actor_module, "allow_open_files", lambda _: None)
    monkeypatch.setattr(actor_module, "BEGIN_TIMES", 0)  # no thread is left behind
    # a real freeze or unfreeze would affect all of pytest's objects
    monkeypatch.setattr(actor_module, "freeze_old_objects", lambda: None)
    monkeypatch.setattr(actor_module, "collect_all", gc.collect)
    monkeypatch.setattr(actor_module, "end_process", context.ended.set)
    yield context
    sys.setswitchinterval(interval_s)


async def do_nothing(*_: object) -> None:
    """There is no Ray to ask."""
