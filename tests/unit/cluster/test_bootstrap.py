"""When the keeper creates a new group, and which genesis it sends. The members' answers are faked.

The whole start, on a real cluster, is in tests/integration/cluster/test_start.py and
tests/integration/cluster/test_nodes.py.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.keeper.plan import blocking_failures, newest_configuration, of_the_present_cluster, record_of
from raft_actors.cluster.keeper.state import ActorList
from raft_actors.cluster.members.descriptions import ALIVE, SILENT
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import NotFound
from raft_actors.protocol.entries import cluster_id_of, decode_genesis, encode_genesis, successor_cluster_id
from raft_actors.storage.inspection import DirectoryContent
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id
from tests.unit.cluster.stepped import KeeperOnFakes, running

SETTINGS = b"limits"


class KeeperWithFakeMembers(KeeperOnFakes):
    """`says` holds the description of each member."""

    def __init__(self, says: dict[MemberId, dict[str, Any] | None], **options: Any) -> None:
        super().__init__(replace(options_of(len(says), settings=SETTINGS), **options))
        self.says = self.actors.says = says
        self.actors.listed = running(*says)
        self.made, self.ended, self.handed = self.actors.made, self.actors.ended, self.actors.handed
        self.directories_found: dict[MemberId, DirectoryId] = {}
        """Directories on the only live node."""
        self.has_data = True
        """Whether they hold anything."""

    def run_check(self) -> dict[MemberId, bytes]:
        """Returns the genesis that each member was sent."""
        found_here = tuple(
            FoundDirectory(member_id=number, directory_id=directory, path="/data", empty=not self.has_data)
            for number, directory in self.directories_found.items()
        )
        node = RayNode(node_id="n", address="ten", labels={})
        self.nodes.reports = [NodeReport(node=node, found=found_here, problem=None, group_path="/d")]
        self.check()
        return self.handed


def empty(number: int, wipes: int = 0) -> dict[str, Any]:
    return {
        "state": "uninitialised",
        "directory_id": directory_id(number, wipes),
        "genesis": None,
        "configuration": None,
        "error": None,
        "node_id": "n",
    }


def holding(number: int, record: bytes) -> dict[str, Any]:
    return {
        "state": "running",
        "directory_id": directory_id(number),
        "server_index": 0,
        "genesis": record,
        "configuration": None,
        "error": None,
        "node_id": "n",
    }


def record_of_directories(*directories: DirectoryId) -> bytes:
    members = tuple(
        Member(member_id=MemberId(number), directory_id=directory, voter=True)
        for number, directory in enumerate(directories)
    )
    return encode_genesis(
        Genesis(
            cluster_id=cluster_id_of("g", members, SETTINGS),
            group="g",
            configuration=Configuration(members=members),
            settings=SETTINGS,
        )
    )


ALL = record_of_directories(directory_id(0), directory_id(1), directory_id(2))
MEMBERS = (MemberId(0), MemberId(1), MemberId(2))


@pytest.fixture
def archived() -> dict[str, Any]:
    """The options of a group with an archive."""
    return {"archive": ArchiveOptions(storage_path="/archive"), "open_storage": FileStorage.open}


def test_empty_members_are_killed_if_the_keeper_does_not_own_the_archive(archived: dict[str, Any]) -> None:
    """The keeper was restarted, and the path may hold an archive by now: an empty group would bury it."""
    keeper = KeeperWithFakeMembers({member_id: empty(member_id) for member_id in MEMBERS}, **archived)
    assert (keeper.run_check(), keeper.ended) == ({}, list(MEMBERS))


def test_data_that_appears_sends_a_group_with_an_archive_back_to_its_decision(archived: dict[str, Any]) -> None:
    keeper = KeeperWithFakeMembers({member_id: empty(member_id) for member_id in MEMBERS}, **archived)
    keeper.context.archive.begin_new_group = lambda _: pytest.fail("a new group is recorded")
    keeper.directories_found = {MemberId(1): directory_id(1, 1)}
    assert (keeper.run_check(), keeper.ended) == ({}, list(MEMBERS))


def test_a_keeper_that_finds_a_member_leaves_the_archive_alone(archived: dict[str, Any]) -> None:
    """It would wait for its own group, or supersede it."""
    keeper = KeeperWithFakeMembers(dict.fromkeys(MEMBERS), **archived)
    keeper.context.archive.review = lambda *_: pytest.fail("it has asked the archive")
    displaced = {MEMBERS[0]: [ActorState(state="RESTARTING", node_id="gone", pin={})]}
    keeper.actors.listed = ActorList(members=frozenset(displaced), misplaced=displaced)
    keeper.run_check()
    assert "on no live node" in keeper.state.waiting_for[MemberId(0)]


def test_empty_members_get_a_genesis_that_names_their_directories() -> None:
    handed = KeeperWithFakeMembers({number: empty(number) for number in MEMBERS}).run_check()
    assert handed == dict.fromkeys(MEMBERS, ALL)
    assert decode_genesis(ALL).configuration.members[2].directory_id == directory_id(2)


@pytest.mark.parametrize("silent", MEMBERS)
def test_a_majority_of_empty_members_forms_no_group(silent: MemberId) -> None:
    """The third may hold the group's data, and be on its way."""
    keeper = KeeperWithFakeMembers({number: None if number == silent else empty(number) for number in MEMBERS})
    assert keeper.run_check() == {}
    assert keeper.progress()["waiting_for"] == {int(silent): SILENT} | {
        int(number): "the member is still uninitialised" for number in MEMBERS if number != silent
    }


