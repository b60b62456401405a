"""`faults.connect` while the fault injector and the members are still starting. The clock and injector are fakes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import FaultFailed
from raft_actors.common.clock import TimeLimit
from raft_actors.faults import control
from raft_actors.network import actors

pytestmark = pytest.mark.quick


class FakeInjector:
    """An injector with a clock. It starts after `starts_s`, and the members subscribe `follows_s` later."""

    def __init__(self, starts_s: float, follows_s: float) -> None:
        self.now_s = 0.0
        self.up_s = starts_s
        self.followed_s = starts_s + follows_s
        self.subscribers = SimpleNamespace(remote=lambda: self.answer)
        self.start_agents = SimpleNamespace(remote=lambda members: lambda: None)

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def answer(self) -> list[int]:
        self.now_s = max(self.now_s, self.up_s)
        return [0, 1, 2] if self.now_s >= self.followed_s else []


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Any:
    def connected(world: FakeInjector, injector: Any) -> control.Faults:
        context = SimpleNamespace(get_node_id=lambda: "here")
        fake_ray = SimpleNamespace(get_runtime_context=lambda: context)
        monkeypatch.setattr(control, "get", lambda ref, timeout_s: ref())
        monkeypatch.setattr(actors, "find_actor", lambda _: None)
        monkeypatch.setattr(control, "find_actor", lambda _: None)
        monkeypatch.setattr(control, "supply_nodes", lambda: None)
        monkeypatch.setattr(control, "ray", fake_ray)
        monkeypatch.setattr(control, "time", world)
        monkeypatch.setattr(control, "TimeLimit", lambda timeout_s: TimeLimit(timeout_s, world.monotonic))
        monkeypatch.setattr(control, "pin_here", dict)
        monkeypatch.setattr(control, "group_options", lambda *_: {"faults": True, "storage": "FileStorage.open"})
        monkeypatch.setattr(control, "_running", lambda _: {0, 1, 2})
        monkeypatch.setattr(control, "RayFaultInjector", SimpleNamespace(options=lambda **_: injector))
        return control.connect("g", timeout_s=10.0)

    return connected


def test_the_injectors_startup_time_does_not_count_against_the_timeout(connect: Any) -> None:
    world = FakeInjector(starts_s=14.0, follows_s=0.3)
    assert connect(world, SimpleNamespace(remote=lambda *_: world)).subscribers() == [0, 1, 2]


def test_members_that_do_not_subscribe_are_named_at_the_timeout(connect: Any) -> None:
    world = FakeInjector(starts_s=1.0, follows_s=60.0)
    with pytest.raises(FaultFailed, match=r"\[0, 1, 2\] of store .* did not connect to the fault injector"):
        connect(world, SimpleNamespace(remote=lambda *_: world))
    assert world.now_s < 12.0


@pytest.mark.long
def test_the_error_for_an_injector_that_just_ended_says_to_connect_again(
    connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def taken(*_: Any) -> None:
        raise ValueError("the name is taken")

    monkeypatch.setattr(actors, "find_actor", lambda _: None)
    with pytest.raises(FaultFailed, match="connect again"):
        connect(FakeInjector(0.0, 0.0), SimpleNamespace(remote=taken))


def test_wait_for_held_rejects_a_misspelt_keyword(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = control.Faults("g", control.ActorLink("g", None))
    monkeypatch.setattr(faults, "_ask", lambda _: [])
    with pytest.raises(TypeError, match="dest"):
        faults.wait_for_held(0, dest=1)  # type: ignore[call-arg]
