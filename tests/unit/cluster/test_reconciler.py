"""On which node the reconciler places a new or replaced member. The actors, the nodes and the leader are faked."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.clock import BlockingClock
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.reconciler import Reconciler
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode, pin_to_address
from raft_actors.common.failures import Failures
from raft_actors.core.effects import ChangeStarted
from raft_actors.core.entries import Move
from raft_actors.core.events import AddMember, Annotate, Promote, RemoveMember
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Term
from raft_actors.peer.membership import Membership, MemberView
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id

REPLACE_AFTER_S = 10.0
CHECKS = 8
"""More than any replacement takes."""


def machine(letter: str) -> RayNode:
    return RayNode(node_id=f"node-{letter}", address=f"machine-{letter}", labels={})


class FakeGroup:
    """A group whose leader does at once what it is asked, on nodes whose disks keep what was written."""

    def __init__(self, nodes: Sequence[RayNode]) -> None:
        self.nodes = list(nodes)
        self.where = {MemberId(number): node for number, node in enumerate(nodes)}
        """Nodes of the peers that answer."""
        self.silent: set[MemberId] = set()
        self.ill: list[RayNode] = []
        """Of the nodes, those that cannot run a member."""
        self.member_views = [self.voter(number, directory_id(number)) for number in range(len(nodes))]
        self.disks = {(node.node_id, member): directory_id(member) for member, node in self.where.items()}
        self.joined = set(self.disks.values())
        """Directories that belong to the group, or did."""
        self.fresh = 0
        self.annotations = b""
        self.options = options_of(len(nodes), replace_after_s=REPLACE_AFTER_S)
        ports = KeeperPorts(nodes=self, actors=self, records=None, clock=BlockingClock(), restorers=None)
        self.reconciler = Reconciler(self.options, ports, Failures())

    @staticmethod
    def voter(number: int, directory: DirectoryId) -> MemberView:
        return MemberView(
            member_id=MemberId(number), directory_id=directory, voter=True, lag=0, silent_ms=0, has_answered=True
        )

    # -- what the reconciler sees and does -----------------------------------------------------------------------------

    @property
    def members(self) -> list[MemberId]:
        return sorted(self.where)

    @property
    def peers(self) -> dict[MemberId, Any]:
        return dict.fromkeys(self.where, "a peer")

    @property
    def misplaced(self) -> dict[MemberId, Any]:
        return {}

    def preflight(self, nodes: Sequence[RayNode]) -> dict[str, str]:
        return {}

    def live(self) -> list[RayNode]:
        return list(self.nodes)

    def state(self, member_id: MemberId) -> ActorState:
        node = self.where[member_id]
        return ActorState(state="ALIVE", node_id=node.node_id, pin=pin_to_address(node.address))

    def end(self, member_id: MemberId, *, closes_log: bool = True) -> None:
        del self.where[member_id]

    def create(self, member_id: MemberId, pin: Any) -> None:
        (address,) = (name.removeprefix("node:") for name in pin["resources"])
        self.where[member_id] = next(node for node in self.nodes if node.address == address)
        self.fresh += 1
        self.disks[self.where[member_id].node_id, member_id] = directory_id(member_id, self.fresh)

    def quarantine(self, node: RayNode, found: FoundDirectory) -> str:
        del self.disks[node.node_id, found.member_id]
        return "aside"

    def survey(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        def directories_found(node: RayNode) -> tuple[FoundDirectory, ...]:
            return tuple(
                FoundDirectory(member_id=member, directory_id=directory, empty=False, path="/data")
                for (node_id, member), directory in self.disks.items()
                if node_id == node.node_id
            )

        return [
            NodeReport(
                node=node, found=directories_found(node), problem="it does not answer" if node in self.ill else None
            )
            for node in nodes
        ]

    def membership(self, *_: object) -> Membership:
        members = tuple(
            replace(member, silent_ms=60_000) if member.member_id in self.silent and member.voter else member
            for member in self.member_views
        )
        return Membership(
            leader=MemberId(0),
            term=Term(1),
            index=LogIndex(1),
            committed=True,
            commit_index=LogIndex(1),
            members=members,
            annotations=self.annotations,
        )

    def ask(self, member_id: MemberId, question: Callable[..., Any]) -> None:
        match question(question_id=1, now_ms=0).change:
            case AddMember(member=member):
                self.joined.add(member.directory_id)
                self.member_views[member.member_id] = replace(
                    self.voter(member.member_id, member.directory_id), voter=False, is_promotable=True
                )
            case Promote(directory_id=directory):
                self.member_views = [
                    replace(each, voter=True, is_promotable=False) if each.directory_id == directory else each
                    for each in self.member_views
                ]
            case Annotate(annotations=annotations):
                self.annotations = annotations
            case RemoveMember(directory_id=directory):
                (gone,) = (each for each in self.member_views if each.directory_id == directory)
                self.empty_the_slot(gone.member_id)

    # -- the story ----------------------------------------------------------------------------------------------------

    def empty_the_slot(self, member_id: int) -> None:
        """As somebody asked for it: `raft-kv member replace`."""
        self.member_views[member_id] = replace(
            self.member_views[member_id], directory_id=None, voter=False, lag=None, silent_ms=None, has_answered=False
        )

    def lose(self, member_id: int) -> None:
        """With its machine."""
        self.nodes.remove(self.where[MemberId(member_id)])
        self.silent.add(MemberId(member_id))

    def run_check(self) -> dict[int, str]:
        """Until nothing moves; on which machine each voter is."""
        for _ in range(CHECKS):
            said = {member: None if member in self.silent else self.says(member) for member in self.where}
            self.reconciler.reconcile(self.options, said, gone=())
            self.silent -= {listed.member_id for listed in self.member_views if listed.directory_id is None}
        return {listed.member_id: self.where[listed.member_id].address for listed in self.member_views if listed.voter}

    def says(self, member: MemberId) -> dict[str, Any]:
        node = self.where[member]
        directory = self.disks[node.node_id, member]
        return {
            "state": "running" if directory in self.joined else "uninitialised",
            "directory_id": directory,
            "node_id": node.node_id,
            "node": node.address,
            "goes_with": None,
            "error": None,
            "genesis": None,
            "configuration_index": 1,
            "server_index": 1_000_000,
        }


A, B, C, D = map(machine, "abcd")


@pytest.fixture
def play() -> Any:
    """A group with a member on each of these nodes."""
    return lambda *nodes: FakeGroup(nodes)


def test_a_replaced_member_stays_where_it_was_however_often(play: Any) -> None:
    """Its node was no bad one: the second newcomer would have gone to another member's machine."""
    group = play(A, B, C)
    for _ in range(2):
        group.empty_the_slot(2)
        assert group.run_check() == {0: A.address, 1: B.address, 2: C.address}


