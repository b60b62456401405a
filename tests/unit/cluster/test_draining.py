"""Which members leave a node that Ray is draining, and which voters may take over leadership."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest

from raft_actors.cluster.keeper.plan import leaves
from raft_actors.cluster.nodes import ActorState, RayNode
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import MemberId
from raft_actors.peer.status import PeerState
from raft_actors.protocol.entries import encode_genesis
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id
from tests.unit.cluster.stepped import KeeperOnFakes, running

MEMBERS = (MemberId(0), MemberId(1), MemberId(2))


def configuration(voters: Collection[int] = MEMBERS) -> Configuration:
    members = (Member(member_id=each, directory_id=directory_id(each), voter=each in voters) for each in MEMBERS)
    return Configuration(members=tuple(members))


def nodes(*draining: int) -> list[RayNode]:
    """One for each member, with its number."""
    return [RayNode(node_id=str(each), address=str(each), labels={}, draining=each in draining) for each in MEMBERS]


def said(member: MemberId, state: PeerState = PeerState.RUNNING) -> dict[str, Any]:
    return {
        "node_id": str(member),
        "directory_id": directory_id(member),
        "state": state.value,
        "server_index": 0,
        "goes_with": None,
    }


def test_no_member_leaves_a_node_that_is_not_draining() -> None:
    assert leaves({each: said(each) for each in MEMBERS}, nodes(), configuration())[0] == []


def test_a_member_leaves_and_any_voter_that_stays_may_lead() -> None:
    going, heirs = leaves({each: said(each) for each in MEMBERS}, nodes(1), configuration())
    assert going == [1]
    assert heirs == [directory_id(MemberId(0)), directory_id(MemberId(2))]


def test_only_a_running_voter_can_succeed_the_leader() -> None:
    answers = {MEMBERS[0]: said(MEMBERS[0]), MEMBERS[1]: None, MEMBERS[2]: said(MEMBERS[2], PeerState.FAILED)}
    assert leaves(answers, nodes(0), configuration())[1] == []
    assert leaves({each: said(each) for each in MEMBERS}, nodes(0), configuration(voters=(0, 2)))[1] == [
        directory_id(MEMBERS[2])
    ]


def test_a_voter_whose_server_is_restoring_is_the_last_choice_of_a_leader() -> None:
    answers = {each: said(each) for each in MEMBERS} | {MEMBERS[1]: said(MEMBERS[1]) | {"server_index": None}}
    assert leaves(answers, nodes(0), configuration())[1] == [directory_id(MEMBERS[2]), directory_id(MEMBERS[1])]


def test_all_leave_where_all_nodes_go() -> None:
    assert leaves({each: said(each) for each in MEMBERS}, nodes(*MEMBERS), configuration()) == ([0, 1, 2], [])


def test_voters_stay_while_others_are_away_without_whom_there_is_no_majority() -> None:
    """Node 0 is away for a moment, and node 1 goes in two minutes: until then the group works."""
    one_away = {MEMBERS[0]: None, MEMBERS[1]: said(MEMBERS[1]), MEMBERS[2]: said(MEMBERS[2])}
    assert leaves(one_away, nodes(1), configuration())[0] == []
    assert leaves(one_away, nodes(1), configuration(voters=(0, 2)))[0] == [1], "it does not vote"
    assert leaves({each: said(each) for each in MEMBERS}, nodes(1), configuration())[0] == [1], "the other one is back"


def test_members_leave_if_a_majority_of_the_nodes_is_draining() -> None:
    one_away = {MEMBERS[0]: None, MEMBERS[1]: said(MEMBERS[1]), MEMBERS[2]: said(MEMBERS[2])}
    assert leaves(one_away, nodes(1, 2), configuration())[0] == [1, 2]


@pytest.mark.parametrize(("others", "leaving"), [("ALIVE", []), ("RESTARTING", [([MEMBERS[1]], [])])])
def test_a_late_answer_does_not_make_a_needed_voter_leave(others: str, leaving: list[Any]) -> None:
    keeper, two = KeeperOnFakes(options_of(3)), configuration(voters=(0, 1))
    answers: Any = dict.fromkeys(MEMBERS)
    record = encode_genesis(Genesis(cluster_id=b"C" * 16, group="g", configuration=two, settings=b""))
    answers[1] = said(MEMBERS[1]) | {"node": "1", "genesis": record, "configuration": None, "error": None}
    states = {each: ActorState(state=others, node_id=str(each), pin={}) for each in MEMBERS[::2]}
    keeper.actors.listed, keeper.actors.says, keeper.actors.states = running(*MEMBERS, nodes=nodes(1)), answers, states
    keeper.check()
    assert keeper.actors.evacuated == leaving


def test_an_empty_member_leaves_before_there_is_a_group() -> None:
    assert leaves({MEMBERS[0]: said(MEMBERS[0], PeerState.UNINITIALISED)}, nodes(0), None) == ([0], [])
