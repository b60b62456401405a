"""A start of a stopped group must name the archive that the group has had. Without Ray."""

from __future__ import annotations

import os
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raft_actors.cluster.keeper.plan import Undecided
from raft_actors.cluster.nodes import FoundDirectory, NodeReport, RayNode
from raft_actors.cluster.settings.attachment import require_same_archive
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import EntryId, MemberId
from raft_actors.errors import ConfigError
from raft_actors.storage import directory
from raft_actors.storage.inspection import DirectoryContent
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id
from tests.unit.cluster.stepped import KeeperOnFakes, running

pytestmark = pytest.mark.quick

A, B = "s3://bucket/a/g", "s3://bucket/b/g"
OLD, NEW = EntryId(1, 90), EntryId(2, 50)


def demanded_path(directories, storage_path=None, **others):
    archive = storage_path and ArchiveOptions(storage_path=storage_path)
    options = replace(options_of(3), archive=archive, open_storage=FileStorage.open, **others)
    try:
        return require_same_archive(options, directories)
    except ConfigError as error:
        return error.details["storage_path"]


@pytest.mark.parametrize("storage_path", [None, "s3://bucket/b"])
def test_leaving_the_archive_needs_detach(storage_path):
    assert demanded_path([(NEW, A)] * 3, storage_path) == "s3://bucket/a"
    assert demanded_path([(NEW, A)] * 3, storage_path, detach=True) is None


def test_keeping_the_archive_or_getting_a_first_one_needs_nothing():
    assert demanded_path([(NEW, A)] * 3, "s3://bucket/a") is None
    assert demanded_path([(NEW, None)] * 3, "s3://bucket/a") is None
    assert demanded_path([]) is None


def test_a_folder_may_be_spelled_with_or_without_the_home():
    assert demanded_path([(NEW, "~/archives/g")], os.path.expanduser("~/archives")) is None


def test_the_newest_log_outweighs_the_directories_of_removed_members():
    assert demanded_path([(OLD, None), (NEW, A), (OLD, None)]) == "s3://bucket/a"
    assert demanded_path([(OLD, A), (NEW, None), (OLD, A)]) is None
    assert demanded_path([(OLD, A), (NEW, B), (OLD, A)], "s3://bucket/a") == "s3://bucket/b"


def test_in_doubt_the_archive_counts():
    assert demanded_path([(NEW, None), (NEW, A), (NEW, None)]) == "s3://bucket/a"
    assert demanded_path([(None, A)]) == "s3://bucket/a"


@pytest.mark.parametrize("detach", [False, True])
def test_the_keeper_creates_a_member_without_the_archive_only_if_asked(detach):
    keeper = KeeperOnFakes(replace(options_of(1), detach=detach))
    found = FoundDirectory(member_id=MemberId(0), directory_id=directory_id(0), empty=False, path="/data", archive=A)
    keeper.nodes.reports = [NodeReport(node=RayNode(node_id="a", address="a", labels={}), found=(found,), problem=None)]
    assert isinstance(keeper.try_check(), ConfigError) is not detach
    assert keeper.actors.made == ([0] if detach else [])


def found_on_a_node(keeper, archives):
    """Shows the keeper these members' directories, each with the archive of its last start."""
    found = tuple(
        FoundDirectory(member_id=MemberId(each), directory_id=directory_id(each), empty=False, path="/d", archive=name)
        for each, name in archives.items()
    )
    keeper.nodes.reports = [NodeReport(node=RayNode(node_id="a", address="a", labels={}), found=found, problem=None)]


@pytest.mark.parametrize("has_started", [False, True])
def test_only_a_complete_start_is_not_checked_again_by_the_next_process_of_its_keeper(has_started):
    crashed = KeeperOnFakes(options_of(1))
    if has_started:
        one = Configuration(members=(Member(member_id=MemberId(0), directory_id=directory_id(0), voter=True),))
        crashed.ports.records.write_start(Genesis(cluster_id=bytes(16), group="g", configuration=one, settings=b""))
    keeper = KeeperOnFakes(options_of(1), crashed.ports)
    found_on_a_node(keeper, {0: A})
    assert isinstance(keeper.try_check(), ConfigError) is not has_started
    assert keeper.actors.made == ([0] if has_started else [])


@pytest.mark.parametrize("knows_configuration", [False, True])
@pytest.mark.parametrize(("running_last", "late_last"), [(OLD, NEW), (NEW, OLD), (None, OLD)])
def test_a_directory_that_joins_the_start_late_is_checked_too(knows_configuration, running_last, late_last):
    """Member 0 has no archive, and runs already. It has missed the start that added one, or member 1 has missed the
    start that left it."""
    keeper = KeeperOnFakes(options_of(3))
    keeper.actors.listed = running(MemberId(0))
    if knows_configuration:
        members = (Member(member_id=MemberId(each), directory_id=directory_id(each), voter=True) for each in range(3))
        keeper.state.configuration = Configuration(members=tuple(members))
    if running_last is not None:
        keeper.actors.rows = {0: {"state": "running", "last_term": running_last.term, "last_index": running_last.index}}
    keeper.nodes.content = Mock(spec=DirectoryContent, last=late_last, cluster=None)
    found_on_a_node(keeper, {0: None, 1: A})
    outcome = type(keeper.try_check()), keeper.actors.made, keeper.actors.ended
    expected = {OLD: (ConfigError, [], [0]), NEW: (type(None), [1], []), None: (Undecided, [], [])}
    assert outcome == expected[running_last]


def test_a_directory_does_not_own_an_archive_that_another_cluster_has_taken(tmp_path):
    path = str(tmp_path)
    assert directory.owned_archive(path) is None
    directory.exchange_archive_path(path, A)
    assert directory.owned_archive(path) == A
    directory.write_superseded(path, (A, "00000001-abc"), "taken")
    assert directory.owned_archive(path) is None
