"""How a start chooses between local data and the archive, and waits for the archive's previous owner.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there. `path.plan(local=...)` acquires ownership, and decides to create, adopt, resume or restore.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace

import pytest

from raft_actors.archive import formats
from raft_actors.archive.bucket import Listed, complete
from raft_actors.archive.deleting import delete_archive
from raft_actors.archive.owners import FLOOR_GAP_US, Waiting
from raft_actors.archive.starting import Action, LocalData, StartPlan
from raft_actors.archive.uploading.inputs import EndCheck
from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.errors import (
    ArchiveDamaged,
    ArchiveInUse,
    ArchiveRejected,
    ArchiveTooNew,
    ArchiveTooOld,
    BucketError,
    BucketUnreachable,
)
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import NOW_US, History, Leader, Path

STRANGER = [LocalData(cluster_id=b"s" * 16, has_majority=True)]


def ended(path: Path, **options: object) -> Leader:
    """Runs a store and shuts it down in order. Returns its leader."""
    leader = path.running(3, **options)
    leader.run(1, ending=EndCheck.LISTED)
    return leader


class TestAListingThatShowsNothing:
    """obstore reads a proxy's web page as an empty listing."""

    def blank(self, path: Path, monkeypatch: pytest.MonkeyPatch, folders: tuple[str, ...], times: int) -> None:
        real, left = path.bucket.list, iter(range(times, 0, -1))

        async def listing(folder: str = "", start_after: str = "") -> Sequence[Listed]:
            return [] if folder in folders and next(left, 0) else await real(folder, start_after)

        monkeypatch.setattr(path.bucket, "list", listing)

    @pytest.mark.parametrize(("folders", "times"), [(("lives",), 1), (("lives",), 99), (("lives", "owners"), 99)])
    def test_creates_no_empty_store(
        self, monkeypatch: pytest.MonkeyPatch, folders: tuple[str, ...], times: int
    ) -> None:
        path = Path()
        leader = path.start()
        assert leader.flush(1)  # and dies before a heartbeat has named an index
        starter = path.starter(take_over=True)
        complete(starter.preview())
        with monkeypatch.context() as patch:
            path.bucket.after = lambda kind, _: self.blank(path, patch, folders, times) if kind == "create" else None
            with pytest.raises(BucketUnreachable, match="proxy"):
                complete(starter.poll())
        plan = complete(starter.poll())
        assert isinstance(plan, StartPlan)
        assert path.read(plan.point) == leader.history.entries
        assert path.names("probe") == []

    def test_tells_no_reader_that_the_archive_is_empty(self, monkeypatch: pytest.MonkeyPatch) -> None:
        path = Path()
        path.running()
        self.blank(path, monkeypatch, ("lives", "owners"), 99)
        with pytest.raises(BucketUnreachable, match="proxy"):
            path.survey()

    def test_supersedes_no_running_store(self, monkeypatch: pytest.MonkeyPatch) -> None:
        path = Path()
        leader, starter = path.running(), path.starter()
        complete(starter.preview())
        self.blank(path, monkeypatch, ("owners",), 1)
        assert isinstance(complete(starter.poll()), Waiting)
        assert leader.flush(1)


