"""What the fault log records about a kill, pause or disk fault when the node's agent rejects it, times out or dies.

The agent is the actor that carries out faults on a node. Here it is a fake with scripted answers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import ActorDiedError, OutOfMemoryError, RayTaskError

import raft_actors.faults.process_faults
from raft_actors.errors import FaultFailed, FaultUnanswered, TargetGone
from raft_actors.faults.control import ActorLink, Faults
from raft_actors.faults.fault_log import FaultLog
from raft_actors.faults.process_faults import ProcessFaults

pytestmark = pytest.mark.quick

REJECTED = FaultFailed("that is no process of Ray")


class FakeAgent:
    """Returns the scripted answer for each action, or raises it if it is an exception."""

    def __init__(self, **answers: Any) -> None:
        self.answers = answers

    def __getattr__(self, action: str) -> SimpleNamespace:
        return SimpleNamespace(remote=partial(self._answer, action))

    async def _answer(self, action: str, *_: Any) -> Any:
        answer = self.answers.get(action, True)
        if isinstance(answer, FaultFailed):
            raise RayTaskError(action, "", answer)
        if isinstance(answer, BaseException):
            raise answer
        return answer


class World:
    """One member on one node, with the given agent."""

    def __init__(self, agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> None:
        async def status() -> dict[str, Any]:
            return {"pid": 7, "node_id": "n1"}

        actor = SimpleNamespace(status=SimpleNamespace(remote=status))
        monkeypatch.setattr(raft_actors.faults.process_faults, "find_actor", lambda name: actor)
        monkeypatch.setattr(ProcessFaults, "_agent", lambda faults, node_id: faults._agents.setdefault(node_id, agent))
        self.fault_log = FaultLog()
        self.faults = ProcessFaults(
            "g", None, self.fault_log, Random(1), spared_node_id="n0", gone=lambda node_id, pid: None
        )


@pytest.fixture(name="world")
def fixture_world(monkeypatch: pytest.MonkeyPatch) -> Callable[[FakeAgent], World]:
    return partial(World, monkeypatch=monkeypatch)


@pytest.mark.parametrize("death", [ActorDiedError(), OutOfMemoryError("killed")], ids=["died", "out of memory"])
def test_connecting_again_replaces_an_agent_that_has_ended(
    world: Callable[[FakeAgent], World], death: Exception
) -> None:
    faults = world(successor := FakeAgent()).faults
    faults._agents["n1"] = FakeAgent(ping=death)
    asyncio.run(faults.start_agents(["n1"]))
    assert faults._agents["n1"] is successor


@pytest.mark.parametrize(
    ("answer", "took_effect", "raised"),
    [
        (True, True, None),
        (False, False, FaultFailed),
        (REJECTED, False, FaultFailed),
        (TargetGone("it ended by itself"), None, TargetGone),
        (ActorDiedError(), None, FaultUnanswered),
        (TimeoutError(), None, FaultUnanswered),
    ],
    ids=["done", "nothing came of it", "rejected", "nobody there", "the hand died", "it does not answer"],
)
@pytest.mark.parametrize("action", ["kill", "pause", "fail_disk"])
def test_a_fault_is_logged_as_ineffective_only_on_a_definite_answer(
    world: Callable[[FakeAgent], World],
    action: str,
    answer: object,
    took_effect: bool | None,
    raised: type[FaultFailed] | None,
) -> None:
    """Otherwise a run could be declared invalid because of a fault that did happen."""
    w = world(FakeAgent(kill=answer, stop=answer, fail_disk=answer, end=0, is_gone=isinstance(answer, TargetGone)))
    arguments: tuple[Any, ...] = (None, False) if action == "kill" else (action, 60.0, None)

    async def play() -> None:
        await w.faults.do("kill" if action == "kill" else "last", 0, *arguments)

    if raised is None:
        asyncio.run(play())
    else:
        with pytest.raises(FaultFailed) as failure:
            asyncio.run(play())
        assert type(failure.value) is raised
    if action == "fail_disk" and took_effect:
        took_effect = None  # the process has not written to its disk yet
    assert [fault.took_effect for fault in w.fault_log.faults] == [took_effect]


@pytest.mark.parametrize(("is_gone", "took_effect"), [(True, True), (False, None)], ids=["it wrote", "it lives on"])
@pytest.mark.parametrize("by_name", [True, False], ids=["mended", "all ended"])
def test_a_disk_fault_took_effect_if_the_process_died(
    world: Callable[[FakeAgent], World], is_gone: bool, took_effect: bool | None, by_name: bool
) -> None:
    w = world(FakeAgent(is_gone=is_gone, end=0))

    async def play() -> None:
        await w.faults.do("last", 0, "fail_disk", 60.0, None)
        assert [fault.took_effect for fault in w.fault_log.faults] == [None]
        await (w.faults.do("end_fault", 0, "fail_disk") if by_name else w.faults.end_all())

    asyncio.run(play())
    assert [(fault.took_effect, fault.ended_ns is not None) for fault in w.fault_log.faults] == [(took_effect, True)]


@pytest.mark.parametrize("fault", [("wipe", "s0"), ("damage", "s0", "log")])
def test_a_disk_fault_addressed_to_a_server_also_ends_the_peers_pause(
    world: Callable[[FakeAgent], World], fault: tuple[str, ...]
) -> None:
    w = world(FakeAgent(end=0))

    async def play() -> None:
        await w.faults.do("last", 0, "pause", 60.0, None)
        await w.faults.do(*fault)

    asyncio.run(play())
    assert not w.faults.is_paused(0, 7)


def test_a_rejected_node_kill_raises_at_once(
    world: Callable[[FakeAgent], World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ray is asked whether the node is gone only if the agent did not answer."""

    async def look(node_id: str) -> bool:
        raise AssertionError("nobody asked for that")

    monkeypatch.setattr(raft_actors.faults.process_faults, "_is_lost", look)
    with pytest.raises(FaultFailed, match="no process of Ray"):
        asyncio.run(world(FakeAgent(kill_raylet=REJECTED)).faults.do("kill_node", 0))


