"""Which member a fault hits, and what its row says.

`Faults` calls a real injector without Ray, and the peers' answers are scripted.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest

from raft_actors.errors import ConfigError, FaultFailed
from raft_actors.faults import injector as injector_module
from raft_actors.faults import process_faults
from raft_actors.faults.control import Faults
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import Cut, Isolate, Node
from raft_actors.faults.model.transit import Report

Call = Callable[[Any], object]


class Store(Faults):
    """Member 0 is a learner, 1 to 3 are voters, and 2 leads. A member without a row never answers."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self.runner, self.real = runner, injector_module.FaultInjector("g", None, 0, "here")
        super().__init__("g", self)
        common = {"role": "follower", "leader": 2, "term": 1, "voters": [1, 2, 3], "node_id": "n"}
        self.rows = {each: common | {"member_id": each, "pid": each, "voter": each > 0} for each in range(4)}
        self.rows[2]["role"] = "leader"
        for each in self.rows:
            self.real._fault_log.roster.add(each, ())
            self.subscribe(each, each)

    def subscribe(self, node: Node, pid: int, version: int = 10**9) -> None:
        """By default the process has applied all future orders."""
        self.real._subscribers.record(Report(node=node, process=str(node), pid=pid, node_id="n", version=version))

    def find_actor(self, name: str) -> SimpleNamespace:
        async def status() -> object:
            return self.rows.get(int(name[-1])) or await asyncio.Event().wait()

        return SimpleNamespace(status=SimpleNamespace(remote=status))

    def begin(self, method: str, *arguments: Any) -> Callable[[], Any]:
        return lambda: self.runner.run(asyncio.wait_for(getattr(self.real, method)(*arguments), 20))

    def targets(self) -> list[str]:
        return [row["target"] for row in self.faults()]


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    for of_its_process in ("switch_threads_often", "set_up_logging"):
        monkeypatch.setattr(injector_module, of_its_process, lambda: None)
    monkeypatch.setattr(process_faults.ProcessFaults, "_ask", mock.AsyncMock(return_value=True))
    with asyncio.Runner() as runner:
        made = Store(runner)
        monkeypatch.setattr(process_faults, "find_actor", made.find_actor)
        yield made


@pytest.mark.parametrize(
    ("call", "targets"),
    [
        (lambda faults: faults.isolate("leader"), ["2"]),
        (lambda faults: faults.drop(request=0.1, reply=0.1, src="leader", dst="follower"), ["2->3"]),
        (lambda faults: faults.partition(["leader", "c1"], ["follower", 1]), ["2,c1|3,1"]),
        (lambda faults: faults.set_rules(Cut(dst="leader")), ["*->2"]),
        (lambda faults: faults.kill("leader", "follower"), ["2", "3"]),
        (lambda faults: faults.pause("follower"), ["3"]),
        (lambda faults: faults.wipe("leader"), ["2"]),
    ],
)
def test_a_role_becomes_a_voters_number_without_a_wait_for_a_silent_member(
    store: Store, monkeypatch: pytest.MonkeyPatch, call: Call, targets: list[str]
) -> None:
    monkeypatch.setattr(process_faults, "ASK_S", 3600)
    monkeypatch.setattr("raft_actors.faults.control.ASK_S", 3600)
    del store.rows[1]
    call(store)
    assert store.targets() == targets


@pytest.mark.parametrize("fault", ["isolate", "pause", "kill"])
def test_a_follower_that_is_out_already_is_not_picked_again(store: Store, fault: str) -> None:
    getattr(store, fault)("follower")
    getattr(store, fault)("follower")
    assert store.targets() == ["3", "1"]