class TestTheDecision:
    def test_an_empty_path_is_created_or_gets_the_local_data(self) -> None:
        assert Path().plan().action is Action.CREATE
        plan = Path().plan(local=STRANGER)
        assert (plan.action, plan.cluster_id, plan.needs_flush) == (Action.ADOPT, b"s" * 16, True)

    def test_local_data_resumes_under_the_next_number_without_a_wait_or_a_snapshot(self) -> None:
        path = Path()
        leader = ended(path)
        began_s = path.now_s
        plan = path.plan(local=leader.local)
        assert (plan.action, plan.needs_flush, path.now_s) == (Action.RESUME, False, began_s)
        assert isinstance(complete(path.starter().poll()), Waiting)
        leader = leader.resume()
        assert leader.flush(1)
        assert (leader.uploader.status.owner, len(path.names("manifest"))) == (3, 1)
        assert path.read() == leader.history.entries

    def test_local_data_of_an_earlier_owner_is_quarantined(self) -> None:
        path = Path()
        first, second = ended(path), ended(path)
        plan = path.plan(local=[replace(first.local[0], last=EntryId(Term(9), LogIndex(99)))])
        assert (plan.action, plan.cluster_id, plan.needs_flush) == (Action.RESTORE, None, False)
        assert "owner 2 has continued the store since" in plan.warnings[0]
        assert path.read(plan.point) == second.history.entries

    def test_the_directories_of_the_later_of_two_clusters_resume(self) -> None:
        path = Path()
        first, second = ended(path), ended(path)
        assert path.plan(local=first.local + second.local).cluster_id == second.cluster_id

    @pytest.mark.parametrize("change", [{"has_majority": False}, {"last": EntryId(Term(1), LogIndex(3))}], ids=str)
    def test_a_minority_and_old_directories_give_way_to_the_archive(self, change: dict[str, bool]) -> None:
        path = Path()
        plan = path.plan(local=[replace(ended(path).local[0], **change)])  # type: ignore[arg-type]
        assert plan.action is Action.RESTORE
        assert "quarantined" in plan.warnings[0]

    def test_local_data_resumes_after_a_later_owner_that_uploaded_nothing(self) -> None:
        path = Path()
        first = path.running()
        first.history.write(3)
        path.plan(take_over=True)
        leader = first.resume()
        assert leader.flush()
        assert path.read() == leader.history.entries

    def test_local_data_replaces_a_damaged_archive_only_by_a_fresh_snapshot(self) -> None:
        path = Path()
        first = path.running()
        del path.bucket.objects[path.names("log-")[0]]
        assert path.plan(local=first.local).needs_flush
        leader = first.resume()
        leader.history.snapshot_index = 2
        while path.survey().generation.number < 3:  # type: ignore[union-attr]
            path.now_s += leader.step()
        assert path.read() == leader.history.entries, "an old snapshot would lose what owner 1 has flushed"

    def test_a_leader_from_before_the_start_does_not_begin_the_new_generation(self) -> None:
        path = Path()
        paused = path.running().successor()
        current = paused.successor()
        assert current.flush(5)
        path.plan(take_over=True)
        current.resume()
        paused.run(5)
        assert path.read() == current.history.entries

    def test_another_stores_path_is_taken_only_by_force(self) -> None:
        path = Path()
        ended(path)
        before = dict(path.bucket.objects)
        with pytest.raises(ArchiveRejected, match="take_over=True"):
            path.plan(local=STRANGER)
        assert path.bucket.objects == before
        assert path.plan(local=STRANGER, take_over=True).needs_flush

    def test_a_path_that_cannot_be_listed_is_not_empty(self) -> None:
        path = Path()
        path.bucket.before = failing("list")
        for local in ([], [replace(STRANGER[0], has_majority=False)], STRANGER):
            path.bucket.calls.clear()
            starter = path.starter(local=local)
            with pytest.raises(BucketError) as error:
                complete(starter.preview())
            with nullcontext() if local == STRANGER else pytest.raises(BucketError):
                plan = starter.without_ownership(error.value)
        assert (plan.action, len(plan.warnings)) == (Action.RESUME, 1)
        assert complete(starter.poll()) == plan
        assert path.bucket.calls == [("list", "lives")], "a bucket that hangs delays the start only once"


class TestGenerations:
    def test_a_restore_holds_what_was_flushed_during_its_wait(self) -> None:
        path = Path()
        first = path.running()
        path.bucket.before = lambda kind, name: None if name != "owners/00000002" else _once(path, first)
        plan = path.plan(take_over=True)
        assert path.read(plan.point) == first.history.entries

    def test_generations_that_die_at_any_step_lose_nothing(self) -> None:
        path = Path()
        first = path.running()
        path.plan()
        path.start()
        path.start(point=path.survey().points[-1].name)
        assert path.read() == first.history.entries
        assert path.start().history.entries[:-1] == first.history.entries

    def test_an_earlier_point_needs_a_snapshot_of_its_own_and_can_be_undone(self) -> None:
        path = Path()
        first = ended(path)
        newest, earliest = path.survey().points
        second = path.start(point=earliest.name)
        assert second.flush()
        second.run(2)
        assert path.read(newest.name) == first.history.entries
        complete(path.bucket.delete(path.names("lives/00000001")))  # an earlier owner's clean-up, very late
        assert path.read() == second.history.entries

    def test_an_unknown_point_is_rejected_with_the_known_ones(self) -> None:
        path = Path()
        path.running()
        with pytest.raises(ArchiveRejected, match=path.survey().points[0].name):
            path.plan(point="1-2-abcdef", take_over=True)
        assert not path.names("owners/00000002")

    def test_a_generation_whose_record_comes_after_a_successor_serves_no_caller(self) -> None:
        path = Path()
        plan = path.plan()
        path.plan(take_over=True)
        with pytest.raises(ArchiveInUse):
            complete(plan.begin_generation(b"c" * 16))

    def test_the_version_floor_rises_despite_a_clock_set_back_and_a_damaged_marker(self) -> None:
        path = Path()
        path.plan()
        path.plan(take_over=True)
        path.bucket.objects["owners/00000002"] = b"damaged"
        path.clock_ahead_s = -NOW_US / 1e6
        plan = path.plan(take_over=True)
        assert plan.ownership is not None
        assert plan.ownership.owner.floor_us == NOW_US + 2 * FLOOR_GAP_US


