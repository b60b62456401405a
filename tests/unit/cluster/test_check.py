"""How one check of the keeper fails, stops and reports its progress. Whole starts are in tests/simulation/keeper."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import groupby
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest

from raft_actors.cluster import phases
from raft_actors.cluster.keeper.archive_start import Review
from raft_actors.cluster.keeper.plan import NOT_CREATED, Undecided
from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.keeper.state import ActorList, GenerationState
from raft_actors.cluster.keeper.supervisor import SHUTTING_DOWN
from raft_actors.cluster.members.descriptions import SILENT
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode, pin_to_address
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import MemberId
from raft_actors.errors import ArchiveDamaged, ArchiveInUse, ConfigError, NotFound, StartFailed
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id
from tests.unit.cluster.stepped import KeeperOnFakes, running

FIRST = MemberId(0)
NODE, OTHER = (RayNode(node_id=name, address=name, labels={}) for name in ("the keeper's node", "b"))
HEALTHY = NodeReport(node=NODE, found=(), problem=None)
EMPTY = {"state": "uninitialised", "directory_id": directory_id(0), "genesis": None, "error": None}
RECOVERY = RecoveryRecord(number=1, reason="a test", has_old_members=False)


def raises(error: Exception) -> Callable[..., NoReturn]:
    def call(*_: object) -> NoReturn:
        raise error

    return call


class FakeArchive:
    """An archive that is to be restored."""

    decision = cluster = progress = None
    is_pending = True
    extension, warnings = SimpleNamespace(total_s=0.0), ()

    def __init__(self) -> None:
        self.restored, self.releases = options_of(1), 0

    def review(self, reports: Sequence[NodeReport], replaced_cluster: str | None) -> Review:
        return Review(reports, self.restored)

    def acquire(self) -> SimpleNamespace:
        return SimpleNamespace(restores=True, loss=None, source_cluster_id=None, cluster_id=None)

    def apply(self) -> None:
        """Changes no directory."""

    def for_peers(self) -> None:
        """No peer is started."""

    def release(self) -> None:
        self.releases += 1


def plain(**options: Any) -> KeeperOnFakes:
    keeper = KeeperOnFakes(options_of(1, **options))
    keeper.nodes.reports = [HEALTHY]
    return keeper


def archived(recovery: RecoveryRecord | None = None) -> tuple[KeeperOnFakes, Any]:
    keeper = plain(archive=ArchiveOptions(storage_path="/archive"), open_storage=FileStorage.open)
    if recovery is not None:
        keeper.ports.records.write_recovery(recovery)
        keeper.context.read_recovery()
    keeper.context.archive = archive = FakeArchive()
    return keeper, archive


def with_an_empty_member(keeper: KeeperOnFakes, **listed: Any) -> KeeperOnFakes:
    description = EMPTY | {"node_id": NODE.node_id, "node": NODE.address}
    keeper.actors.listed, keeper.actors.says = running(FIRST, **listed), {FIRST: description}
    return keeper


@pytest.mark.parametrize("survey", ["the first", "after the restore", "before a genesis"])
def test_a_silent_node_ends_the_check_while_no_data_is_found(survey: str, caplog: pytest.LogCaptureFixture) -> None:
    keeper, archive = archived()
    reports = [HEALTHY, NodeReport(node=OTHER, found=(), problem="node b did not answer", answered=False)]
    if survey == "after the restore":
        archive.apply = lambda: setattr(keeper.nodes, "reports", reports)
    else:
        keeper.nodes.reports = reports
    if survey == "before a genesis":
        with_an_empty_member(keeper)
    for _ in range(2):
        assert isinstance(keeper.try_check(), Undecided)
    assert (keeper.state.problem, keeper.context.failures.count) == ("node b did not answer", 0)
    assert (keeper.actors.made, keeper.actors.handed) == ([], {})
    assert caplog.messages == ["store=g node b did not answer"]


def test_a_rejection_is_shown_only_after_the_members_are_gone() -> None:
    """The caller that sees the rejection kills the keeper at once."""
    keeper, shown = with_an_empty_member(plain(must_exist=True)), []
    keeper.actors.end = lambda _: shown.append(keeper.progress()["rejection"])
    assert isinstance(keeper.try_check(), NotFound)
    assert (shown, keeper.state.phase, keeper.context.stop.is_set()) == ([None], phases.STOPPED, True)


@pytest.mark.parametrize("step", ["review", "acquire", "apply"])
@pytest.mark.parametrize(("error", "rejects"), [(ConfigError("wrong"), True), (OSError("passing"), False)])
def test_only_our_own_error_about_the_archive_rejects_the_start(step: str, error: Exception, rejects: bool) -> None:
    keeper, archive = archived()
    setattr(archive, step, raises(error))
    assert keeper.try_check() is error
    assert (keeper.state.rejection is error, keeper.context.failures.count, archive.releases) == (
        rejects,
        not rejects,
        1,
    )


def test_our_own_error_about_something_else_is_retried() -> None:
    (listing, _), admitting, error = archived(), plain(), ConfigError("wrong")
    listing.actors.refresh = admitting.nodes.preflight = raises(error)
    for keeper in (listing, admitting):
        assert (keeper.try_check(), keeper.state.rejection, keeper.context.failures.count) == (error, None, 1)
        assert keeper.state.waiting_for == {FIRST: NOT_CREATED}, "`status` needs a row to show the failure in"


@pytest.mark.parametrize(("error", "rejects"), [(ArchiveInUse("x"), True), (ArchiveDamaged("x"), False)])
def test_a_recovery_gives_up_only_if_another_cluster_owns_the_archive(error: Exception, rejects: bool) -> None:
    keeper, archive = archived(RECOVERY)
    archive.acquire = raises(error)
    assert (keeper.try_check(), keeper.state.rejection is error) == (error, rejects)


def test_recover_after_s_without_an_archive_rejects_the_start() -> None:
    keeper = plain(recover_after_s=60)
    keeper.try_check()
    assert "give a storage_path" in str(keeper.state.rejection)


@pytest.mark.parametrize("has_another_node", [True, False])
def test_the_keeper_leaves_a_draining_node_after_its_members(
    has_another_node: bool, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = [replace(NODE, draining=True), replace(OTHER, draining=not has_another_node)]
    keeper, evacuated_before = with_an_empty_member(plain(), nodes=nodes), []
    keeper.nodes.leave = lambda: evacuated_before.extend(keeper.actors.evacuated)
    keeper.try_check()
    assert keeper.actors.evacuated == [([FIRST], [])]
    assert evacuated_before == (keeper.actors.evacuated if has_another_node else [])
    assert "repair=evacuate members [0] are restarted, because Ray is draining" in caplog.text
    assert ("the keeper restarts on another node, because Ray is draining" in caplog.text) == has_another_node


def test_the_phase_follows_the_start() -> None:
    (keeper, archive), during_download = archived(), []
    state = keeper.state
    assert (plain().state.phase, state.phase) == (phases.STARTING_MEMBERS, phases.CHECKING_ARCHIVE)
    archive.apply = lambda: during_download.append(keeper.progress()["phase"])
    keeper.check()
    assert (during_download, keeper.actors.made, state.began) == ([phases.RESTORING], [FIRST], "restored")
    state.has_seen_majority = True
    assert state.phase == phases.STARTING_MEMBERS
    state.generation = GenerationState.SETTLED
    assert state.phase == phases.SUPERVISING


def shown_during_a_check(keeper: KeeperOnFakes, *fields: str) -> list[tuple[Any, ...]]:
    """Reads `progress` at each call and return in the keeper's code, as another thread may. Returns the changes."""
    shown: list[Any] = []
    profiler = sys.getprofile()
    sys.setprofile(lambda frame, *_: "/cluster/keeper/" in frame.f_code.co_filename and shown.append(keeper.progress()))
    try:
        keeper.try_check()
    finally:
        sys.setprofile(profiler)
    return [values for values, _ in groupby(tuple(each[name] for name in fields) for each in shown)]


