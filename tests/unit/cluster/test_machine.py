"""Single transitions of the keeper's state machine. Whole starts are in tests/simulation/keeper."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster import phases
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper.machine import step
from raft_actors.cluster.keeper.observations import (
    DONE,
    ActorsListed,
    ArchiveAcquired,
    ContentsRead,
    Described,
    Failed,
    Surveyed,
)
from raft_actors.cluster.keeper.plan import NOT_CREATED
from raft_actors.cluster.keeper.stages.first_members import Choice
from raft_actors.cluster.keeper.state import Check, KeeperState, Stage
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode, pin_to_address
from raft_actors.config import ArchiveOptions
from raft_actors.core.types import GENESIS_ID, LogIndex, MemberId
from raft_actors.errors import ConfigError, NotFound
from raft_actors.storage.inspection import Holds
from raft_actors.storage.wal import FileStorage
from tests.simulation.rig.disks import directory_id
from tests.unit.cluster.options import options_of

FIRST = MemberId(0)
NODE, OTHER = (RayNode(node_id=name, address=name, labels={}) for name in "ab")
EMPTY: Any = {"state": "uninitialised", "directory_id": directory_id(0), "genesis": None, "error": None, "node_id": "a"}
PLAIN = KeeperState(options=options_of(1))
ARCHIVED = KeeperState(
    options=options_of(1, archive=ArchiveOptions(storage_path="/archive"), open_storage=FileStorage.open)
)


@pytest.mark.parametrize("stage", [Stage.SEARCHING, Stage.SEARCHING_AGAIN, Stage.CONFIRMING_NO_DATA])
def test_a_silent_node_ends_the_check_while_no_data_is_found(stage: Stage) -> None:
    silent = NodeReport(node=OTHER, found=(), problem="node b did not answer", answered=False)
    reports = [NodeReport(node=NODE, found=(), problem=None), silent]
    state = replace(ARCHIVED, stage=stage, check=Check(descriptions={FIRST: EMPTY}, reports=reports, notes=Choice()))
    state, actions = step(state, Surveyed(reports), 0.0)
    assert (state.stage, state.problem) == (Stage.IDLE, silent.problem)
    assert actions == [do.Warn("node b did not answer"), do.FinishCheck()]


def test_a_rejection_is_shown_only_after_the_members_are_gone() -> None:
    """The caller that sees the rejection kills the keeper at once."""
    check = Check(descriptions={FIRST: EMPTY})
    state = KeeperState(options=options_of(1, must_exist=True), stage=Stage.CONFIRMING_NO_DATA, check=check)
    state, actions = step(state, Surveyed([]), 0.0)
    assert (state.rejection, actions) == (None, [do.EndMember(FIRST)])
    state, actions = step(state, DONE, 0.0)
    assert (type(state.rejection), state.phase, actions) == (NotFound, phases.STOPPED, [do.Stop()])


def test_only_our_own_error_about_the_archive_rejects_the_start() -> None:
    ours, other = ConfigError("wrong"), OSError("passing")
    assert step(replace(ARCHIVED, stage=Stage.ADMITTING), Failed(ours), 0.0)[0].stage is Stage.REJECTING
    assert step(replace(ARCHIVED, stage=Stage.ADMITTING), Failed(other), 0.0)[1] == [
        do.ReleaseArchive(),
        do.FinishCheck(other),
    ]
    for state in (replace(ARCHIVED, stage=Stage.LISTING), replace(PLAIN, stage=Stage.ADMITTING)):
        assert step(state, Failed(ours), 0.0)[1] == [do.FinishCheck(ours)]


@pytest.mark.parametrize("has_another_node", [True, False])
def test_the_keeper_leaves_a_draining_node_after_its_members(has_another_node: bool) -> None:
    nodes = [replace(NODE, draining=True), replace(OTHER, draining=not has_another_node)]
    state = replace(PLAIN, stage=Stage.DESCRIBING, actors=ActorsListed(nodes=nodes, own_node_id="a"))
    _, actions = step(state, Described(descriptions={FIRST: EMPTY}), 0.0)
    assert actions == [do.Evacuate([FIRST], []), *([do.Exit()] if has_another_node else [])]


def test_the_phase_follows_the_start() -> None:
    assert (PLAIN.phase, ARCHIVED.phase) == (phases.STARTING_MEMBERS, phases.CHECKING_ARCHIVE)
    state, _ = step(replace(ARCHIVED, stage=Stage.ACQUIRING_ARCHIVE), ArchiveAcquired(restores=True), 0.0)
    assert state.phase == phases.RESTORING
    state = replace(state, actors=state.actors.after_creating(FIRST, {}), has_run=True, is_pending=True)
    assert (state.phase, replace(state, is_pending=False).phase) == (phases.STARTING_MEMBERS, phases.SUPERVISING)


def test_a_member_is_said_to_wait_for_ray_only_once_it_has_been_created() -> None:
    survey = Surveyed([NodeReport(node=NODE, found=(), problem=None)])
    state = replace(PLAIN, stage=Stage.SEARCHING_AGAIN, check=Check(reports=survey.reports, notes=Choice()))
    state, (create,) = step(replace(state, waiting_for={FIRST: NOT_CREATED}), survey, 0.0)
    assert isinstance(create, do.CreateMember)
    assert step(state, Failed(OSError("not created")), 0.0)[0].waiting_for == {FIRST: NOT_CREATED}
    assert "Ray has not started the member" in step(state, DONE, 0.0)[0].waiting_for[FIRST]


@pytest.mark.parametrize(("cluster", "is_opened"), [("restored", True), ("replaced", False)])
def test_an_interrupted_restore_opens_no_directory_of_another_cluster(cluster: str, is_opened: bool) -> None:
    """The restored member waits for its dead node, and another node brings a directory."""
    waiting = ActorState(state="RESTARTING", node_id="dead", pin=pin_to_address("dead"))
    actors = ActorsListed(members=frozenset({FIRST}), misplaced={FIRST: [waiting]}, cluster="restored")
    found = FoundDirectory(member_id=FIRST, directory_id=directory_id(0), empty=False, path="/data")
    state = replace(ARCHIVED, stage=Stage.SEARCHING, actors=actors)
    state, actions = step(state, Surveyed([NodeReport(node=NODE, found=(found,), problem=None)]), 0.0)
    assert actions == [do.ReadContents([(NODE, found)])]
    holds = Holds(cluster=cluster, last=GENESIS_ID, snapshot_index=LogIndex(0), stopped=None)
    assert bool(step(state, ContentsRead([holds]), 0.0)[1]) == is_opened