def _once(path: Path, leader: Leader) -> None:
    path.bucket.before = None
    assert leader.flush(2)


class TestATakeOver:
    @pytest.mark.parametrize(("age_s", "is_read"), [(0, True), (60, False)], ids=["living", "dead"])
    def test_the_restore_point_is_read_first_only_if_the_owner_may_be_alive(self, age_s: int, is_read: bool) -> None:
        path, reports = Path(), []
        path.running()
        path.now_s += age_s
        path.plan(take_over=True, on_progress=lambda *sizes: reports.append(sizes))
        assert bool(reports) == is_read

    def test_a_concurrent_clean_up_is_not_mistaken_for_damage(self) -> None:
        path = Path(retain_s=0)
        leader, starter = path.running(), path.starter(take_over=True)
        first = complete(starter.preview()).point
        assert first is not None
        while first.snapshot in path.survey().listing:
            leader.snapshot()
        assert isinstance(complete(starter.poll()), StartPlan)


class TestWaiting:
    def test_an_orderly_end_a_release_the_same_start_and_the_same_ray_cluster_need_no_wait(self) -> None:
        path = Path()
        ended(path)
        began_s = path.now_s
        ownership = path.plan().ownership
        assert ownership is not None
        complete(ownership.release())
        path.plan(path.options(start_id="keeper"))
        path.plan(path.options(start_id="keeper", about={"session": "one"}))
        path.plan(path.options(about={"session": "one"}))
        assert path.now_s == began_s

    @pytest.mark.parametrize(("dead_s", "wait_s"), [(0, 29), (20, 9), (40, 0)])
    def test_a_dead_owner_is_judged_by_the_buckets_clock(self, dead_s: int, wait_s: int) -> None:
        path = Path()
        path.running()
        path.now_s += dead_s
        began_s = path.now_s
        path.plan()
        assert path.now_s - began_s == pytest.approx(wait_s, abs=1)

    @pytest.mark.parametrize("is_restoring", [False, True])
    def test_a_living_owner_is_waited_for_and_named_and_nothing_changes(self, is_restoring: bool) -> None:
        path = Path()
        about = {"session": "first"}
        leader = None if is_restoring else path.running(about=about)
        ownership = path.plan(path.options(about=about)).ownership if is_restoring else None
        starter, began_s = path.starter(), path.now_s

        def wait() -> None:
            while isinstance(complete(starter.poll()), Waiting):
                if leader is not None:
                    leader.run(1)
                elif ownership is not None:
                    path.now_s += 1
                    complete(ownership.keep_alive())

        with pytest.raises(ArchiveInUse, match=r"owner 1 \(session first\)"):
            wait()
        assert 30 <= path.now_s - began_s <= 40
        assert not path.names("owners/00000002") + path.names("probes")

    def test_an_owner_that_dies_during_the_wait_is_succeeded(self) -> None:
        path = Path()
        leader = path.running()
        starter = path.starter()
        assert isinstance(complete(starter.poll()), Waiting)
        leader.run(10)
        path.now_s += 25  # the starter's polls fail meanwhile
        while isinstance(complete(starter.poll()), Waiting):
            path.now_s += 1

    def test_a_starter_recognises_its_own_marker_after_a_lost_answer(self) -> None:
        path = Path()
        starter = path.starter()
        path.bucket.after = failing("create")
        with pytest.raises(BucketError):
            complete(starter.poll())
        path.bucket.after = None
        assert isinstance(complete(starter.poll()), StartPlan)
        assert path.names() == ["owners/00000001"]

    @pytest.mark.parametrize("is_own", [False, True])
    def test_an_existing_ownership_marker_is_identified_by_its_start_id(self, is_own: bool) -> None:
        path = Path()
        starter = path.starter()

        def acquire_first(kind: str, name: str) -> None:
            if kind == "create":
                path.bucket.before = None
                complete((starter if is_own else path.starter()).poll())

        path.bucket.before = acquire_first
        assert isinstance(complete(starter.poll()), StartPlan if is_own else Waiting)
        assert path.names() == ["owners/00000001"]