@pytest.mark.parametrize("failing", [None, "read_cluster", "read_settings", "read_start"])
def test_a_restarted_keeper_does_not_show_a_completed_recovery_as_running(failing: str | None) -> None:
    """A `start` that sees the phase of a recovery returns "recovered", and warns of the recovery's loss."""
    keeper, _ = archived(replace(RECOVERY, loss="writes were lost last week", is_complete=True))
    keeper.actors.listed, keeper.actors.says = running(FIRST), {FIRST: None}
    if failing is not None:
        setattr(keeper.ports.records, failing, raises(OSError("the head does not answer")))
    later = [] if failing else [(phases.STARTING_MEMBERS,)]
    assert shown_during_a_check(keeper, "phase") == [(phases.CHECKING_ARCHIVE,), *later]


def test_the_answers_of_one_round_are_shown_together() -> None:
    keeper = plain()
    keeper.actors.listed, keeper.actors.says = running(FIRST), {FIRST: None}
    assert shown_during_a_check(keeper, "rounds", "waiting_for") == [(0, {}), (1, {FIRST: SILENT})]


def test_a_member_is_said_to_wait_for_ray_only_once_it_has_been_created() -> None:
    failing, working = plain(), plain()
    failing.actors.create = raises(OSError("not created"))
    failing.try_check()
    working.check()
    assert failing.state.waiting_for == {FIRST: NOT_CREATED}
    assert "Ray has not started the member" in working.state.waiting_for[FIRST]


