"""A keeper's restore of a group that has lost its majority: the real steps, real directories and a bucket in memory."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.owners import Waiting
from raft_actors.archive.starting import Action, LocalData, RecoveryStarter, Starter, StartPlan, Survivor
from raft_actors.cluster.keeper.lost_majority import lost_voters, reason_to_recover
from raft_actors.cluster.keeper.plan import Undecided
from raft_actors.cluster.keeper.records import RecoveryRecord, options_after
from raft_actors.cluster.keeper.recovery import spread_before_the_loss
from raft_actors.cluster.keeper.state import ActorList, Answers, KeeperState, SearchResult
from raft_actors.cluster.nodes import ActorState, pin_to_address
from raft_actors.cluster.restore import attempt
from raft_actors.cluster.restore.ports import SESSION
from raft_actors.cluster.restore.sources import survivor_slots
from raft_actors.cluster.settings.options import NEWEST
from raft_actors.config import ArchiveOptions
from raft_actors.core.effects import Append, HardState
from raft_actors.core.entries import Genesis
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import ArchiveDamaged, ArchiveInUse, ConfigError, RecoveryRejected, StorageFailed
from raft_actors.storage import restoring
from raft_actors.storage.directory import write_stopped
from raft_actors.storage.restoring import RestoreWriter
from raft_actors.storage.starts import record_start
from raft_actors.storage.wal import FileStorage
from tests.support.archive import rig
from tests.support.cluster.options import options_of
from tests.unit.cluster import archive_site
from tests.unit.cluster.archive_site import DEAD_S, FIRST, Died, InProcess, Site, voters

site = archive_site.site
HERE = {SESSION: "here"}
RECORD = RecoveryRecord(number=1, reason="a test", has_old_members=False)
OPTIONS = options_of(3, archive=ArchiveOptions(storage_path="/archive"), open_storage=FileStorage.open)

each_starter = pytest.mark.parametrize("kind", [Starter, RecoveryStarter])


class TestTheSource:
    @pytest.fixture
    def old(self) -> rig.Leader:
        return rig.Path().running(about=HERE)

    def starter(
        self, old: rig.Leader, *survivors: Survivor, local: Sequence[LocalData] = (), kind: Any = RecoveryStarter
    ) -> Starter:
        path, minority = old.path, [LocalData(cluster_id=each.cluster_id, has_majority=False) for each in survivors]
        others = {"wall_clock_us": path.now_us, "local": local or minority, **path.environment}
        return kind(path.bucket, path.options(about=HERE), survivors=survivors, **others)

    def survivor(self, old: rig.Leader, entries: int, terms: int = 0) -> Survivor:
        end = old.history.committed()
        last = EntryId(Term(end.term + terms), LogIndex(end.index + entries))
        starts = {old.options.start_id: last}
        content = {"settings": b"", "configuration": voters(3), "has_joined": True, "last": last, "starts": starts}
        return Survivor(member_id=FIRST, position=0, cluster_id=old.cluster_id, **content)

    def plan(self, old: rig.Leader, starter: Starter) -> StartPlan:
        while isinstance(plan := complete(starter.poll()), Waiting):
            old.path.now_s += 1
        return plan

    @each_starter
    @pytest.mark.parametrize(
        ("entries", "terms", "is_chosen"), [(1, 0, True), (1, 1, True), (0, 0, False), (-1, 0, False), (5, -1, False)]
    )
    def test_is_the_survivor_only_if_it_holds_more(
        self, old: rig.Leader, entries: int, terms: int, is_chosen: bool, kind: Any
    ) -> None:
        plan = self.plan(old, self.starter(old, self.survivor(old, entries, terms), kind=kind))
        assert (plan.action, plan.survivor is not None, plan.point is None) == (Action.RESTORE, is_chosen, is_chosen)
        assert plan.needs_flush == is_chosen

    @each_starter
    def test_is_the_best_survivor(self, old: rig.Leader, kind: Any) -> None:
        survivors = [self.survivor(old, entries) for entries in (1, 3, 2)]
        assert self.plan(old, self.starter(old, *survivors, kind=kind)).survivor == survivors[1]

    @each_starter
    def test_is_not_a_survivor_of_another_history(self, old: rig.Leader, kind: Any) -> None:
        survivor = self.survivor(old, 100, 100)
        old.path.now_s += DEAD_S
        assert old.resume().flush(1)  # on clones of the disks, because the survivor does not know that start
        assert self.plan(old, self.starter(old, survivor, kind=kind)).survivor is None
        old.path.running(take_over=True)
        assert self.plan(old, self.starter(old, survivor, kind=kind)).survivor is None

    @each_starter
    @pytest.mark.parametrize("has_joined", [True, False])
    def test_is_a_survivor_of_an_unfinished_restore_only_if_it_has_joined(
        self, old: rig.Leader, kind: Any, has_joined: bool
    ) -> None:
        first = self.plan(old, self.starter(old, self.survivor(old, 1), kind=kind))
        complete(first.begin_generation(b"n" * 16))
        survivor = replace(self.survivor(old, 3 if has_joined else -3), cluster_id=b"n" * 16, has_joined=has_joined)
        assert self.plan(old, self.starter(old, survivor, kind=kind)).survivor == (survivor if has_joined else None)

    def test_is_no_survivor_for_a_start_if_nothing_is_archived(self) -> None:
        """Nothing then limits how far the survivor lags, so the start waits for a majority."""
        old = rig.Path().start(about=HERE)
        plan = self.plan(old, self.starter(old, self.survivor(old, 0), kind=Starter))
        assert (plan.action, plan.is_deferred) == (Action.RESUME, True)

    def test_is_the_survivor_if_a_start_repeats_a_restore_point(self, old: rig.Leader) -> None:
        point = old.path.survey().points[-1].name
        assert self.plan(old, self.starter(old, self.survivor(old, 1), kind=partial(Starter, point=point))).point
        old = old.path.running(point=point, about=HERE, take_over=True)
        plan = self.plan(old, self.starter(old, self.survivor(old, 1), kind=partial(Starter, point=point)))
        assert (plan.is_repetition, plan.survivor) == (True, self.survivor(old, 1))

    @pytest.mark.parametrize(("members", "slots"), [(None, [0, 1, 2]), (1, [2]), (2, [1, 2]), (5, [0, 1, 2, 3, 4])])
    def test_keeps_its_id_in_a_group_of_any_size(self, old: rig.Leader, members: Any, slots: list[int]) -> None:
        options = OPTIONS if members is None else replace(OPTIONS, members=members, expected={"members": members})
        assert sorted(survivor_slots(options, replace(self.survivor(old, 1), member_id=MemberId(2)))) == slots

    def test_holds_what_the_lost_members_flush_while_the_recovery_waits(self, old: rig.Leader) -> None:
        starter = self.starter(old, self.survivor(old, 1))
        assert isinstance(complete(starter.poll()), Waiting), "the owner ran in this Ray cluster, and may be alive"
        assert old.flush(2)
        plan = self.plan(old, starter)
        assert (plan.survivor, plan.restored()[1].last) == (None, old.history.committed())

    def test_is_not_needed_if_the_majority_has_returned(self, old: rig.Leader) -> None:
        old.history.write(2)
        assert self.plan(old, self.starter(old, self.survivor(old, 0), local=old.local)).action is Action.RESUME

    def test_is_verified_before_the_lost_members_are_superseded(self, old: rig.Leader) -> None:
        name = old.path.names("log-")[-1]
        old.path.bucket.objects[name] += b"damage"
        with pytest.raises(ArchiveDamaged, match=name):
            self.plan(old, self.starter(old))
        assert old.flush(1)

    def test_is_never_an_empty_store_if_the_archive_has_vanished(self, old: rig.Leader) -> None:
        old.path.bucket.objects.clear()
        for survivors in ([], [self.survivor(old, 1)]):
            with pytest.raises(RecoveryRejected, match="holds no state of this store"):
                self.plan(old, self.starter(old, *survivors))


class TestTheSteps:
    def add_survivor(self, site: Site) -> int:
        """Gives the first node one of three directories, with two entries more than the archive. Returns its end."""
        history, path = site.old.history, str(site.root / "g" / "0")
        history.write(2)
        storage = FileStorage.open(path, group="g", member_id=FIRST, segment_bytes_max=4096, allow_unsafe_data_dir=True)
        storage.write_genesis(Genesis(cluster_id=site.old.cluster_id, group="g", configuration=voters(3), settings=b""))
        storage.write([HardState(term=history.term, voted_for=None), Append(entries=tuple(history.entries))])
        storage.close()
        record_start(path, site.old.options.start_id, GENESIS_ID, {})
        return len(history.entries)

    def recover(self, site: Site) -> InProcess:
        start = InProcess(site, site.options(), "recovery", is_recovery=True)
        start.prepare(site.reports(), lambda: True)
        return start

    @pytest.mark.parametrize("steps", [*range(6), -2])
    def test_keep_the_survivors_log_wherever_the_keeper_dies(self, site: Site, steps: int) -> None:
        end, before = self.add_survivor(site), site.content()
        if steps >= 0:
            site.steps_left = steps
            with pytest.raises(Died):
                self.recover(site)
        site.steps_left = -2
        start = self.recover(site)
        assert start.decision is not None
        assert f"member 0, which ends at log entry {end} (the archive ends at log entry {end - 2}," in str(
            start.decision.loss
        )
        assert (site.content().last.index, start.waits, len(site.aside())) == (end + 1, [], 1)
        assert site.content().cluster != before.cluster
        assert site.owner_of_the_directory() == site.path.survey().listing.highest_owner
        assert all(each and each.has_survivors for each in site.successions)

    def start_after_the_wait(self, site: Site, **options: Any) -> InProcess:
        start = InProcess(site, site.options(**options), "keeper")
        start._minority_until_s = 0.0
        start.prepare(site.reports(), lambda: True)
        return start

    @pytest.mark.parametrize("steps", [*range(6), -2])
    def test_of_a_start_keep_the_survivors_log_too(self, site: Site, steps: int) -> None:
        end = self.add_survivor(site)
        with pytest.raises(Undecided, match="minority"):
            site.start()
        if steps >= 0:
            site.steps_left = steps
            with pytest.raises(Died):
                self.start_after_the_wait(site)
        site.steps_left = -2
        start = self.start_after_the_wait(site)
        assert f"restored from the data of member 0, which ends at log entry {end} " in start.warnings[0]
        assert (site.content().last.index, len(site.aside())) == (end + 1, 1)

    def test_complete_the_rename_if_the_keeper_dies_after_the_survivors_quarantine(self, site: Site) -> None:
        end = self.add_survivor(site)
        with mock.patch.object(restoring, "rename_into_place", side_effect=Died), pytest.raises(Died):
            self.start_after_the_wait(site)
        assert not site.reports()[0].found
        with pytest.raises(Undecided, match="interrupted restore"):
            self.start_after_the_wait(site)
        self.start_after_the_wait(site)
        assert (site.content().last.index, len(site.aside())) == (end + 1, 1)
        assert site.owner_of_the_directory() == site.path.survey().listing.highest_owner

    @pytest.mark.parametrize("gives_up", [True, False])
    def test_of_a_start_leave_the_choice_to_the_user_if_the_survivors_disk_is_full(
        self, site: Site, gives_up: bool
    ) -> None:
        end, before = self.add_survivor(site), site.content()
        with (
            mock.patch.object(RestoreWriter, "finish", side_effect=OSError(errno.ENOSPC, "No space left on device")),
            pytest.raises(StorageFailed, match=r"member 0 has writes.*No space left.*point='newest'"),
        ):
            self.start_after_the_wait(site)
        assert site.content() == before
        self.start_after_the_wait(site, restore_point=NEWEST if gives_up else None)
        assert site.content().last.index == (end - 1 if gives_up else end + 1)

    @pytest.mark.parametrize(
        "options", [{"restore_from": ArchiveOptions(storage_path="/other")}, {"expected": {"settings": "00"}}]
    )
    def test_of_a_start_check_its_options_against_the_survivor(self, site: Site, options: Any) -> None:
        self.add_survivor(site)
        before = site.content(), dict(site.path.bucket.objects)
        with pytest.raises(ConfigError):
            self.start_after_the_wait(site, **options)
        assert (site.content(), site.path.bucket.objects) == before

    def test_skip_a_survivor_that_has_stopped_after_a_failure(self, site: Site) -> None:
        end = self.add_survivor(site)
        write_stopped(str(site.root / "g" / "0"), "its state differs")
        self.recover(site)
        assert site.content().last.index == end - 1

    @pytest.mark.parametrize(("session", "error"), [("old", Undecided), ("another", ArchiveInUse)])
    def test_wait_for_lost_members_but_not_for_another_cluster(
        self, site: Site, monkeypatch: pytest.MonkeyPatch, session: str, error: Any
    ) -> None:
        site.session, wait = session, attempt.RestoreAttempt.with_retries

        def while_the_owner_runs(self: attempt.RestoreAttempt, step: Any) -> Any:
            site.old.run(8)
            return wait(self, step)

        monkeypatch.setattr(attempt, "POLL_S", 0.0)
        monkeypatch.setattr(site.clock, "now_s", lambda: site.path.now_s)
        monkeypatch.setattr(attempt.RestoreAttempt, "with_retries", while_the_owner_runs)
        with pytest.raises(error):
            self.recover(site)
        assert site.old.flush(1)


def test_a_cluster_that_its_own_start_has_replaced_never_takes_the_archive_back() -> None:
    path = rig.Path()
    old, options = path.running(), path.options()
    plan = path.plan(options, take_over=True)
    complete(plan.begin_generation(b"n" * 16))
    outdated = rig.Leader(path, old.cluster_id, rig.History(old.history.entries), options)
    for _ in range(5):
        outdated.step()
    assert (outdated.uploader.status.successor is not None, path.survey().listing.highest_owner) == (True, 2)


def test_a_recovery_is_a_new_start_that_repeats_no_request_of_the_first() -> None:
    first = replace(OPTIONS, take_over=True, restore_point="1-1-abcdef", expected={"members": 3})
    one, again, two = (options_after(replace(RECORD, number=number), first) for number in (1, 1, 2))
    assert (one.take_over, one.restore_point, one.expected) == (False, None, {})
    ids = [each.archive and each.archive.start_id for each in (first, one, again, two)]
    assert (ids[1] == ids[2], len(set(ids))) == (True, 3)


@pytest.mark.parametrize(("recover_after_s", "is_lost"), [(None, False), (60, True)])
def test_a_group_with_a_placement_waits_for_its_disks_unless_told_otherwise(
    recover_after_s: Any, is_lost: bool
) -> None:
    options = replace(OPTIONS, placement=({},) * 3, recover_after_s=recover_after_s)
    gone = frozenset(map(MemberId, (1, 2)))
    state = KeeperState(options=options, configuration=voters(3), actors=ActorList(members=gone))
    state.last_search = SearchResult(frozenset(member.directory_id for member in voters(3).members[1:]))
    assert bool(lost_voters(state, Answers())) == is_lost
    state.is_recovery_requested = True
    assert reason_to_recover(state, sorted(gone), 59) is None


@pytest.mark.parametrize("ids", [(0, 1, 2), (1, 2, 3), (3, 4, 5)])
@pytest.mark.parametrize("dead", [1, 2])
def test_without_a_configuration_the_voters_are_the_members_that_have_actors(ids: Any, dead: int) -> None:
    """The members that are left have not answered yet. After moves, no member may have one of the first ids."""
    waiting = {
        member_id: [ActorState(state="RESTARTING", node_id="gone", pin=pin_to_address(f"10.0.0.{member_id}"))]
        for member_id in ids[:dead]
    }
    actors = ActorList(members=frozenset(ids), peers=frozenset(ids[dead:]), misplaced=waiting)
    state = KeeperState(options=OPTIONS, actors=actors)
    assert lost_voters(state, Answers()) == ([] if dead == 1 else list(ids[:2]))
    survivor: Any = {"node": "head"}
    assert spread_before_the_loss(state, Answers(descriptions={ids[2]: survivor})) == dead + 1
    survivor = {"node": f"10.0.0.{ids[0]}"}  # a node with a dead node's address is the same machine
    assert spread_before_the_loss(state, Answers(descriptions={ids[2]: survivor})) == dead


def test_recover_after_s_needs_some_seconds() -> None:
    with pytest.raises(ConfigError, match="at least 5 seconds"):
        replace(OPTIONS, recover_after_s=1)