def test_places_that_are_filled_at_once_get_different_machines(play: Any) -> None:
    """As after a restore. Two members of three on one machine would not survive its loss."""
    group = play(A, B, C)
    for member in (1, 2):
        group.empty_the_slot(member)
        group.end(member)
    assert group.run_check() == {0: A.address, 1: B.address, 2: C.address}


def test_no_member_joins_on_a_node_that_cannot_use_the_storage_path(play: Any) -> None:
    group = play(A, B, C)
    group.nodes.append(D)
    group.reconciler._why_unfit = lambda node, others: "no mount" if node == C and others == [A, B] else None
    group.empty_the_slot(2)
    group.reconciler.request_node(MemberId(2), C.address)
    assert (group.run_check(), group.reconciler.notes) == ({0: A.address, 1: B.address}, {2: "no mount"})
    group.reconciler.request_node(MemberId(2), None)
    assert group.run_check()[2] == D.address


def test_observations_from_before_another_change_are_not_acted_on(play: Any) -> None:
    """A keeper that has stalled gets the current membership, in which an id may belong to another member."""
    group = play(A, B, C)
    before = {member: group.says(member) | {"configuration_index": 0} for member in group.where}
    group.empty_the_slot(2)
    group.reconciler.reconcile(group.options, before, gone=())
    assert (group.members, group.annotations) == ([0, 1, 2], b"")