def genesis_with_id(cluster_id: bytes) -> Genesis:
    members = (Member(member_id=FIRST, directory_id=directory_id(0), voter=True),)
    return Genesis(cluster_id=cluster_id, group="g", configuration=Configuration(members=members), settings=b"")


@pytest.mark.parametrize(("cluster", "is_opened"), [("restored", True), ("replaced", False)])
def test_an_interrupted_restore_opens_no_directory_of_another_cluster(cluster: str, is_opened: bool) -> None:
    """The restored member waits for its dead node, and another node brings a directory."""
    keeper, _ = archived()
    waiting = ActorState(state="RESTARTING", node_id="dead", pin=pin_to_address("dead"))
    keeper.actors.listed = ActorList(members=frozenset({FIRST}), misplaced={FIRST: [waiting]})
    keeper.ports.records.write_cluster(b"restored".hex())
    genesis = genesis_with_id(cluster.encode())
    found = FoundDirectory(member_id=FIRST, directory_id=directory_id(0), empty=False, path="/data", genesis=genesis)
    keeper.nodes.reports = [replace(HEALTHY, found=(found,))]
    keeper.check()
    assert keeper.actors.made == ([FIRST] if is_opened else [])


class TestARootThatDoesNotExpand:
    HOMELESS = replace(HEALTHY, group_path="/work/~/.raft_actors/g", unexpanded_root="~/.raft_actors")

    @pytest.mark.parametrize("has_joined_late", [False, True])
    def test_gets_no_new_store(self, has_joined_late: bool) -> None:
        keeper = with_an_empty_member(plain()) if has_joined_late else plain()
        keeper.nodes.reports = [self.HOMELESS]
        assert isinstance(rejection := keeper.try_check(), StartFailed)
        assert "'~/.raft_actors' does not fully expand" in str(rejection)
        assert (keeper.actors.made, keeper.actors.handed) == ([], {})

    def test_does_not_matter_on_a_node_without_a_member(self) -> None:
        keeper = plain(placement=({"disk": "yes"},))
        keeper.nodes.reports = [self.HOMELESS, replace(HEALTHY, node=replace(OTHER, labels={"disk": "yes"}))]
        keeper.check()
        assert (keeper.actors.made, keeper.progress()["warnings"]) == ([FIRST], [])

    @pytest.mark.parametrize("data", ["on the node", "in the archive"])
    def test_is_a_warning_for_an_existing_store(self, data: str) -> None:
        found = FoundDirectory(member_id=FIRST, directory_id=directory_id(0), empty=False, path="/data")
        keeper, directories = (plain(), (found,)) if data == "on the node" else (archived()[0], ())
        keeper.nodes.reports = [replace(self.HOMELESS, found=directories)]
        keeper.check()
        (warning,) = keeper.progress()["warnings"]
        assert "/work/~/.raft_actors/g" in warning
        assert keeper.actors.made == [FIRST]


class TestAShutdown:
    """The shutdown begins while a check is running."""

    def test_lets_the_check_create_no_member(self) -> None:
        keeper = plain()
        keeper.nodes.preflight = lambda _: keeper._begin_to_stop() or {}
        assert isinstance(keeper.try_check(), Undecided)
        progress = keeper.progress()
        assert (keeper.actors.made, progress["phase"], progress["problem"]) == ([], phases.STOPPED, SHUTTING_DOWN)

    def test_lets_the_check_move_no_member(self) -> None:
        keeper = with_an_empty_member(plain(), nodes=[replace(NODE, draining=True)])
        del keeper.context.reconcile
        keeper.context.reconciler.reconcile = raises(AssertionError("a member may be moved"))
        keeper.state.has_seen_majority, keeper.state.genesis = True, genesis_with_id(bytes(16))
        keeper._begin_to_stop()
        keeper.check()
        assert keeper.actors.evacuated == []

    def test_ends_the_wait_for_the_names_of_killed_members(self) -> None:
        (keeper, _), questions = archived(replace(RECOVERY, has_old_members=True)), []

        def any_exist() -> bool:
            questions.append(keeper.context.now_s())
            keeper.ports.clock.seconds += 1
            keeper._begin_to_stop()
            return True

        keeper.actors.listed, keeper.actors.any_exist = running(FIRST), any_exist
        failure = keeper.try_check()
        assert (len(questions), type(failure), keeper.actors.ended, keeper.actors.made) == (1, Undecided, [FIRST], [])

    def test_lets_the_check_record_no_step_of_a_recovery(self) -> None:
        keeper, _ = archived(begun := replace(RECOVERY, has_old_members=True))
        keeper._begin_to_stop()
        keeper.check()
        assert keeper.ports.records.read_recovery() == begun
