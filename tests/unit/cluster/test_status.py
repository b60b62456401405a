"""How a group's status lists members that are missing or do not answer, and how a store's status prints."""

from __future__ import annotations

from dataclasses import replace
from xml.etree import ElementTree

from raft_actors import kv
from raft_actors.cluster.caller.lifecycle import how_far
from raft_actors.cluster.caller.status import MemberStatus, with_missing_members
from raft_actors.cluster.members.actors import node_of
from raft_actors.cluster.members.descriptions import SILENT
from raft_actors.cluster.nodes import ActorState, pin_to_address, pin_to_labels


def runs(member: int, *voters: int, term: int = 3, commit: int = 9) -> MemberStatus:
    return MemberStatus(id=member, state="running", term=term, commit_index=commit, voters=[*voters])


def states(*said: MemberStatus) -> dict[int, str]:
    return {status.id: status.state for status in with_missing_members(said, {})}


def test_a_voter_without_actors_is_listed() -> None:
    assert states(runs(0, 0, 1, 2), runs(2, 0, 1, 2)) == {0: "running", 1: "unreachable", 2: "running"}


def test_a_removed_member_is_not_listed_although_a_lagging_member_names_it() -> None:
    behind = runs(0, 0, 1, 2, commit=8)
    assert list(states(behind, runs(1, 0, 1))) == list(states(runs(1, 0, 1), behind)) == [0, 1]


def test_no_member_is_added_if_the_voters_are_unknown() -> None:
    assert states(MemberStatus(id=1)) == {1: "unreachable"}


def test_a_member_that_the_keeper_waits_for_is_listed_with_the_reason() -> None:
    """A start that ended with `StartTimeout` continues, and a status says for what."""
    (status,) = with_missing_members([], {0: "its data is not whole"})
    assert (status.id, status.state, status.error) == (0, "unreachable", "its data is not whole")


def test_a_members_own_answer_overrides_the_keepers_report() -> None:
    assert [status.error for status in with_missing_members([runs(0, 0)], {0: "it does not answer"})] == [None]


def test_a_silent_member_always_has_a_reason() -> None:
    silent = MemberStatus(id=1)
    assert [status.error for status in with_missing_members([silent], {1: "its node is gone"})] == ["its node is gone"]
    assert [status.error for status in with_missing_members([silent], {})] == [SILENT]


def test_the_node_of_a_silent_member_is_where_it_ran_or_else_what_it_is_pinned_to() -> None:
    addresses, rack = {"dead": "10.0.0.7"}, pin_to_labels({"rack": "c"})
    for node_id, pin, named in (
        ("dead", rack, "10.0.0.7"),
        ("forgotten", pin_to_address("10.0.0.8"), "10.0.0.8"),
        (None, rack, "rack=c"),
        (None, {}, None),
    ):
        assert node_of(ActorState(state="RESTARTING", node_id=node_id, pin=pin), addresses) == named


def test_a_start_says_what_it_waits_for_members_with_the_same_reason_together() -> None:
    waiting_for = {0: "it does not answer", 1: "it is uninitialised", 2: "it does not answer"}
    assert how_far({"waiting_for": waiting_for, "problem": "node ten is not well", "advice": None}) == (
        "each of members 0 and 2: it does not answer; member 1: it is uninitialised; node ten is not well"
    )
    assert how_far({"waiting_for": {}, "problem": None, "advice": None}) == "looking for its members"


def test_a_status_prints_as_a_table_with_its_problems_below() -> None:
    leader = replace(runs(0, 0, 1, 2), node="10.0.0.1", role="leader", advice="replace member 2")
    members = leader, replace(runs(1, 0, 1, 2), role="follower"), MemberStatus(id=2, error="<disk> & full")
    status = kv.types.Status(name="jobs", members=members, keeper_phase="supervising")
    lines = repr(status).splitlines()
    assert lines == [
        "Store 'jobs': member 0 leads a quorum. Keeper: supervising.",
        "id  node      state        role      term  commit_index  last_applied  state_bytes",
        "0   10.0.0.1  running      leader    3     9             -             -",
        "1   -         running      follower  3     9             -             -",
        "2   -         unreachable  -         0     -             -             -",
        "member 2: <disk> & full",
        "replace member 2",
    ]
    page = ElementTree.fromstring(f"<div>{status._repr_html_()}</div>")
    assert [[cell.text for cell in row] for row in page.iter("tr")] == [line.split() for line in lines[1:5]]
    assert [each.text for each in page.iter("p")] == [lines[0], *lines[5:]]
    assert repr(kv.types.Status(name="jobs", members=())).startswith("Store 'jobs': NO QUORUM. Keeper: no answer.\nid")


def test_a_silent_leader_that_followers_name_is_not_called_a_lost_quorum() -> None:
    def printed(*others: MemberStatus) -> str:
        status = kv.types.Status(name="jobs", members=(MemberStatus(id=0), *others))
        assert not status.has_quorum
        return repr(status)

    first, second = (replace(runs(member, 0, 1, 2), leader=0) for member in (1, 2))
    assert printed(first, second).startswith("Store 'jobs': leader not reached.")
    assert "member 0 leads according to members 1 and 2" in printed(first, second)
    assert "leader not reached" in printed(first, replace(second, leader=None)), "the cut also hits member 2"
    assert "NO QUORUM" in printed(first, replace(second, leader=None, term=4)), "an election has begun"
    assert "NO QUORUM" in printed(replace(first, voters=[0])), "a learner has no election timeout"
