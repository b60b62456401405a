"""When hosts relocate, and what wins against a relocation. The hosts run in memory, and the nodes are made up.

`make campaign NAME=host-churn` drains real nodes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, HostId
from raft_actors.addons.durable_actors.entities import placement
from raft_actors.addons.durable_actors.entities.host import relocator
from raft_actors.addons.durable_actors.entities.host.relocator import GRACE_S, MARGIN_S, Relocator
from raft_actors.addons.durable_actors.entities.routes import HostSpec
from raft_actors.addons.durable_actors.process import advice
from raft_actors.cluster.nodes import RayNode
from tests.support.kv.waiters import LONG_S


@kv.durable
class Old:
    def __init__(self, user: str) -> None:
        self.count = 0

    def add(self) -> tuple[str, int]:
        self.count += 1
        return type(self).__name__, self.count


class New(Old):
    pass


class Site:
    """A collection whose hosts all run on the node "a", and a clock for the relocator."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.counters = kv.entities(Old, "counters")
        self.route: Any = self.counters._route
        self.preferred, self.now_s = ["a"], 0.0
        self.restarting: list[object] = []
        self.first, self.relocator = self.plan(), self.new_relocator()
        monkeypatch.setattr(relocator, "node_of", lambda actor: "a")
        monkeypatch.setattr(relocator, "preferred_nodes", lambda *_: self.preferred)
        monkeypatch.setattr(relocator, "waits_for_process", lambda actor: actor in self.restarting)
        monkeypatch.setattr(relocator, "time", SimpleNamespace(monotonic=lambda: self.now_s))

    def new_relocator(self) -> Relocator:
        return Relocator(self.route, self.plan(), HostSpec(Old, {}, 120), lambda: True)

    def plan(self) -> CollectionPlan:
        plan: CollectionPlan = self.route.read_plan()[0]
        return plan

    def add(self) -> Any:
        return self.counters["ann"].add.remote().result(LONG_S)

    def drain(self) -> None:
        self.relocator.survey({"a": 30.0})

    def deploy(self) -> None:
        kv.entities(New, "counters", replace=True)

    def survey_after(self, seconds: float) -> None:
        self.now_s += seconds
        self.relocator.survey({})

    def before_next(self, step: str, action: Callable[[], object]) -> None:
        """Runs the action just before the route next takes this step."""

        def once(*arguments: Any) -> Any:
            delattr(self.route, step)
            action()
            return getattr(self.route, step)(*arguments)

        setattr(self.route, step, once)

    def has_only_planned_hosts(self) -> bool:
        return {host.generation for host in self.route.actors} <= dict(self.plan().generations).keys()