def test_two_wiped_members_form_no_group_beside_a_member_with_the_genesis() -> None:
    """6 (a): a new group of two empty disks would be obeyed by the third, and its log truncated."""
    keeper = KeeperWithFakeMembers({MEMBERS[0]: holding(0, ALL), MEMBERS[1]: empty(1, 1), MEMBERS[2]: empty(2, 1)})
    assert keeper.run_check() == {}, "the record names other directories"
    progress = keeper.progress()
    assert (progress["began"], progress["started"]) == ("resumed", False)
    assert "`raft-kv --name g recover --from 0 --force-new-cluster`" in progress["advice"]


def test_a_member_that_missed_the_bootstrap_gets_the_same_genesis() -> None:
    """6 (b): the starter was killed in the middle of it."""
    assert KeeperWithFakeMembers({MEMBERS[0]: holding(0, ALL), MEMBERS[1]: empty(1), MEMBERS[2]: None}).run_check() == {
        MEMBERS[1]: ALL
    }


def test_data_that_came_with_a_node_is_opened_before_a_new_group_is_made() -> None:
    """6 (d): all are empty, and the directory of one of them lies on a node that has just come."""
    keeper = KeeperWithFakeMembers({number: empty(number) for number in MEMBERS})
    keeper.directories_found[MEMBERS[1]] = directory_id(1, 1)
    assert (keeper.run_check(), keeper.ended) == ({}, [MEMBERS[1]])
    assert keeper.progress()["began"] != "created"
    keeper.directories_found.clear()
    assert keeper.run_check() == dict.fromkeys(MEMBERS, ALL)


def test_members_that_lost_their_directories_together_make_no_new_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """All their nodes were replaced at once by others with the same labels, and the keeper was on one of them."""
    keeper = KeeperWithFakeMembers({number: empty(number) for number in MEMBERS})
    keeper.actors.listed = replace(keeper.actors.listed, nodes=[RayNode(node_id="new", address="ten", labels={})])
    ran_on = dict.fromkeys(MEMBERS, frozenset({"old", "new"}))
    monkeypatch.setattr(
        keeper.actors,
        "state",
        lambda member_id: ActorState(state=ALIVE, node_id="new", pin={}, ran_on=ran_on[member_id]),
    )
    assert keeper.run_check() == {}
    assert all("the member ran before" in why for why in keeper.progress()["waiting_for"].values())
    ran_on[MEMBERS[2]] = frozenset({"new"})
    assert keeper.run_check() == dict.fromkeys(MEMBERS, ALL), "one has its first node, so there was no group"