def test_a_restart_ends_the_fault_only_when_the_agent_confirms_or_dies(world: Callable[[FakeAgent], World]) -> None:
    agent = FakeAgent(unlock=TimeoutError())
    w = world(agent)

    async def play() -> None:
        await w.faults.do("kill", 0, None, True)
        (fault,) = w.fault_log.faults
        with pytest.raises(FaultUnanswered, match="member 0 may run again"):
            await w.faults.do("restart", 0)
        assert fault.ended_ns is None, "the member may still be down"
        agent.answers["unlock"] = ActorDiedError()  # the directory lock dies with the agent
        await w.faults.do("restart", 0)
        assert fault.ended_ns is not None

    asyncio.run(play())


@pytest.mark.parametrize("kind", ["pause", "slow"])
def test_a_pause_is_logged_from_the_moment_the_process_stopped(world: Callable[[FakeAgent], World], kind: str) -> None:
    """The agent has to start a process first that ends the pause if the agent dies."""
    for ago_ns in (100 * 10**9, 500 * 10**9):
        w = world(FakeAgent(stop=ago_ns, slow=ago_ns))
        asked_ns = time.monotonic_ns()
        asyncio.run(w.faults.last(0, kind, 60.0, None))
        (fault,) = w.fault_log.faults
        assert 0 <= fault.began_ns + ago_ns - asked_ns < 100 * 10**9


@pytest.mark.parametrize(
    ("begin", "end"),
    [
        *((kind, None) for kind in ("damage", "kill_node", "remove_actor", "wipe")),
        *(("slow", "end_slow"), ("fail_disk", "repair_disk"), ("fill_object_store", "free_object_store")),
    ],
)
def test_each_public_call_begins_or_ends_its_own_fault(
    world: Callable[[FakeAgent], World], monkeypatch: pytest.MonkeyPatch, begin: str, end: str | None
) -> None:
    w, inject = world(FakeAgent(end=0)), Faults("g", ActorLink("g", None))
    monkeypatch.setattr(inject, "_ask", lambda _, *arguments: asyncio.run(w.faults.do(*arguments)))
    monkeypatch.setattr("raft_actors.faults.process_faults._store_bytes", lambda node_id: 1000)
    monkeypatch.setattr("ray.kill", lambda actor, no_restart: None)
    getattr(inject, begin)(0)
    (fault,) = w.fault_log.faults
    assert (fault.kind, fault.target, fault.ended_ns is None) == (begin, "0", end is not None)
    if end is not None:
        assert [getattr(inject, end)(0) for _ in range(2)] == [True, False]
        assert fault.ended_ns is not None
