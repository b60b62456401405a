"""`QueueLengthPolicy` scales a Ray Serve deployment by the length of its task queue, and never blocks on the store.

The store is in memory, and Serve's autoscaling context is a fake.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import UnknownStore, kv
from raft_actors.addons.serve import autoscaling
from raft_actors.kv.testing import ManualClock
from raft_actors.serve import QueueLengthPolicy
from tests.support.addons.tasks import App, Gate
from tests.support.kv.waiters import LONG_S, until


def context(replicas: int = 3, requests: int = 0) -> Any:
    config = SimpleNamespace(get_target_ongoing_requests=lambda: 2)
    return SimpleNamespace(config=config, target_num_replicas=replicas, total_num_requests=requests)


@pytest.fixture
def policy(kv_store: kv.Client) -> Iterator[QueueLengthPolicy]:
    """A policy whose polling thread is joined before the store closes."""
    yield (given := QueueLengthPolicy(queue_name="q", poll_interval_s=0.001))
    if given._polling is not None:
        given._polling.join(LONG_S)


def test_the_policy_counts_requests_and_waiting_and_running_tasks(
    app: App, policy: QueueLengthPolicy, kv_clock: ManualClock
) -> None:
    app.enqueue("later", countdown=5)
    until(lambda: policy(context()) == (0, {"queue_length": 0}))
    for _ in range(4):
        app.enqueue("now")
    with app.queue.claim():
        kv_clock.advance(5)
        until(lambda: policy(context(replicas=0, requests=4)) == (4.5, {"queue_length": 5}))


def test_the_policy_keeps_the_replicas_while_the_store_is_silent(
    app: App, policy: QueueLengthPolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autoscaling, "STALE_S", 0.05)
    until(lambda: policy(context())[0] == 0)
    with monkeypatch.context() as patch:
        gate, state = Gate(), kv.types.Queue.state
        patch.setattr(kv.types.Queue, "state", lambda queue, limit: state(gate(queue), limit=limit))
        until(lambda: policy(context()) == (3, {"queue_length": None}) and bool(gate.entered))
        assert (policy(context(requests=10))[0], len(gate.entered)) == (5, 1)
        gate.open()
    until(lambda: policy(context())[0] == 0)


def test_the_policy_keeps_the_replicas_until_the_store_exists(
    app: App, policy: QueueLengthPolicy, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def reject(name: str) -> None:
        raise UnknownStore.of(name)

    with monkeypatch.context() as patch:
        patch.setattr(autoscaling, "connect", reject)
        until(lambda: policy(context())[0] == 3 and "no store 'default'" in caplog.text)
    until(lambda: policy(context())[0] == 0)