def test_a_restarted_keeper_creates_no_group_after_a_recorded_start() -> None:
    """A replacement that is still empty has kept its node, so the members' nodes do not show that a group existed."""
    keeper = KeeperWithFakeMembers({each: empty(each, 1) for each in MEMBERS})
    keeper.ports.records.write_start(decode_genesis(ALL))
    surveyor, shown = keeper.context.surveyor, []
    survey = surveyor.survey_again
    surveyor.survey_again = lambda answers: shown.extend(keeper.progress()["waiting_for"].values()) or survey(answers)
    assert keeper.run_check() == {}
    during_and_after = [*shown, *keeper.progress()["waiting_for"].values()]
    assert ["the member ran before" in why for why in during_and_after] == [True] * 2 * len(MEMBERS)


@pytest.mark.parametrize("is_same_cluster", [True, False])
def test_a_removed_member_that_starts_first_does_not_hide_the_members_that_have_moved(is_same_cluster: bool) -> None:
    """Member 0 was removed long ago, and knows only the first configuration. Its successors' node joins later."""
    moved = Configuration(
        members=tuple(Member(member_id=MemberId(n), directory_id=directory_id(n), voter=True) for n in (3, 4, 5))
    )
    content = DirectoryContent(
        cluster=decode_genesis(ALL).cluster_id.hex() if is_same_cluster else "00",
        last=EntryId(Term(1), LogIndex(20)),
        snapshot_index=LogIndex(0),
        configuration=moved,
        configuration_index=12,
        stopped=None,
    )
    keeper = KeeperWithFakeMembers({MEMBERS[0]: holding(0, ALL)})
    keeper.nodes.content = content
    keeper.directories_found = {member.member_id: member.directory_id for member in moved.members}
    keeper.run_check()
    assert keeper.made == ([3, 4, 5] if is_same_cluster else [])
    keeper.run_check()
    assert (keeper.state.configuration == moved) is is_same_cluster, "the removed member's answer is older"


def test_members_that_fail_block_the_start_whatever_their_ids_are() -> None:
    failing: Any = {MemberId(number): {"state": "failed", "failure": "damaged"} for number in (3, 4, 5)}
    assert blocking_failures(failing, (), None, 3) == [3, 4, 5]


def test_members_on_directories_that_the_configuration_does_not_list_are_no_majority() -> None:
    """Ids are reused after moves, so the directories that earlier members have left may have the voters' ids."""
    left = {each: {**holding(each, ALL), "directory_id": directory_id(each, 1)} for each in MEMBERS[1:]}
    keeper = KeeperWithFakeMembers({MEMBERS[0]: holding(0, ALL), **left})
    keeper.run_check()
    assert not keeper.progress()["started"]


def test_a_keeper_that_knows_a_group_makes_no_other_one() -> None:
    keeper = KeeperWithFakeMembers({MEMBERS[0]: holding(0, ALL), MEMBERS[1]: empty(1, 1), MEMBERS[2]: empty(2, 1)})
    keeper.run_check()
    keeper.says[MEMBERS[0]] = empty(0, 1)
    assert keeper.run_check() == {}
    assert keeper.progress()["began"] != "created"


def test_a_node_that_does_not_answer_may_hold_the_only_data_there_is() -> None:
    """Once a member's is found elsewhere it does not: then the others of a group that was restarted come up."""
    first, second = (RayNode(node_id=name, address=name, labels={}) for name in ("one", "two"))
    full = FoundDirectory(member_id=MEMBERS[0], directory_id=directory_id(0), path="/data", empty=False)

    def check(found: FoundDirectory, *, answered: bool) -> tuple[str | None, list[MemberId]]:
        """Returns the keeper's problem, and the members that it has created or delayed."""
        keeper = KeeperOnFakes(options_of(1))
        ill = NodeReport(node=second, found=(), problem="node two is not well", answered=answered)
        keeper.nodes.reports = [NodeReport(node=first, found=(found,), problem=None), ill]
        keeper.try_check()
        delayed = [each for each, why in keeper.state.waiting_for.items() if "data directory was found" in why]
        return keeper.state.problem, [*keeper.actors.made, *delayed]

    assert check(full, answered=False) == (None, [MEMBERS[0]])
    for found, answered in ((replace(full, empty=True), False), (full, True)):
        problem, members = check(found, answered=answered)
        assert ("two is not well" in str(problem), members) == (True, [])


