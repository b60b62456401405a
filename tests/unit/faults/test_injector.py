"""`FaultInjector` adds and removes faults for several drivers at once. It runs here as a plain object, without Ray."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from ray import cloudpickle

import raft_actors.faults.injector
from raft_actors.errors import ConfigError, FaultFailed, TargetGone
from raft_actors.faults.control import Faults
from raft_actors.faults.fault_lists import read_list
from raft_actors.faults.injector import FaultInjector
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import Cut, Drop, Isolate, Node
from raft_actors.faults.model.transit import Report

pytestmark = pytest.mark.quick


@pytest.fixture
def injector(monkeypatch: pytest.MonkeyPatch) -> FaultInjector:
    for of_its_process in ("switch_threads_often", "set_up_logging"):
        monkeypatch.setattr(raft_actors.faults.injector, of_its_process, lambda: None)
    return FaultInjector("g", None, 0, "n")


def test_a_poll_that_arrives_after_the_last_counts_does_not_undo_them(injector: FaultInjector) -> None:
    def report(number: int) -> Report:
        row: dict[str, int | str] = {"src": "c", "dst": "s0", "method": "submit", "part": "request", "offered": number}
        return Report(node="c", process="a", pid=1, node_id="n", version=99, counts=(row,), number=number)

    async def play() -> None:
        await injector.leave(report(2))
        await injector.subscribe(report(1))
        assert [row["offered"] for row in await injector.counts()] == [2]

    asyncio.run(play())


def test_each_subscriber_of_a_node_draws_its_own_faults(injector: FaultInjector) -> None:
    async def seeds(each: FaultInjector, nodes: list[Node]) -> list[str]:
        reports = (Report(node=node, process=str(at), pid=1, node_id="n", version=0) for at, node in enumerate(nodes))
        return [(await each.subscribe(report)).seed for report in reports]

    first = asyncio.run(seeds(injector, ["worker", 0, "worker", 0]))
    assert len({*first}) == 4
    assert asyncio.run(seeds(FaultInjector("g", None, 0, "n"), [0, 0])) == first[1::2], "a seed is still repeatable"


def test_a_rejected_fault_does_not_disturb_a_fault_added_concurrently(
    injector: FaultInjector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The injector has to look up member 7. Another driver must not wait for that lookup."""
    asked, answer = threading.Event(), threading.Event()

    def find_actor(name: str) -> object:
        if name.endswith(":7"):
            asked.set()
            answer.wait(20.0)
            return None
        return object()

    monkeypatch.setattr(raft_actors.faults.injector, "find_actor", find_actor)

    async def play() -> None:
        rejected = asyncio.create_task(injector.add("isolate", (Isolate(node=7),)))
        await asyncio.to_thread(asked.wait, 20.0)
        fault = await injector.add("isolate", (Isolate(node=0),))
        answer.set()
        with pytest.raises(FaultFailed, match="no 7 in store"):
            await rejected
        (row,) = await injector.faults()
        assert (row["fault_id"], row["t_end"]) == (fault, None)

    asyncio.run(play())


@pytest.mark.parametrize(("src", "dst"), [(0, "s0"), ("s0", 0), (1, 1), ("c1", "c1")])
def test_the_link_between_a_member_and_its_own_server_cannot_be_cut(
    injector: FaultInjector, src: Node, dst: Node
) -> None:
    with pytest.raises(FaultFailed, match="the same member"):
        asyncio.run(injector.add("cut", (Cut(src=src, dst=dst),)))


