"""Many checks of the keeper's state machine, while the nodes of members stay dead."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import machine, searching
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.state import KeeperState, Stage
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode, pin_to_address
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import MemberId
from raft_actors.protocol.entries import encode_configuration, encode_genesis
from raft_actors.storage.wal import FileStorage
from tests.simulation.rig.disks import directory_id
from tests.unit.cluster.options import options_of

MEMBERS = [MemberId(number) for number in range(3)]
VOTERS = Configuration(
    members=tuple(Member(member_id=each, directory_id=directory_id(each), voter=True) for each in MEMBERS)
)
GENESIS = encode_genesis(Genesis(cluster_id=b"C" * 16, group="g", configuration=VOTERS, settings=b""))
LAST_DIRECTORY = FoundDirectory(member_id=MEMBERS[2], directory_id=directory_id(2), empty=False, path="/data")


class Scene:
    """The first `running` members run on nodes of their own, and the others wait for dead nodes."""

    def __init__(self, running: int, **options: Any) -> None:
        self.running, self.now_s = running, 0
        self.state = KeeperState(options=options_of(3, **options))
        self.free: dict[str, tuple[FoundDirectory, ...]] = {"idle": ()}
        self.said: dict[str, Any] = {"state": "running", "genesis": GENESIS, "configuration": None, "error": None}
        self.probes_s: dict[str, list[int]] = defaultdict(list)
        self.actions: list[do.Action] = []

    def log(self, index: int, **settings: float) -> None:
        configuration = replace(VOTERS, annotations=Annotations(settings=settings).as_change().annotations)
        self.said |= {"configuration": encode_configuration(configuration), "configuration_index": index}

    def run(self, seconds: int) -> None:
        observation: seen.Observation = seen.DONE
        until_s = self.now_s + seconds
        while self.now_s < until_s:
            self.state, actions = machine.step(self.state, observation, self.now_s)
            self.actions += actions
            observation = self._answer(actions[-1]) if actions else seen.DONE
            self.now_s += self.state.stage is Stage.IDLE
            assert self.state.problem is None

    def has(self, kind: type) -> bool:
        return any(isinstance(action, kind) for action in self.actions)

    def _answer(self, action: do.Action) -> seen.Observation:
        up, down = MEMBERS[: self.running], MEMBERS[self.running :]
        nodes = [RayNode(node_id=name, address=name, labels={}) for name in (*map(str, up), *self.free)]
        match action:
            case do.ListActors():
                waiting = ActorState(state="RESTARTING", node_id="dead", pin=pin_to_address("dead"))
                stored = (each.record for each in reversed(self.actions) if isinstance(each, do.RecordSettings))
                return seen.ActorsListed(
                    nodes=nodes,
                    members=frozenset(MEMBERS),
                    peers=frozenset(up),
                    complete=frozenset(up),
                    misplaced={each: [waiting] for each in down},
                    is_start_recorded=True,
                    settings=next(stored, None) if self.state.has_archive else None,
                )
            case do.Describe():
                said: Any = {
                    each: self.said | {"directory_id": directory_id(each), "node_id": str(each)} for each in up
                }
                return seen.Described(descriptions=said)
            case do.SurveyNodes(known):
                return seen.Surveyed(searching.survey_others(nodes, known, self._probe))
            case _:
                fixed: dict[type, seen.Observation] = {
                    do.AskLeader: seen.AcknowledgedKnown({}),
                    do.ReadLastEntries: seen.LastEntriesRead([None]),
                    do.Reconcile: seen.Reconciled(frozenset()),
                    do.AskForQuorum: seen.QuorumKnown(True),
                }
                return fixed.get(type(action), seen.DONE)

    def _probe(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        for node in nodes:
            self.probes_s[node.node_id].append(self.now_s)
        return [NodeReport(node=node, found=self.free.get(node.node_id, ()), problem=None) for node in nodes]


@pytest.mark.long
@pytest.mark.parametrize("running", [0, 1, 2, 3])
def test_an_idle_node_is_left_alone_while_other_nodes_come_and_go(running: int) -> None:
    scene = Scene(running)
    if running == len(MEMBERS):  # empty nodes have taken over all addresses
        scene.said |= {"state": "uninitialised", "genesis": None}
    for number in range(7):
        scene.free = {"idle": (), f"passing {number}": ()}
        scene.run(100)
    assert [at_s for at_s in scene.probes_s["idle"] if at_s > 60] == [660]


@pytest.mark.long
@pytest.mark.parametrize("running", [0, 2])
@pytest.mark.parametrize(("node", "after_s", "within_s"), [("new", 102, 1), ("idle", 42, 5), ("idle", 102, 600)])
def test_a_directory_that_appears_is_found(running: int, node: str, after_s: int, within_s: int) -> None:
    scene = Scene(running)
    scene.run(after_s)
    assert not scene.has(do.CreateMember)
    scene.free[node] = (LAST_DIRECTORY,)
    scene.run(within_s)
    assert scene.has(do.CreateMember)
    assert scene.has(do.ReportRestart)


@pytest.mark.parametrize("survivors", [0, 1])
def test_a_changed_setting_outlives_the_keeper_and_all_logs_that_hold_it(survivors: int) -> None:
    archive = ArchiveOptions(storage_path="/archive")
    scene = Scene(3, archive=archive, open_storage=FileStorage.open, recover_after_s=60)
    restarted = scene.state
    scene.log(9, recover_after_s=math.inf, replace_after_s=300)
    scene.run(1)
    scene.log(5, recover_after_s=60)  # a survivor has missed the change
    scene.state, scene.running = restarted, survivors
    scene.run(100)
    assert scene.state.lost
    assert not scene.has(do.AskForQuorum)
    assert (scene.state.options.recover_after_s, scene.state.options.replace_after_s) == (math.inf, 300)