def test_a_leftover_of_an_earlier_attempt_stays_outside() -> None:
    left = KeeperWithFakeMembers({number: empty(number) for number in (*MEMBERS, MemberId(3))}, members=3)
    assert left.run_check() == dict.fromkeys(MEMBERS, ALL)


def test_a_group_runs_though_one_disk_was_lost() -> None:
    """Its members are a majority; who lost it waits to be replaced."""
    keeper = KeeperWithFakeMembers({MEMBERS[0]: holding(0, ALL), MEMBERS[1]: holding(1, ALL), MEMBERS[2]: empty(2, 1)})
    keeper.run_check()
    assert keeper.progress()["started"]
    assert "`raft-kv --name g member replace 2`" in keeper.progress()["advice"]


class TestMustExist:
    """`must_exist`: no new group is made, whoever is there."""

    def test_empty_members_form_no_group(self) -> None:
        keeper = KeeperWithFakeMembers({number: empty(number) for number in MEMBERS}, must_exist=True)
        with pytest.raises(NotFound, match="no data"):
            keeper.run_check()
        assert (keeper.handed, keeper.ended) == ({}, [*MEMBERS])
        assert keeper.progress()["rejection"][1].searched == ["ten:/d"]

    @pytest.mark.parametrize("has_data", [True, False])
    def test_members_are_made_only_where_there_is_data(self, has_data: bool) -> None:
        """An empty directory of an earlier start is none."""
        keeper = KeeperWithFakeMembers(dict.fromkeys(MEMBERS), must_exist=True)
        keeper.actors.listed = ActorList()
        keeper.directories_found = {MEMBERS[1]: directory_id(1)}
        keeper.has_data = has_data
        with contextlib.suppress(NotFound):
            keeper.run_check()
        assert keeper.made == ([MEMBERS[1]] if has_data else [])
        assert (keeper.progress()["rejection"] is None) == has_data


