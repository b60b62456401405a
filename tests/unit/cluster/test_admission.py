"""What a keeper rejects before it creates a member. Without Ray: the nodes' reports are given."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.keeper import admission
from raft_actors.cluster.nodes import FoundDirectory, NodeReport, RayNode
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.types import EntryId, LogIndex, MemberId, Term
from raft_actors.errors import ConfigError
from raft_actors.storage.inspection import DirectoryContent
from tests.support import error_cases
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id


def content(members: int, index: int = 9, cluster: str = "c") -> DirectoryContent:
    listed_members = (
        Member(member_id=MemberId(each), directory_id=directory_id(each), voter=True) for each in range(members)
    )
    return DirectoryContent(
        cluster=cluster,
        last=EntryId(Term(1), LogIndex(index)),
        snapshot_index=LogIndex(0),
        configuration=Configuration(members=tuple(listed_members)),
        settings=b"\x01",
        stopped=None,
    )


def node(address: str, **labels: str) -> NodeReport:
    return NodeReport(node=RayNode(node_id=address, address=address, labels=labels), found=(), problem=None)


def judged(expected: dict[str, Any], contents: list[DirectoryContent | str], *members: int) -> object:
    """Returns the rejection, the reason to wait, or None."""
    found = dict(zip(map(directory_id, members), contents, strict=True))
    try:
        return admission.compare_with_data(options_of(3, expected=expected), found)
    except ConfigError as rejection:
        return rejection


class TestStoppedData:
    def test_with_the_named_options_is_resumed(self) -> None:
        assert judged({"members": 3, "settings": "01"}, [content(3)] * 3, 0, 1, 2) is None

    def test_with_others_is_rejected_without_a_word_of_running(self) -> None:
        rejection = judged({"members": 1, "settings": "02"}, [content(3)] * 2, 0, 1)
        assert error_cases.OPTIONS_DIFFER.matches(rejection)
        assert rejection.differences[0] == "members: given 1, stored 3"
        assert rejection.differences[1].startswith("settings:")
        assert str(rejection).startswith("store 'g' was not started")

    def test_the_newest_log_decides_the_stored_options(self) -> None:
        """Member 2 was removed, and its directory still counts three."""
        contents: list[DirectoryContent | str] = [content(2), content(2), content(3, index=8)]
        assert judged({"members": 2}, contents, 0, 1, 2) is None
        assert error_cases.OPTIONS_DIFFER.matches(judged({"members": 3}, contents, 0, 1, 2))

    def test_a_minority_of_the_directories_makes_the_start_wait(self) -> None:
        assert "most of it is on no live node" in str(wait := judged({"members": 2}, [content(3)], 2))
        assert isinstance(wait, str)

    def test_unreadable_or_mixed_data_is_left_to_the_members(self) -> None:
        assert judged({"members": 1}, ["it is damaged"] * 3, 0, 1, 2) is None
        assert judged({"members": 4}, ["it is in use", "it is in use", content(3)], 0, 1, 2) is None
        assert judged({"members": 1}, [content(3), content(3), content(3, cluster="d")], 0, 1, 2) is None


class TestANewGroup:
    def test_needs_only_the_nodes_that_get_a_member(self) -> None:
        reports = [node("head"), node("a", raft="a"), replace(node("b", raft="b"), answered=False)]
        options = options_of(3, placement=({"raft": "a"}, {"raft": "b"}, {"raft": "c"}))
        assert admission.first_nodes(options, reports) == {0: reports[1].node}

    def test_the_rejection_names_each_reason_once(self) -> None:
        nodes = admission.first_nodes(options_of(3), [node("a"), node("b"), node("c")])
        rejection = admission.unfit_nodes("g", nodes, {"a": "it is tmpfs", "c": "it is tmpfs"})
        assert str(rejection) == "store 'g' was not started: on a, c, it is tmpfs"
        assert rejection.waiting_for == {0: "it is tmpfs", 2: "it is tmpfs"}


@pytest.mark.parametrize(
    ("directories", "voters", "is_rejected"),
    [("0x", 3, True), ("0x 1x 2", 3, True), ("0x 1", 3, False), ("0x 0", 1, False), ("0 1x 2x", 1, False)],
)
def test_outdated_copies_reject_a_start_unless_they_leave_a_majority(
    directories: str, voters: int, is_rejected: bool
) -> None:
    """An "x" marks a copy. The last case is a recovery from member 0."""
    found = [
        FoundDirectory(
            member_id=MemberId(int(each[0])),
            directory_id=directory_id(int(each[0])),
            empty=False,
            path=each,
            outdated=f"{each} is outdated" if "x" in each else None,
        )
        for each in directories.split()
    ]
    contents = [each.outdated or content(voters) for each in found]
    rejection = admission.outdated_copies("g", [(node("a").node, each) for each in found], contents)
    assert (rejection and str(rejection)) == (
        "store 'g' was not started: on a, 0x is outdated" if is_rejected else None
    )
