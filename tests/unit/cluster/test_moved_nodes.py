"""When a node returns under another address, the keeper recreates its member there. Ray is faked.

The same on real nodes is in tests/integration/cluster/test_moved_nodes.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Self

import pytest

from raft_actors.cluster.caller import backup
from raft_actors.cluster.keeper import surveying
from raft_actors.cluster.keeper.ports import ray_ports
from raft_actors.cluster.keeper.records import KeeperRecords
from raft_actors.cluster.members import actors
from raft_actors.cluster.members.descriptions import ALIVE, Descriptions
from raft_actors.cluster.members.placement import takes
from raft_actors.cluster.nodes import GROUP_RESOURCE, ActorState, FoundDirectory, NodeReport, RayNode, pin_to_address
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.types import EntryId, LogIndex, MemberId, Term
from raft_actors.errors import RecoveryRejected
from raft_actors.network.names import member_of, recorder_name
from raft_actors.peer.membership import Membership, MemberView
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id
from tests.unit.cluster.stepped import MemoryStore, SteppedKeeper

MEMBERS = (MemberId(0), MemberId(1), MemberId(2))
CONFIGURATION = Configuration(
    members=tuple(Member(member_id=member, directory_id=directory_id(member), voter=True) for member in MEMBERS)
)
EMPTY_ON_C = {
    "directory_id": directory_id(2, 1),
    "node_id": "id of c",
    "state": "uninitialised",
    "genesis": None,
    "error": None,
}


class Handle(str):
    """Of the actor of this name."""

    kill = SimpleNamespace(remote=lambda: None)


class FakeRay:
    """Live nodes by their addresses, each with the disks of some members; and actors by name, pinned as they were.

    The nodes "c/1" and "c/2" share the address "c". Of the nodes that match a pin, the first one gets the actor.
    """

    def __init__(self) -> None:
        self.disks: dict[str, list[MemberId]] = {}
        self.actors: dict[str, ActorState] = {}
        self.killed: list[str] = []
        self.silent: list[str] = []
        """Nodes that do not answer a survey."""
        self.last_index = 0
        """Of the log in every directory."""

    @property
    def nodes(self) -> list[RayNode]:
        return [RayNode(node_id=f"id of {name}", address=name.split("/")[0], labels={}) for name in sorted(self.disks)]

    def survey(self, *_: object) -> list[NodeReport]:
        def found(address: str) -> tuple[FoundDirectory, ...]:
            return tuple(
                FoundDirectory(
                    member_id=member,
                    directory_id=directory_id(member),
                    path="/data",
                    empty=False,
                    inode=f"on {address}",
                )
                for member in self.disks[address]
            )

        return [
            NodeReport(node=node, found=(), problem=f"node {node.address} did not answer", answered=False)
            if node.address in self.silent
            else NodeReport(node=node, found=found(node.node_id.removeprefix("id of ")), problem=None)
            for node in self.nodes
        ]

    # -- as an actor class --------------------------------------------------------------------------------------------

    def options(self, *, name: str, **options: Any) -> Self:
        pin = {key: options[key] for key in ("resources", "label_selector") if key in options}
        if "resources" in pin:
            pin["resources"] = {each: part for each, part in pin["resources"].items() if GROUP_RESOURCE not in each}
        self.next = name, pin
        return self

    def remote(self, *_: object, **__: object) -> str:
        name, pin = self.next
        assert name not in self.actors, "Ray gives a name once"
        self.actors[name] = ActorState(state="PENDING_CREATION", node_id=None, pin=pin)
        return name

    def kill(self, name: str, *, no_restart: bool) -> None:
        assert no_restart
        self.killed.append(name)
        del self.actors[name]

    def place(self) -> None:
        """Start whatever can be started, and begin to start again what ran on a node that is gone."""
        for name, actor in self.actors.items():
            if matching := [node for node in self.nodes if takes(node, actor.pin)]:
                self.actors[name] = replace(actor, state=ALIVE, node_id=matching[0].node_id)
            else:
                self.actors[name] = replace(actor, state="RESTARTING" if actor.node_id else "PENDING_CREATION")


class KeeperOnFakeRay(SteppedKeeper):
    """Runs a check when the test asks for one; members answer what it says, and else nothing."""

    def __init__(self, played: FakeRay) -> None:
        options = options_of(len(MEMBERS))
        super().__init__(options, replace(ray_ports(options), records=KeeperRecords(options, MemoryStore())))
        self._played = played
        self.ports.actors._application = played
        nodes = self.ports.nodes
        nodes.live, nodes.survey, nodes.own_id = lambda: played.nodes, played.survey, lambda: "id of the head"
        nodes.read_settings = lambda held: []
        nodes.read_contents = lambda held: (
            [SimpleNamespace(last=EntryId(Term(1), LogIndex(played.last_index)))] * len(held)
        )

    def run_check(
        self, configuration: Configuration | None = CONFIGURATION, said: Descriptions | None = None
    ) -> dict[int, str]:
        """Runs a check, lets Ray start the actors, and returns the address of each peer."""
        self.ports.actors.describe = lambda: said or {}
        self.state.configuration = configuration
        self.check()
        self._played.place()
        return {
            int(member): str(actor.node_id).removeprefix("id of ")
            for name, actor in self._played.actors.items()
            if (member := member_of(name, "g", "peer")) is not None and actor.state == ALIVE
        }

    def waits_for(self) -> Mapping[int, str]:
        found: Mapping[int, str] = self.progress()["waiting_for"]
        return found


@pytest.fixture
def played(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    """Three members run, on nodes a, b and c."""
    ray = FakeRay()
    monkeypatch.setattr(actors, "find_actor", lambda name: Handle(name) if name in ray.actors else None)
    monkeypatch.setattr(actors, "state_of", ray.actors.get)
    monkeypatch.setattr(actors, "RAFT_PEER", ray)
    monkeypatch.setattr(actors.ray, "kill", ray.kill)
    monkeypatch.setattr(actors.ray, "get", lambda *_, **__: None)
    monkeypatch.setattr(
        actors, "members_with_actors", lambda _: [each for each in MEMBERS if f"raft:g:peer:{each}" in ray.actors]
    )
    monkeypatch.setattr(actors, "live_nodes", lambda: ray.nodes)
    ray.disks = {address: [member] for address, member in zip("abc", MEMBERS, strict=True)}
    assert KeeperOnFakeRay(ray).run_check() == {0: "a", 1: "b", 2: "c"}
    return ray


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_a_member_follows_its_directory_to_another_address(
    played: FakeRay, configuration: Configuration | None
) -> None:
    """Whether this keeper has ever seen the group, or was started only now."""
    played.disks["d"] = played.disks.pop("c")
    played.place()
    assert KeeperOnFakeRay(played).run_check(configuration) == {0: "a", 1: "b", 2: "d"}
    assert sorted(played.killed) == ["raft:g:peer:2", "raft:g:server:2"]


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_all_members_follow_their_directories_to_new_addresses(
    played: FakeRay, configuration: Configuration | None
) -> None:
    played.disks = {address: [member] for address, member in zip("xyz", MEMBERS, strict=True)}
    played.place()
    assert KeeperOnFakeRay(played).run_check(configuration) == {0: "x", 1: "y", 2: "z"}


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_no_empty_member_is_created_while_the_directories_are_away(
    played: FakeRay, configuration: Configuration | None
) -> None:
    """Three empty ones would be a new group, in the place of one whose disks are only away."""
    played.disks = {"x": []}
    played.place()
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check(configuration) == {}
    assert played.killed == []
    assert all("is on no live node" in keeper.waits_for()[member] for member in MEMBERS)
    played.disks |= {"c": [MEMBERS[2]]}  # as it was: Ray starts it by itself
    assert keeper.run_check(configuration) == {2: "c"}


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_of_the_nodes_with_one_address_a_member_runs_on_the_one_with_its_directory(
    played: FakeRay, configuration: Configuration | None
) -> None:
    played.actors.clear()
    played.disks = {f"x/{member}": [member] for member in MEMBERS}
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check(configuration) == {0: "x/0", 1: "x/1", 2: "x/2"}
    disk = played.disks.pop("x/2")
    played.place()
    assert keeper.run_check(configuration) == {0: "x/0", 1: "x/1"}
    assert "is on no live node" in keeper.waits_for()[2]
    played.disks["x/restarted"] = disk
    played.place()
    assert keeper.run_check(configuration) == {0: "x/0", 1: "x/1", 2: "x/restarted"}
    assert played.killed == []


def test_a_member_that_ray_has_restarted_on_another_disk_of_its_address_returns(played: FakeRay) -> None:
    played.disks["c/2"], played.disks["c"] = played.disks["c"], []
    assert KeeperOnFakeRay(played).run_check(said={MEMBERS[2]: EMPTY_ON_C}) == {0: "a", 1: "b", 2: "c/2"}


def test_the_keeper_stops_waiting_for_a_removed_member(played: FakeRay) -> None:
    """Its node is gone permanently; else `raft-kv status` would show it for ever."""
    del played.disks["c"]
    played.place()
    keeper = KeeperOnFakeRay(played)
    keeper.run_check()
    assert "is on no live node" in keeper.waits_for()[2]
    keeper.run_check(Configuration(members=CONFIGURATION.members[:2]))
    assert sorted(keeper.waits_for()) == [0, 1]


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_a_member_with_two_copies_of_its_directory_is_not_started(
    played: FakeRay, configuration: Configuration | None
) -> None:
    played.disks |= {"d": played.disks.pop("c"), "e": [MEMBERS[2]]}
    played.place()
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check(configuration) == {0: "a", 1: "b"}
    assert "(d:/data and e:/data)" in keeper.waits_for()[2]
    del played.disks["e"]
    assert keeper.run_check(configuration) == {0: "a", 1: "b", 2: "d"}


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_a_directory_is_not_opened_while_a_silent_node_may_have_a_newer_copy(
    played: FakeRay, configuration: Configuration | None
) -> None:
    """Of a moved disk and its older image, the image was found first: it would vote again where the disk has voted."""
    played.disks |= {"d": played.disks.pop("c"), "e": [MEMBERS[2]]}
    played.silent = ["d"]
    played.place()
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check(configuration) == {0: "a", 1: "b"}
    assert "node d did not answer" in keeper.waits_for()[2]
    played.silent = []
    keeper.context.surveyor.expire()  # some seconds later
    assert keeper.run_check(configuration) == {0: "a", 1: "b"}
    assert "(d:/data and e:/data)" in keeper.waits_for()[2]


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_the_wait_for_a_silent_node_ends(
    played: FakeRay, configuration: Configuration | None, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    played.disks |= {"d": played.disks.pop("c"), "x": []}
    played.silent = ["x"]
    played.place()
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check(configuration) == {0: "a", 1: "b"}
    assert not caplog.text
    keeper.context.surveyor.expire()  # half a minute later
    monkeypatch.setattr(surveying, "SILENT_NODES_S_MAX", 0.0)
    assert keeper.run_check(configuration) == {0: "a", 1: "b", 2: "d"}
    assert "member=2 starts on the data directory that was found" in caplog.text
    assert "(node x did not answer)" in caplog.text


def test_the_wait_for_a_silent_node_also_ends_for_a_stray_member(
    played: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It runs meanwhile, and its own directory may lie on the silent node, too."""
    played.disks = {"c": [], "a": [MEMBERS[0]], "b": [MEMBERS[1]], "d": [MEMBERS[2]], "x": []}
    played.silent = ["x"]
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check(said={MEMBERS[2]: EMPTY_ON_C})[2] == "c"
    began_s = keeper.context.surveyor._delayed_since_s[MEMBERS[2]]
    keeper.context.surveyor.expire()
    assert keeper.run_check(said={MEMBERS[2]: EMPTY_ON_C})[2] == "c"
    assert keeper.context.surveyor._delayed_since_s == {MEMBERS[2]: began_s}
    keeper.context.surveyor.expire()
    monkeypatch.setattr(surveying, "SILENT_NODES_S_MAX", 0.0)
    assert keeper.run_check(said={MEMBERS[2]: EMPTY_ON_C})[2] == "d"