def test_a_restarted_keeper_does_not_hold_its_group_to_the_members_of_its_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Members were added since, and all actors are gone."""
    keeper = KeeperWithFakeMembers(dict.fromkeys(MEMBERS), expected={"members": 2})
    keeper.ports.records.write_start(decode_genesis(ALL))
    keeper.actors.listed = ActorList()
    keeper.directories_found = {number: directory_id(number) for number in MEMBERS}
    monkeypatch.setattr(keeper.ports.nodes, "read_contents", lambda *_: pytest.fail("the data is judged again"))
    keeper.run_check()
    assert keeper.made == list(MEMBERS)


class TestFailedMembers:
    """A start ends as soon as it cannot succeed any more, and not before."""

    VOTERS = decode_genesis(ALL).configuration

    @staticmethod
    def failed(number: int, wipes: int = 0, *, permanently: bool = True) -> dict[str, Any]:
        why = "its disk is full of holes"
        return {**empty(number, wipes), "state": "failed", "error": why, "failure": why, "permanently": permanently}

    def test_a_majority_of_the_voters_is_needed(self) -> None:
        said = {MEMBERS[0]: self.failed(0), MEMBERS[1]: holding(1, ALL), MEMBERS[2]: None}
        assert blocking_failures(said, (), self.VOTERS, 3) == [], "the third may come"
        said[MEMBERS[2]] = self.failed(2)
        assert blocking_failures(said, (), self.VOTERS, 3) == [0, 2]
        assert blocking_failures(said, (), None, 3) == [0, 2], "also while nobody knows the group's record"

    def test_a_waiting_or_stray_member_has_not_failed(self) -> None:
        waits = {**empty(2), "state": "starting", "error": "its directory is in use", "failure": None}
        for other in (waits, self.failed(2, 1)):
            said = {MEMBERS[0]: self.failed(0), MEMBERS[1]: holding(1, ALL), MEMBERS[2]: other}
            assert blocking_failures(said, (), self.VOTERS, 3) == []

    def test_a_member_that_keeps_failing_or_crashes_has_failed(self) -> None:
        said = {MEMBERS[0]: self.failed(0, permanently=False), MEMBERS[1]: holding(1, ALL)}
        assert blocking_failures(said, (), self.VOTERS, 3) == []
        assert blocking_failures(said, [MEMBERS[2]], self.VOTERS, 3) == [0, 2]

    def test_a_new_group_needs_all(self) -> None:
        said = {MEMBERS[0]: self.failed(0), MEMBERS[1]: empty(1)}
        assert blocking_failures(said, (), None, 3) == [], "the third may hold the group's data"
        assert blocking_failures({**said, MEMBERS[2]: empty(2)}, (), None, 3) == [0]

    def test_the_keeper_says_so_until_it_sees_them_again(self) -> None:
        keeper = KeeperWithFakeMembers({number: self.failed(number) for number in MEMBERS})
        keeper.run_check()
        assert (keeper.progress()["failed"], keeper.progress()["rounds"]) == ([0, 1, 2], 1)
        keeper.says[MEMBERS[0]] = None
        keeper.run_check()
        assert (keeper.progress()["failed"], keeper.progress()["rounds"]) == ([1, 2], 2)
        keeper.says[MEMBERS[1]] = None
        keeper.run_check()
        assert keeper.progress()["failed"] == []


class TestTwoClusters:
    """What was recovered continues, and what it took the place of is rejected for ever."""

    OLD = decode_genesis(ALL)
    LINES = (
        Member(member_id=MEMBERS[0], directory_id=directory_id(0, 1), voter=True),
        Member(member_id=MEMBERS[1], directory_id=EMPTY_SLOT, voter=False),
    )
    NEW = encode_genesis(
        Genesis(
            cluster_id=successor_cluster_id(OLD.cluster_id, "g", LINES, SETTINGS),
            group="g",
            configuration=Configuration(members=LINES),
            settings=SETTINGS,
        )
    )

    def test_a_majority_of_the_old_one_is_no_start(self) -> None:
        """Two nodes came back with disks that were given up for lost; those of the new cluster are yet to come."""
        members = tuple(
            Member(member_id=member, directory_id=directory_id(member, 1), voter=True) for member in MEMBERS
        )
        new = Genesis(
            cluster_id=successor_cluster_id(self.OLD.cluster_id, "g", members, SETTINGS),
            group="g",
            configuration=Configuration(members=members),
            settings=SETTINGS,
        )
        said = {number: holding(number, ALL) for number in MEMBERS[1:]} | {MEMBERS[0]: holding(0, encode_genesis(new))}
        keeper = KeeperWithFakeMembers(dict(of_the_present_cluster(said)))
        keeper.run_check()
        assert not keeper.progress()["started"]

    def test_members_of_the_old_one_have_no_say(self) -> None:
        """Two of them would be a majority of it."""
        said = {MEMBERS[1]: holding(1, ALL), MEMBERS[2]: holding(2, ALL), MEMBERS[0]: holding(0, self.NEW)}
        present = of_the_present_cluster(said)
        assert record_of(present) == self.NEW
        assert newest_configuration(present) == decode_genesis(self.NEW).configuration
        assert of_the_present_cluster({MEMBERS[1]: holding(1, ALL)}) == {MEMBERS[1]: holding(1, ALL)}

    def test_the_unrelated_cluster_with_a_majority_is_chosen(self) -> None:
        """A group was deleted while a node was away, and another one was made under its name. That node is back."""
        old = record_of_directories(directory_id(0, 2), directory_id(1, 2), directory_id(2, 2))
        stray = {**holding(2, old), "directory_id": directory_id(2, 2)}
        said = of_the_present_cluster({MEMBERS[0]: holding(0, ALL), MEMBERS[1]: holding(1, ALL), MEMBERS[2]: stray})
        assert record_of(said) == ALL
        assert newest_configuration(said) == decode_genesis(ALL).configuration
        keeper = KeeperWithFakeMembers(dict(said))
        keeper.run_check()
        assert keeper.progress()["started"]

    def test_no_unrelated_cluster_is_chosen_without_a_majority_of_all_slots(self) -> None:
        """The old one had a single member, which is a majority of itself; of the other one two may be on their way."""
        alone = {**holding(0, record_of_directories(directory_id(0, 2))), "directory_id": directory_id(0, 2)}
        said = {MEMBERS[0]: alone, MEMBERS[1]: holding(1, ALL)}
        with pytest.raises(RuntimeError, match="unrelated Raft clusters"):
            of_the_present_cluster(said)
        assert record_of(of_the_present_cluster({**said, MEMBERS[2]: holding(2, ALL)})) == ALL