@pytest.fixture
def site(kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(advice, "WARNED", {})
    return Site(monkeypatch)


def test_only_the_drain_of_their_own_node_relocates_the_hosts(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.add()
    site.relocator.survey({"b": 30.0})
    assert site.plan() == site.first
    site.drain()
    assert (site.plan().earlier, site.add()) == (((site.first.generation, 2),), ("Old", 2))
    kv.entities(Old, "counters")
    assert "other code or settings" not in caplog.text


def test_hosts_return_to_the_members_nodes_unless_those_are_back_in_time(site: Site) -> None:
    for site.preferred in (["b"], ["a", "b"], ["b"], [], ["b"]):
        site.survey_after(GRACE_S)
        assert site.plan() == site.first
    site.survey_after(GRACE_S)
    assert site.plan() != site.first


@pytest.mark.parametrize("step", ["start_hosts", "write_plan"])
@pytest.mark.parametrize("is_relocation_faster", [False, True])
def test_a_deployment_wins_against_a_relocation(site: Site, step: str, is_relocation_faster: bool) -> None:
    slower, faster = (site.deploy, site.drain) if is_relocation_faster else (site.drain, site.deploy)
    site.before_next(step, faster)
    slower()
    site.drain()  # a replaced host may not know yet that it is replaced
    assert (site.add(), site.has_only_planned_hosts()) == (("New", 1), True)


def test_a_deployment_still_gives_way_to_a_faster_deployment(site: Site) -> None:
    site.before_next("write_plan", site.deploy)
    kv.entities(Old, "counters", replace=True)
    assert (site.add(), site.has_only_planned_hosts()) == (("New", 1), True)


@pytest.mark.parametrize("step", ["read_plan", "start_hosts", "write_plan"])
def test_a_relocation_does_not_revive_stopped_hosts(site: Site, step: str) -> None:
    site.before_next(step, site.counters.stop)
    site.drain()
    assert (site.plan().hosts, site.route.actors) == (0, {})


@pytest.mark.parametrize("step", ["start_hosts", "write_plan", "announce"])
def test_an_entity_that_is_deleted_during_a_relocation_starts_empty(site: Site, step: str) -> None:
    site.add()
    site.before_next(step, lambda: site.counters.delete("ann"))
    site.drain()
    assert (site.plan().generation != site.first.generation, list(site.counters)) == (True, [])
    assert site.add() == ("Old", 1)


@pytest.mark.parametrize("is_written", [False, True])
def test_calls_continue_after_an_outage_hides_whether_a_relocation_has_written_its_plan(
    site: Site, is_written: bool
) -> None:
    def time_out(plan: CollectionPlan, version: int) -> None:
        del site.route.write_plan
        if is_written:
            site.route.write_plan(plan, version)
        raise kv.Timeout("the store gave no answer", outcome="unknown")

    site.add()
    site.route.write_plan = time_out
    with pytest.raises(kv.Timeout):  # which `Relocator.run` survives
        site.drain()
    assert site.add() == ("Old", 2)
    site.drain()
    assert (site.plan().generation != site.first.generation, site.add()) == (True, ("Old", 3))


@pytest.mark.parametrize(("notice_s", "limit_s"), [(30, 30 - MARGIN_S), (math.inf, 120), (-1, 120)])
def test_a_relocation_gives_up_before_its_node_stops_and_says_why(
    site: Site, notice_s: float, limit_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    def time_out(plan: object, spec: object, version: int, until_s: float) -> None:
        raise kv.errors.DurableActorError(f"no GPU until {until_s:g} s", outcome="not_done")

    site.route.start_hosts = time_out
    site.relocator.survey({"a": notice_s})
    assert f"could not relocate to other nodes, and try again: no GPU until {limit_s:g} s" in caplog.text
    assert (site.plan(), site.add()) == (site.first, ("Old", 1))


def test_a_replaced_host_that_cannot_restart_is_ended(site: Site) -> None:
    site.drain()
    site.relocator, lost = site.new_relocator(), HostId(site.first.generation, 1)
    site.restarting += [actor for host, actor in site.route.actors.items() if host.index == 1]
    site.survey_after(0)
    assert len(site.route.actors) == 4
    site.survey_after(GRACE_S)
    assert (len(site.route.actors), lost in site.route.actors) == (3, False)


def node(name: str, **facts: bool) -> RayNode:
    return RayNode(node_id=name, address=name, labels={}, **facts)  # type: ignore[arg-type]


BARE_HEAD = node("head", is_head=True, has_cpu=False)


@pytest.mark.parametrize(
    ("of_members", "options", "expected"),
    [
        ([BARE_HEAD, node("a"), node("b")], {}, "a a b b"),
        ([BARE_HEAD, node("a"), node("b")], {"num_cpus": 0, "runtime_env": {"pip": ["six"]}}, "a a b b"),
        ([node("head", is_head=True), node("a")], {}, "a a head head"),
        ([BARE_HEAD, node("a"), node("b", draining=True)], {}, "a a a a"),
        ([BARE_HEAD, node("b", draining=True)], {}, "head head head head"),
        ([node("b", draining=True)], {}, "SPREAD SPREAD SPREAD SPREAD"),
        ([node("a")], {"memory": 100}, "SPREAD SPREAD SPREAD SPREAD"),
        ([node("a")], {"label_selector": {"rack": "b"}}, "SPREAD SPREAD SPREAD SPREAD"),
    ],
)
def test_hosts_take_turns_on_the_members_nodes_unless_they_ask_for_something(
    of_members: list[RayNode], options: dict[str, Any], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(placement, "live_nodes", lambda: [node("gpu", has_gpu=True), *of_members])
    monkeypatch.setattr(placement, "members_with", lambda *_: range(len(of_members)))
    monkeypatch.setattr(placement, "find_actor", lambda name: of_members[int(name.split(":")[-1])])
    monkeypatch.setattr(placement, "node_of", lambda found: found.node_id)
    monkeypatch.setattr(placement, "NodeAffinitySchedulingStrategy", lambda node_id, soft: soft and node_id)
    placed = placement.placed_options("store", "chat", options, 4)
    assert " ".join(sorted(each["scheduling_strategy"] for each in placed)) == expected
