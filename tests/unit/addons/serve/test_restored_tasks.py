"""A Serve task consumer keeps running while its store is restored. A run from before must not store its result.

The servers run in this process. A `Gate` is a handler that blocks until the test opens it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from raft_actors import kv
from raft_actors.addons.serve import consumer
from raft_actors.client.sender import GroupClient
from raft_actors.kv import discovery
from tests.support.addons.tasks import App, Gate
from tests.support.kv.waiters import LONG_S, recreate, restore, until
from tests.support.kv.watched import WatchedServers


@pytest.fixture
def app(servers: WatchedServers, monkeypatch: pytest.MonkeyPatch) -> Iterator[App]:
    monkeypatch.setattr(consumer, "FAREWELL_S", LONG_S)
    with kv.Client("restored", timeout_s=LONG_S, make_client=lambda: GroupClient("restored", servers)) as store:
        monkeypatch.setattr(discovery, "connect", lambda *_, **__: store)
        with closing(App(store)) as opened:
            yield opened


@pytest.mark.long
def test_a_task_that_the_restored_store_has_runs_again(app: App, servers: WatchedServers) -> None:
    gate, task = Gate(), app.enqueue("wait", 1)
    app.start(wait=gate)
    until(lambda: gate.entered == [1])
    restore(servers, servers.group.save(), pause_ms=0)
    gate.open()
    assert (app.ended(task), gate.entered) == (("SUCCESS", 1), [1, 1])


@pytest.mark.long
def test_a_lost_task_gives_its_result_to_no_other_of_its_id(app: App, servers: WatchedServers) -> None:
    gate = Gate()
    app.enqueue("wait", "lost", task_id="same")
    app.start(wait=gate)
    until(lambda: gate.entered == ["lost"])
    recreate(servers)
    task = app.enqueue("wait", "new", task_id="same")
    gate.open()
    assert app.ended(task) == ("SUCCESS", "new")
