"""Which code answers for a collection: after a module is edited, and after a script is run again."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.cli.findings import stored_findings
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS
from raft_actors.kv.testing import ManualClock, memory_store
from raft_actors.network import ray_internals
from tests.support.kv.waiters import LONG_S


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(autouse=True)
def store(clock: ManualClock) -> Iterator[kv.Client]:
    with memory_store(clock=clock) as store, memory_store("staging"):
        yield store


def new_class(prompt: str = "old") -> type:
    @kv.durable
    class Chat:
        def __init__(self, user: str) -> None:
            self.count = 0

        def add(self) -> int:
            self.count += 1
            return self.count

        def add_later(self) -> None:
            kv.send(self.add, delay_s=10)

        def counts(self) -> Iterator[int]:
            yield self.count

        def ask(self) -> str:
            kv.entities(new_class(), "chat")  # must log nothing inside an entity
            return prompt

    return Chat


@pytest.mark.parametrize(
    ("edit", "why"),
    [
        ({"version": 2, "migrate": lambda *_: {"count": 100}}, "version 2, but was deployed with version 1"),
        ({"store": "staging"}, "the store 'staging', but was deployed with the store 'default'"),
    ],
)
def test_a_host_that_restarts_with_a_draft_loads_nothing_and_forwards_once_replaced(
    edit: dict[str, Any], why: str, store: kv.Client, clock: ManualClock
) -> None:
    cls = new_class()
    chat = kv.entities(cls, "chat", hosts=1)
    chat["ann"].add_later.remote().result(LONG_S)
    route: Any = chat._route
    old_plan = route.plan()
    [host] = route.actors.values()
    heads = store.scan(".durable/heads/")

    setattr(cls, SETTINGS, replace(getattr(cls, SETTINGS), **edit))
    host.restart()
    for answer in (chat["ann"].add.remote(), chat["new"].add.remote(), chat["ann"].counts.remote().completed()):
        with pytest.raises(kv.errors.DurableActorError, match=f"{why}.*replace=True"):
            answer.result(LONG_S)
    clock.advance(11)
    assert store.scan(".durable/heads/") == heads
    assert [message.attempts for message in kv.admin.list_messages(store)] == [0]
    route.announce(old_plan)  # makes the host report now
    [problem], _ = stored_findings("default", LONG_S)
    assert why in problem

    kv.entities(new_class(), "chat", hosts=1, replace=True).wait_until_delivered()
    assert route.submit(old_plan, "ann", "add", ((), {})).result(LONG_S) == 2
    assert stored_findings("default", LONG_S)[0] == []


def test_a_driver_is_told_once_for_each_class_that_it_has_not_deployed(caplog: pytest.LogCaptureFixture) -> None:
    def lines_of(cls: type, **options: Any) -> list[str]:
        caplog.clear()
        kv.entities(cls, "chat", **options)["ann"].ask.remote().result(LONG_S)
        return caplog.messages

    first = new_class()
    edited = new_class("new")
    assert lines_of(first) == lines_of(first) == []
    [line] = lines_of(edited)
    assert "keep their code" in line
    assert "replace=True" in line
    assert lines_of(edited) == []
    assert [len(lines_of(new_class(), idle_s=1)) for _ in range(2)] == [1, 1]
    assert lines_of(edited, replace=True) == lines_of(edited) == []
    assert kv.entities(edited, "chat")["ann"].ask.remote().result(LONG_S) == "new"
    assert lines_of(first) == [line], "its deployment has been replaced"


def test_a_task_or_replica_attaches_in_silence(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.entities(new_class(), "chat")
    monkeypatch.setattr(ray_internals, "is_worker_process", lambda: True)
    kv.entities(new_class(), "chat")
    assert caplog.messages == []