class TestBadPaths:
    @pytest.mark.parametrize("name", ["checkpoint_000001/model.pt", "owners/list.txt", "trainer.pkl"])
    def test_another_programs_files_do_no_harm(self, name: str) -> None:
        path = Path()
        path.bucket.objects[name] = b"theirs"
        first = ended(path)
        assert ended(path).history.entries[:7] == first.history.entries
        path.bucket.objects = {name: b"theirs"}
        assert Leader(path, b"c" * 16, History()).flush(), "a running store takes the path too"
        assert path.bucket.objects[name] == b"theirs"

    def test_hidden_files_and_a_later_releases_names_are_left_alone(self) -> None:
        path = Path()
        ended(path)
        extra = {".DS_Store": b"", "lives/": b"", "lives/00000001-later/index": b"", "probes/x": b""}
        path.bucket.objects.update(extra)
        leader = path.running()
        leader.snapshot()
        assert extra.keys() <= path.bucket.objects.keys()

    @pytest.mark.parametrize("is_resumed", [False, True])
    def test_a_newer_format_is_rejected_before_ownership_is_acquired(self, is_resumed: bool) -> None:
        path = Path()
        leader = path.running() if is_resumed else None
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(formats, "ARCHIVE_FORMAT", formats.ARCHIVE_FORMAT + 1)
            patch.setattr(formats, "__version__", "9.1.0")
            (leader or path.running()).run(10)
        before = dict(path.bucket.objects)
        with pytest.raises(ArchiveTooNew, match=r"9\.1\.0"):
            path.plan(take_over=True)
        assert path.bucket.objects == before

    def test_a_format_from_before_the_first_release_is_rejected_and_left_unchanged(self) -> None:
        path = Path()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(formats, "ARCHIVE_FORMAT", 1)
            patch.setattr(formats, "ARCHIVE_FORMAT_MIN", 1)
            path.running().run(10)
        before = dict(path.bucket.objects)
        with pytest.raises(ArchiveTooOld):
            path.plan(take_over=True)
        assert path.bucket.objects == before


class TestDeleting:
    def delete(self, path: Path, owner: Leader | None = None) -> int:
        async def wait(_: Waiting) -> None:
            if owner is None:
                path.now_s += 1
            else:
                owner.run(1)

        return complete(delete_archive(path.bucket, wait=wait, **path.environment))

    def test_the_archive_goes_and_other_files_stay(self) -> None:
        path = Path()
        path.running()
        count = len(path.names())
        path.bucket.objects["a.csv"] = b""
        assert (self.delete(path), self.delete(path), path.names()) == (count, 0, ["a.csv"])

    def test_a_living_owners_archive_stays(self) -> None:
        path = Path()
        leader = path.running()
        with pytest.raises(ArchiveInUse):
            self.delete(path, leader)
        assert leader.flush(1)

    @pytest.mark.parametrize("deletes", range(0, 19, 3))
    def test_an_interrupted_deletion_is_never_restored(self, deletes: int) -> None:
        path = Path(deletes_max=1)
        ended(path)
        ended(path).snapshot()
        count = len(path.names())

        def interrupt(kind: str, name: str) -> None:
            if kind == "delete" and "probes" not in name and len(path.names()) <= max(1, count + 1 - deletes):
                raise BucketError("interrupted")

        path.bucket.before = interrupt
        with pytest.raises(BucketError):
            self.delete(path)
        path.bucket.before = None
        with pytest.raises(ArchiveDamaged, match="delete_archive again"):
            path.plan(take_over=True)
        self.delete(path)
        assert path.plan().action is Action.CREATE

    def test_a_paused_deletion_spares_the_next_store(self) -> None:
        path = Path()
        ended(path)
        later: list[Leader] = []

        def pause(kind: str, name: str) -> None:
            if kind == "create":
                path.bucket.after = None
                self.delete(path)
                later.append(path.running())

        path.bucket.after = pause
        with suppress(ArchiveInUse):
            self.delete(path)
        assert path.read() == later[0].history.entries