def test_a_node_that_ray_holds_for_dead_is_not_waited_for(played: FakeRay) -> None:
    played.disks |= {"d": played.disks.pop("c"), "x": []}
    played.silent = ["x"]
    played.place()
    keeper = KeeperOnFakeRay(played)
    assert keeper.run_check() == {0: "a", 1: "b"}
    del played.disks["x"]
    assert keeper.run_check() == {0: "a", 1: "b", 2: "d"}


def test_an_old_copy_is_not_started_in_the_place_of_what_is_gone(played: FakeRay) -> None:
    """It would vote, and acknowledge, as one who has forgotten what the others count on."""
    played.disks["d"] = played.disks.pop("c")
    played.place()
    played.last_index = 7
    keeper = KeeperOnFakeRay(played)
    keeper.context.reconciler.acknowledged = {directory_id(2): 8}
    assert keeper.run_check() == {0: "a", 1: "b"}
    assert "ends at entry 7" in keeper.waits_for()[2]
    played.last_index = 8
    keeper.context.surveyor.expire()  # some seconds later
    assert keeper.run_check() == {0: "a", 1: "b", 2: "d"}


def test_a_restarted_keeper_does_not_open_an_outdated_copy(played: FakeRay, monkeypatch: pytest.MonkeyPatch) -> None:
    """The one before was on that node, and what it knew went with it. The leader tells it again."""
    played.disks["d"] = played.disks.pop("c")
    played.place()
    played.last_index = 7
    members = tuple(
        MemberView(
            member_id=member, directory_id=directory_id(member), voter=True, lag=0, silent_ms=0, has_answered=True
        )
        for member in MEMBERS
    )
    view = Membership(
        leader=MEMBERS[0], term=Term(1), index=LogIndex(0), committed=True, commit_index=LogIndex(8), members=members
    )
    monkeypatch.setattr(actors, "ask_membership", lambda _: view)
    assert KeeperOnFakeRay(played).run_check() == {0: "a", 1: "b"}