def test_a_fault_added_twice_ends_when_the_second_is_removed(
    injector: FaultInjector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two drivers isolate the same member.

    The first removes its fault, while the second still relies on the isolation.
    """
    monkeypatch.setattr(raft_actors.faults.injector, "find_actor", lambda name: object())

    async def play() -> None:
        first = await injector.add("isolate", (Isolate(node=0),))
        second = await injector.add("isolate", (Isolate(node=0),))
        assert first is not None
        assert second is not None
        await injector.remove(first)
        assert (await injector.faults())[1]["t_end"] is None
        await injector.remove(second)
        assert None not in [row["t_end"] for row in await injector.faults()]

    asyncio.run(play())


def test_the_first_id_removes_the_rest_of_a_fault_that_was_partly_replaced(injector: FaultInjector) -> None:
    async def in_force() -> list[list[float]]:
        rows: list[Any] = await injector.faults()
        return [[rule["probability"] for rule in row["params"]["rules"]] for row in rows if row["t_end"] is None]

    async def play() -> None:
        first = await injector.add("drop", Plan().drop(request=0.3, reply=0.01))
        second = await injector.add("drop", Plan().drop(request=0.6))
        assert await in_force() == [[0.01], [0.6]]
        await injector.remove(str(second))
        assert await in_force() == [[0.01]]
        await injector.remove(str(first))
        assert await in_force() == []
        assert injector._plan.rules == ()

    asyncio.run(play())


def test_set_rules_rejects_a_zero_inside_a_wider_rule(injector: FaultInjector) -> None:
    with pytest.raises(ConfigError, match="faults combine"):
        asyncio.run(injector.set_rules((Drop(probability=0.5), Drop(probability=0, src="c1"))))


def test_a_fault_is_recorded_as_soon_as_it_begins_and_ends(
    injector: FaultInjector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The injector may die before `close()` is called."""
    written: list[Any] = []
    recorder = SimpleNamespace(now_ns=time.monotonic_ns, record=lambda _, row: written.append(row), flush=int)
    monkeypatch.setattr(raft_actors.faults.injector, "find_actor", lambda name: object())
    monkeypatch.setattr("raft_actors.faults.fault_rows.find_recorder", lambda group, enrols: recorder)
    monkeypatch.setattr("raft_actors.faults.fault_rows.WAIT_S", 20.0)

    async def play() -> None:
        fault = await injector.add("isolate", (Isolate(node=0),))
        await injector.faults()
        assert [row["t_end"] for row in written] == [None]
        monkeypatch.setattr("raft_actors.faults.fault_rows.now_ns", lambda: time.monotonic_ns() + 10**10)
        await injector.faults()
        assert len(written) == 2, "repeated, in case the run has deleted its oldest rows"
        await injector.remove(str(fault))
        assert [row["t_end"] is None for row in written] == [True, True, False]
        await injector.close()
        assert [row["t_start"] for row in written] == [written[0]["t_start"]] * 3

    asyncio.run(play())


@pytest.mark.parametrize("ending", ["heal", "close"])
def test_a_listed_fault_that_is_just_beginning_does_not_outlast_the_list(
    injector: FaultInjector, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    asked, answer = threading.Event(), threading.Event()
    monkeypatch.setattr(raft_actors.faults.injector, "find_actor", lambda name: (asked.set(), answer.wait(20.0)))

    async def play() -> None:
        await injector.play(read_list([(0, 600, "cut", 0, "misspelt"), (600, 1, "isolate", 1)]))
        await asyncio.to_thread(asked.wait, 20.0)
        stopping = asyncio.create_task(getattr(injector, ending)())
        await asyncio.sleep(0)
        answer.set()
        await asyncio.wait_for(stopping, 20.0)
        assert (injector._plan.rules, injector._listed) == ((), {})
        (row,) = await injector.faults()
        assert row["t_end"] is not None
        assert await injector.ineffective() == []

    asyncio.run(play())


def test_a_shorter_entry_does_not_overtake_a_longer_one_with_its_start(
    injector: FaultInjector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The longer entry is slow to begin, because its role has to be resolved."""

    async def pick(*_: object) -> dict[Node, int]:
        await asyncio.sleep(0.02)
        return {"leader": 0}

    monkeypatch.setattr(injector, "pick", pick)
    monkeypatch.setattr(raft_actors.faults.injector, "find_actor", lambda name: object())

    async def play() -> None:
        listed = [(0, 200, "slow_disk", 0, 50), (0, 600, "slow_disk", "leader", 10), (0, 600, "slow_disk", 0, 20)]
        await injector.play(read_list(listed))
        async with asyncio.timeout(20):
            while len(injector._fault_log.faults) < 3:
                await asyncio.sleep(0.001)
        assert [rule.row()["sync_ms"] for rule in injector._plan.rules] == [50]
        (flaw,) = await injector.flaws()
        assert "hide it for all of its 600 s" in flaw
        await injector.close()

    asyncio.run(play())


@pytest.mark.long
def test_a_list_is_judged_by_its_nodes_and_by_whether_it_began(
    injector: FaultInjector, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(raft_actors.faults.injector, "find_actor", lambda name: None)
    monkeypatch.setattr(raft_actors.faults.injector, "SUBSCRIBE_S", 0)

    async def play() -> None:
        await injector.play(read_list([(0, 1, "kill", 3), (0, 1, "kill", "leader")]), is_random=True)
        await injector.play(read_list([(0, 600, "isolate", "idle")]))
        await injector.play(read_list([(0, 1, "pause", 3)]))
        await injector.play(read_list([(0, 1, "kill", "leader")]))
        await asyncio.sleep(0)
        label, member, role = await injector.flaws()
        assert "list 1 names 'idle'" in label
        assert "list 2 names member 3" in member
        assert "list 3 has begun, so the run proves nothing: the store has no leader" in role
        assert sum(record.levelname == "WARNING" for record in caplog.records) == 2
        assert [row["kind"] for row in await injector.faults()] == ["isolate"]
        await injector.subscribe(Report(node="idle", process="a", pid=1, node_id="n", version=0))
        assert await injector.flaws() == [member, role]
        await injector.close()

    asyncio.run(play())


def test_killing_several_members_tries_all_of_them_before_it_raises() -> None:
    answers: dict[int, Exception | None] = {0: TargetGone("it ended by itself"), 1: None, 2: FaultFailed("rejected")}
    asked: list[int] = []

    def answer(node: int) -> None:
        asked.append(node)
        if (failure := answers[node]) is not None:
            raise failure

    injector = SimpleNamespace(begin=lambda method, action, node, *_: partial(answer, node))
    with pytest.raises(TargetGone):
        Faults("g", injector).kill(0, 1, 2)
    assert asked == [0, 1, 2]


def test_an_invalid_rule_raises_config_error(injector: FaultInjector) -> None:
    with pytest.raises(ConfigError, match="probability"):
        asyncio.run(injector.add("drop", (Drop(probability=2.0),)))


@pytest.mark.long
def test_looking_up_the_injector_does_not_import_its_code() -> None:
    """Every peer loads the actor's class. On a busy machine, the import stalled the peers until an election."""
    pickled = cloudpickle.dumps(raft_actors.faults.injector.RayFaultInjector.__ray_metadata__.modified_class)
    program = "import pickle, sys; pickle.load(sys.stdin.buffer); print('raft_actors' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], input=pickled, timeout=60) == b"False\n"
