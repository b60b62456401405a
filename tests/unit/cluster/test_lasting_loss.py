"""Many checks of the keeper, while the nodes of members stay dead."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.keeper.state import ActorList
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode, pin_to_address
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import MemberId
from raft_actors.protocol.entries import decode_genesis, encode_configuration, encode_genesis
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id
from tests.unit.cluster.stepped import KeeperOnFakes

MEMBERS = [MemberId(number) for number in range(3)]
VOTERS = Configuration(
    members=tuple(Member(member_id=each, directory_id=directory_id(each), voter=True) for each in MEMBERS)
)
GENESIS = encode_genesis(Genesis(cluster_id=b"C" * 16, group="g", configuration=VOTERS, settings=b""))
LAST_DIRECTORY = FoundDirectory(member_id=MEMBERS[2], directory_id=directory_id(2), empty=False, path="/data")


class Scene:
    """The first `running` members run on nodes of their own, and the others wait for dead nodes."""

    def __init__(self, running: int, **options: Any) -> None:
        self.running, self.options = running, options_of(3, **options)
        self.keeper = KeeperOnFakes(self.options)
        self.keeper.ports.records.write_start(decode_genesis(GENESIS))
        self.free: dict[str, tuple[FoundDirectory, ...]] = {"idle": ()}
        self.said: dict[str, Any] = {"state": "running", "genesis": GENESIS, "configuration": None, "error": None}
        self.said["server_index"] = 0

    def log(self, index: int, **settings: float) -> None:
        configuration = replace(VOTERS, annotations=Annotations(settings=settings).as_change().annotations)
        self.said |= {"configuration": encode_configuration(configuration), "configuration_index": index}

    def run(self, seconds: int) -> None:
        """Runs one check in each second."""
        keeper, up, down = self.keeper, frozenset(MEMBERS[: self.running]), MEMBERS[self.running :]
        nodes = [RayNode(node_id=name, address=name, labels={}) for name in (*map(str, up), *self.free)]
        waiting = {each: [ActorState(state="RESTARTING", node_id="dead", pin=pin_to_address("dead"))] for each in down}
        keeper.actors.listed = ActorList(
            nodes=nodes, members=frozenset(MEMBERS), peers=up, complete=up, misplaced=waiting
        )
        keeper.actors.says = {
            each: self.said | {"directory_id": directory_id(each), "node_id": str(each)} for each in up
        }
        keeper.nodes.reports = [
            NodeReport(node=each, found=self.free.get(each.node_id, ()), problem=None) for each in nodes
        ]
        for _ in range(seconds):
            keeper.check()
            keeper.ports.clock.seconds += 1


@pytest.mark.long
@pytest.mark.parametrize("running", [0, 1, 2, 3])
def test_an_idle_node_is_left_alone_while_other_nodes_come_and_go(running: int) -> None:
    scene = Scene(running)
    if running == len(MEMBERS):  # empty nodes have taken over all addresses
        scene.said |= {"state": "uninitialised", "genesis": None}
    for number in range(7):
        scene.free = {"idle": (), f"passing {number}": ()}
        scene.run(100)
    assert [at_s for at_s in scene.keeper.nodes.probes_s["idle"] if at_s > 60] == [660]


@pytest.mark.long
@pytest.mark.parametrize("running", [0, 2])
@pytest.mark.parametrize(("node", "after_s", "within_s"), [("new", 102, 1), ("idle", 42, 5), ("idle", 102, 600)])
def test_a_directory_that_appears_is_found(running: int, node: str, after_s: int, within_s: int) -> None:
    scene = Scene(running)
    scene.run(after_s)
    assert not scene.keeper.actors.made
    scene.free[node] = (LAST_DIRECTORY,)
    scene.run(within_s)
    assert scene.keeper.actors.made
    assert scene.keeper.context.repair_counts["restart"]


@pytest.mark.parametrize("survivors", [0, 1])
def test_a_changed_setting_outlives_the_keeper_and_all_logs_that_hold_it(survivors: int) -> None:
    archive = ArchiveOptions(storage_path="/archive")
    scene = Scene(3, archive=archive, open_storage=FileStorage.open, recover_after_s=60)
    scene.log(9, recover_after_s=math.inf, replace_after_s=300)
    scene.run(1)
    scene.log(5, recover_after_s=60)  # a survivor has missed the change
    scene.keeper, scene.running = KeeperOnFakes(scene.options, scene.keeper.ports), survivors
    scene.run(100)
    state = scene.keeper.state
    assert state.lost_majority
    assert not scene.keeper.actors.quorum_questions
    assert (state.options.recover_after_s, state.options.replace_after_s) == (math.inf, 300)