def test_a_member_on_a_live_node_stays_whatever_copies_there_are(played: FakeRay) -> None:
    """It does not answer here: it is slow, or stands still."""
    played.disks["d"] = [MEMBERS[2]]
    assert KeeperOnFakeRay(played).run_check() == {0: "a", 1: "b", 2: "c"}
    assert played.killed == []


def test_an_address_that_another_machine_has_now_does_not_keep_a_member_there(played: FakeRay) -> None:
    """Ray starts it where its old address is, on an empty directory; its own lies elsewhere."""
    played.disks = {"c": [], "a": [MEMBERS[0]], "b": [MEMBERS[1]], "d": [MEMBERS[2]]}
    assert KeeperOnFakeRay(played).run_check(said={MEMBERS[2]: EMPTY_ON_C}) == {0: "a", 1: "b", 2: "d"}


@pytest.mark.parametrize("configuration", [CONFIGURATION, None])
def test_a_server_on_another_machine_than_its_peer_comes_beside_it(
    played: FakeRay, configuration: Configuration | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where both were pinned to labels of several nodes, or a keeper died between the two: it never finds the peer."""
    strategy = "raft_actors.cluster.nodes.NodeAffinitySchedulingStrategy"
    monkeypatch.setattr(strategy, SimpleNamespace)  # Ray's takes only hexadecimal ids
    server = played.actors["raft:g:server:2"]
    played.actors["raft:g:server:2"] = replace(server, node_id="id of a", pin={"label_selector": {"zone": "z"}})
    KeeperOnFakeRay(played).run_check(configuration)
    assert played.killed == ["raft:g:server:2"]
    assert played.actors["raft:g:server:2"].node_id == "id of c"


def test_an_actor_is_left_alone_if_ray_does_not_report_its_state(
    played: FakeRay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with a version of Ray that has no such call."""
    played.disks["d"] = played.disks.pop("c")
    played.place()
    monkeypatch.setattr(actors, "state_of", lambda _: None)
    KeeperOnFakeRay(played).run_check()
    assert played.killed == []


def test_an_actor_is_not_recreated_with_the_same_unmatched_pin(played: FakeRay) -> None:
    """A member whose labels no node has yet: Ray starts it when one comes."""
    played.disks = {"a": [], "b": []}
    played.place()
    keeper = KeeperOnFakeRay(played)
    keeper.ports.actors.refresh()
    keeper.ports.actors.create(MEMBERS[2], pin_to_address("c"))
    assert played.killed == []


def test_a_recorder_whose_node_went_before_it_began_gives_its_name_free(played: FakeRay) -> None:
    name = recorder_name("g")
    played.options(name=name, **pin_to_address("c")).remote()
    actors.kill_if_node_is_gone(name)
    assert name in played.actors
    del played.disks["c"]
    actors.kill_if_node_is_gone(name)
    actors.kill_if_node_is_gone(name)
    assert played.killed == [name]


def test_a_backup_is_not_restored_to_labels_that_no_node_has(monkeypatch: pytest.MonkeyPatch) -> None:
    """What founds the directory there has the keeper's name, and would wait with it."""
    nodes = [RayNode(node_id="n", address="a", labels={"rack": "a"})]
    monkeypatch.setattr(backup, "live_nodes", lambda: nodes)
    placement = tuple({"rack": rack} for rack in "zab")
    with pytest.raises(RecoveryRejected, match="'rack': 'z'"):
        backup._restorer_placement(replace(options_of(3), placement=placement))
    assert backup._restorer_placement(replace(options_of(3), placement=placement[::-1][1:] + placement[:1]))