def test_the_first_follower_is_picked_although_it_answers_last(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    async def status_of(node: int) -> object:
        await asyncio.sleep(0.2 if node == 3 else 0)
        return store.rows[node]

    monkeypatch.setattr(store.real._process_faults, "status_of", status_of)
    assert store.pick("follower") == 3


def test_the_follower_is_not_a_member_that_the_call_names(store: Store) -> None:
    store.cut(3, "follower")
    assert store.targets() == ["3->1"]


def test_an_isolated_leader_is_not_picked_although_all_members_still_name_it(store: Store) -> None:
    store.isolate(2)
    with pytest.raises(FaultFailed, match=r"has no leader .* pick\('leader'\)"):
        store.kill("leader")
    with pytest.raises(FaultFailed, match="no leader within 0 s"):
        store.pick("leader", timeout_s=0)


def test_a_leader_of_an_earlier_term_is_not_picked(store: Store) -> None:
    store.rows[1] |= {"leader": 3, "term": 2}
    store.rows[3] |= {"leader": 3, "term": 2, "role": "leader"}
    assert (store.pick("leader"), store.pick("follower")) == (3, 1)


def test_a_process_that_has_just_died_does_not_hold_a_fault_back(store: Store) -> None:
    async def add() -> None:
        adding = asyncio.create_task(store.real.add("isolate", (Isolate(node=1),)))
        while not store.real._plan.rules:
            await asyncio.sleep(0.01)
        adding.cancel()

    store.subscribe("dead", 9, version=0)
    store.runner.run(asyncio.wait_for(add(), 20))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda faults: faults.isolate("0"), "as an int"),
        (lambda faults: faults.isolate(None), "names no node"),
        (lambda faults: faults.cut("Leader", 1), "spelt 'leader'"),
        (lambda faults: faults.delay((1, 2), dst="followers"), "spelt 'leader'"),
        (lambda faults: faults.partition("leader", [1, 3]), "not a list"),
        (lambda faults: faults.partition(["leader"], [1, 2]), "two sides"),
        (lambda faults: faults.kill("follower", "follower"), "one member twice"),
        (lambda faults: faults.kill(1, only="Peer"), "names no process"),
        (lambda faults: faults.damage(1, "logs"), "names no file"),
        (lambda faults: faults.resume("leader"), "another member now"),
        (lambda faults: faults.restart("follower"), "another member now"),
        (lambda faults: faults.wait_for_held(0, src="leader"), "another member now"),
        (lambda faults: faults.held(dst="0"), "as an int"),
        (lambda faults: (faults.subscribe("leader", 9), faults.isolate("leader")), "another label"),
        (lambda _: Plan().isolate("leader"), "pass the member's number"),
    ],
)
def test_a_name_that_would_miss_its_target_is_rejected(store: Store, call: Call, message: str) -> None:
    with pytest.raises((FaultFailed, ConfigError, ValueError), match=message):
        call(store)
    assert store.faults() == []


def test_a_row_has_the_faults_parameters(store: Store) -> None:
    store.slow(1, stop_ms=70, run_ms=30)
    store.set_rules(Cut(src=1))
    slow, rules = (row["params"] for row in store.faults())
    assert (slow["stop_ms"], slow["run_ms"], rules["rules"]) == (70, 30, [{"kind": "cut", "src": 1}])


def test_a_step_of_a_sweep_ends_the_previous_step_although_they_share_a_rule(store: Store) -> None:
    store.drop(request=0.1, reply=0)
    store.drop(request=0.2, reply=0)
    assert [row["t_end"] is None for row in store.faults()] == [False, True]


def test_numpy_numbers_become_parameters_that_a_run_can_hold(store: Store) -> None:
    one = np.int64(1)
    calls: list[Call] = [
        lambda faults: faults.delay((one, np.float64(2))),
        lambda faults: faults.drop(request=np.float32(0.5), told_ms=np.array([1, 2]), dst=one),
        lambda faults: faults.partition(np.array([1, 2]), [3]),
        lambda faults: faults.pause(one, for_s=60 * one),
        lambda faults: faults.kill(one, stay_down=np.True_),
    ]
    for call in calls:
        call(store)
    delay, *others = json.loads(json.dumps(store.faults()))
    assert repr(delay["params"]["rules"][0]["ms"]) == "[1, 2]"
    assert [row["target"] for row in others] == ["*->1", "1,2|3", "1", "1"]


@pytest.mark.parametrize("ms", [5, (5,), (0.5, 1.5), (1, 2, 3), "12", (1, math.inf)])
def test_a_range_that_would_stop_the_members_is_rejected(store: Store, ms: Any) -> None:
    calls: list[Call] = [
        lambda faults: faults.delay(ms),
        lambda faults: faults.drop(request=0.1, told_ms=ms),
        lambda faults: faults.reorder(0.1, late_ms=ms),
        lambda faults: faults.duplicate(0.1, late_ms=ms),
    ]
    for call in calls:
        with pytest.raises(ValueError, match=r"as in \(5, 20\)"):
            call(store)
    assert store.faults() == []