def test_the_target_of_a_move_inherits_the_kind_of_disk_at_first_sight(play: Any) -> None:
    """A new keeper may remove the source with its first change."""
    group = play(A, B, C)
    group.empty_the_slot(2)
    view = replace(group.membership(), moves=(Move(MemberId(1), MemberId(2)),))
    group.reconciler._note_disks(view, {member: group.says(member) for member in (0, 1)})
    assert group.reconciler._is_persistent == {0: True, 1: True, 2: True}


class TestAutomaticReplacement:
    def test_a_lost_voter_is_replaced_on_a_machine_that_is_free(self, play: Any) -> None:
        group = play(A, B, C)
        group.nodes.append(D)
        group.lose(2)
        assert group.run_check() == {0: A.address, 1: B.address, 2: D.address}

    def test_a_node_that_takes_over_the_address_is_not_adopted_unseen(self, play: Any) -> None:
        """Ray restarts the peer there, on an empty directory. The node may be unfit, or have the wrong kind of disk."""
        group, heir = play(A, B, C), replace(C, node_id="another node")
        group.nodes, group.ill, group.where[2] = [A, B, heir, D], [heir], heir
        group.disks[heir.node_id, 2] = directory_id(2, 99)
        moved = ActorState(state="ALIVE", node_id=heir.node_id, pin={}, ran_on=frozenset({C.node_id}))
        group.state = lambda member: moved if group.where[member] is heir else None
        group.empty_the_slot(2)
        assert group.run_check()[2] == D.address

    def test_a_lost_voter_is_not_replaced_on_another_members_machine(self, play: Any) -> None:
        """With that machine a majority would be gone, and what only the two of them acknowledged."""
        group = play(A, B, C)
        group.lose(2)
        group.run_check()
        assert group.member_views[2].directory_id == directory_id(2), "it waits for its machine, or another one"
        group.nodes = [*group.nodes, D]
        assert group.run_check() == {0: A.address, 1: B.address, 2: D.address}

    def test_a_silent_machine_does_not_count_as_free(self, play: Any) -> None:
        group = play(A, B, C)
        group.silent.add(MemberId(2))
        group.ill.append(C)
        group.run_check()
        assert group.member_views[2].directory_id == directory_id(2)

    def test_a_lost_voter_is_not_replaced_on_a_machine_that_is_already_shared(self, play: Any) -> None:
        group = play(A, A, B)
        group.lose(2)
        group.run_check()
        assert group.member_views[2].directory_id == directory_id(2)

    def test_on_a_single_machine_a_silent_voter_is_replaced_where_it_is(self, play: Any) -> None:
        group = play(A, A, A)
        group.nodes = [A]
        group.silent.add(MemberId(2))
        assert group.run_check() == {0: A.address, 1: A.address, 2: A.address}
        assert group.member_views[2].directory_id != directory_id(2)


def test_the_removal_of_a_silent_learner_is_logged_and_counted(play: Any, caplog: pytest.LogCaptureFixture) -> None:
    group = play(A, B, C)
    group.member_views[2] = replace(group.member_views[2], voter=False, silent_ms=70_000)
    apply = group.ask
    group.ask = lambda *arguments: apply(*arguments) or ChangeStarted(question_id=1, term=Term(1), index=LogIndex(1))
    group.run_check()
    assert group.reconciler.repair_counts["replace"] == 1
    assert "repair=replace member 2 is removed, because it is a learner that has not answered for 70 s" in caplog.text
