"""A restore or recovery writes a new data directory atomically: after a crash it is complete or absent.

`RestoreWriter` writes a staging directory, which is then renamed into place. Power cuts are tested on the simulated
`FaultyFiles`, and the rest on real files.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raft_actors.cluster.restore.restorer import Restorer
from raft_actors.core.entries import Command, Configuration, Entry, Genesis, Member, Noop, SnapshotMeta
from raft_actors.core.settings import CoreSettings
from raft_actors.core.state import State
from raft_actors.core.types import EMPTY_SLOT, GENESIS_ID, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import RecoveryRejected, StorageError
from raft_actors.peer.engine import restored_state
from raft_actors.protocol.entries import successor_cluster_id, supersedes
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import STAGING_SUFFIX, inspect_directory, is_recovery_interrupted, peek_identity
from raft_actors.storage.interface import Recovered
from raft_actors.storage.restoring import RestoreTarget, RestoreWriter, is_restored, rename_into_place
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of
from tests.support.storage.faulty_files import (
    PATH,
    FaultyFiles,
    Keep,
    MachineStopped,
    everything,
    first,
    nothing,
    only_sizes,
    some,
)
from tests.support.storage.logs import (
    CONFIGURATION,
    GENESIS,
    GROUP,
    MEMBER,
    append,
    command,
    entry,
    meta,
    read_snapshot,
    state_at,
    take_snapshot,
    vote,
)

PLACES = tuple(MemberId(number) for number in range(3))
LATER_ENTRIES = (command(2, 4, 300), entry(3, 5, CONFIGURATION), command(3, 6, 500))
FIRST = Command(data=b"first of the new cluster")
KEPT = (command(2, 4, 300), entry(3, 5), command(3, 6, 500), replace(entry(7, 7, FIRST), stamp_ms=60))


class SimulatedTarget(RestoreTarget):
    """A target whose staging directory is the only directory of the simulated file system."""

    @property
    def beside(self) -> str:
        return PATH


FAULTY = SimulatedTarget(
    path=PATH + ".place", group=GROUP, member_id=MEMBER, segment_bytes_max=600, allow_unsafe_data_dir=False
)


def target_at(folder: Path) -> RestoreTarget:
    return RestoreTarget(
        path=str(folder / GROUP / "0"),
        group=GROUP,
        member_id=MEMBER,
        segment_bytes_max=600,
        allow_unsafe_data_dir=True,
    )


def write_restored(target: RestoreTarget, files: FaultyFiles | None = None) -> RestoreWriter:
    """Writes a staging directory. Uses no `with`, because a crashed machine does not clean up."""
    restoring = RestoreWriter(target, GENESIS, PLACES, meta(2, 3), files=files)
    for chunk in state_at(3):
        restoring.write(chunk)
    restoring.finish(LATER_ENTRIES, Term(7), FIRST)
    return restoring


def check_whole(storage: FileStorage) -> None:
    """Asserts that the storage holds all that `write_restored` wrote, and that a peer can start from it."""
    held = storage.recovered
    assert held.genesis is not None
    assert (held.hard_state, held.base, held.entries) == (vote(7), EntryId(Term(2), LogIndex(3)), KEPT)
    assert held.snapshot is not None
    assert held.snapshot.configuration == held.genesis.configuration
    assert held.snapshot.configuration_id == GENESIS_ID
    assert held.snapshot.stamp_ms == meta(2, 3).stamp_ms
    assert read_snapshot(storage, 3) == state_at(3)
    begin(held)


def begin(held: Recovered) -> State:
    assert held.genesis is not None
    return restored_state(held, held.genesis, MEMBER, CoreSettings())


# -- on a file system that loses what was not synced ------------------------------------------------------------------


def call_count() -> int:
    files = FaultyFiles()
    write_restored(FAULTY, files)
    return len(files.calls)


CALLS = call_count()


def keeps(rng: random.Random) -> Iterator[Keep]:
    yield from (nothing, everything, only_sizes, first(1), first(3), some(rng), some(rng))


class TestCrashesWhileItIsWritten:
    """The term comes last, so a directory that has one has everything."""

    @pytest.mark.long
    @pytest.mark.parametrize("number", range(CALLS + 1))
    def test_a_crash_leaves_a_complete_restored_directory_or_none(self, number: int) -> None:
        files = FaultyFiles(seed=number)
        files.stop_at = number
        if number < CALLS:
            with pytest.raises(MachineStopped):
                write_restored(FAULTY, files)
        else:
            write_restored(FAULTY, files)
        restored_count = 0
        for keep in keeps(random.Random(number)):
            after = files.copy()
            after.power_cut(keep)
            restored_count += self.look(after)
        killed = files.copy()
        killed.kill()
        restored_count += self.look(killed)
        assert restored_count == 8 or number < CALLS, "what was finished did not last"

    @staticmethod
    def look(files: FaultyFiles) -> bool:
        storage = FAULTY.open(PATH, files)
        if not is_restored(storage.recovered):
            return False
        check_whole(storage)
        return True

    @pytest.mark.parametrize("number", range(CALLS))
    def test_a_disk_error_is_raised_and_never_leaves_a_partial_restore(self, number: int) -> None:
        files = FaultyFiles(seed=number)
        files.fail_at = number
        try:
            write_restored(FAULTY, files)
        except StorageError, OSError:
            files.power_cut(everything)
            self.look(files)
        else:
            assert files.calls[number].startswith("unlink"), f"{files.calls[number]} failed, and nobody noticed"


# -- on the disk ------------------------------------------------------------------------------------------------------


class TestRestoredDirectory:
    def test_the_genesis_is_of_a_new_cluster_with_one_voter_and_empty_slots(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        restoring = write_restored(target)
        assert not os.path.lexists(target.path)
        rename_into_place(target)
        storage = target.open(target.path)
        check_whole(storage)
        mine = storage.recovered.incarnation.directory_id
        genesis = storage.recovered.genesis
        assert genesis == restoring.genesis
        assert genesis.configuration == Configuration(
            members=(
                Member(member_id=MemberId(0), directory_id=mine, voter=True),
                Member(member_id=MemberId(1), directory_id=EMPTY_SLOT, voter=False),
                Member(member_id=MemberId(2), directory_id=EMPTY_SLOT, voter=False),
            )
        )
        assert supersedes(genesis, GENESIS)
        assert begin(storage.recovered).configurations.in_force == genesis.configuration
        storage.close()

    def test_without_a_snapshot_the_log_begins_with_the_first_entry(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        with RestoreWriter(target, GENESIS, PLACES[:1], None) as restoring:
            restoring.finish((), Term(0))
        rename_into_place(target)
        storage = target.open(target.path)
        assert (storage.recovered.entries, storage.recovered.snapshot) == ((), None)
        assert storage.recovered.hard_state == vote(1)
        assert is_restored(storage.recovered)
        begin(storage.recovered)
        storage.close()

    @pytest.mark.parametrize("snapshot", [meta(2, 3), None], ids=["snapshot", "no snapshot"])
    @pytest.mark.parametrize("behind", [LATER_ENTRIES, ()], ids=["entries behind", "nothing behind"])
    def test_the_log_ends_with_the_new_clusters_first_command(
        self, tmp_path: Path, snapshot: SnapshotMeta | None, behind: tuple[Entry, ...]
    ) -> None:
        target = target_at(tmp_path)
        if snapshot is None:
            behind = tuple(replace(each, id=EntryId(each.term, LogIndex(each.index - 3))) for each in behind)
        before = behind[-1].id if behind else snapshot.last if snapshot else GENESIS_ID
        stamp_ms = behind[-1].stamp_ms if behind else snapshot.stamp_ms if snapshot else 0
        with RestoreWriter(target, GENESIS, PLACES, snapshot) as restoring:
            for chunk in state_at(3) if snapshot else ():
                restoring.write(chunk)
            restoring.finish(behind, Term(7), FIRST)
        rename_into_place(target)
        storage = target.open(target.path)
        assert storage.recovered.entries[-1] == Entry(
            id=EntryId(Term(7), LogIndex(before.index + 1)), payload=FIRST, stamp_ms=stamp_ms
        )
        begin(storage.recovered)
        storage.close()

    def test_an_existing_directory_is_not_replaced(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        write_restored(target)
        os.mkdir(target.path)
        with pytest.raises(FileExistsError):
            rename_into_place(target)
        assert os.listdir(target.path) == []

    def test_the_rename_is_synced(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """Both names stand in the directory above, which is synced after the change."""
        target = target_at(tmp_path)
        write_restored(target)
        calls: list[str] = []
        rename, sync = Files.rename, Files.sync

        def watched_rename(files: Files, directory: int, old: str, new: str) -> None:
            calls.append(f"{old} to {new}")
            rename(files, directory, old, new)

        def watched_sync(files: Files, descriptor: int) -> None:
            calls.append(f"sync {os.fstat(descriptor).st_ino}")
            sync(files, descriptor)

        monkeypatch.setattr(Files, "rename", watched_rename)
        monkeypatch.setattr(Files, "sync", watched_sync)
        rename_into_place(target)
        assert calls == ["0.founding to 0", f"sync {os.stat(os.path.dirname(target.path)).st_ino}"]

    def test_a_failed_restore_leaves_nothing(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        with pytest.raises(KeyError), RestoreWriter(target, GENESIS, PLACES, meta(2, 3)):
            raise KeyError
        assert list((tmp_path / GROUP).iterdir()) == []

    def test_each_restore_gets_a_new_cluster_id(self, tmp_path: Path) -> None:
        ids = {write_restored(target_at(tmp_path / str(number))).genesis.cluster_id for number in range(3)}
        assert len(ids) == 3


def old_directory(target: RestoreTarget) -> DirectoryId:
    """Creates a directory with a snapshot, later entries, a membership change and a higher term. Returns its id."""
    storage = target.open(target.path)
    storage.write_genesis(GENESIS)
    storage.write([vote(2), append(entry(1, 1), command(1, 2), command(2, 3))])
    take_snapshot(storage, 2, 3)
    storage.write([append(command(2, 4), entry(2, 5, CONFIGURATION), command(2, 6))])
    storage.write([vote(9, DirectoryId(b"B" * 16))])
    storage.close()
    return storage.recovered.incarnation.directory_id


def holds(storage: FileStorage) -> list[Any]:
    """What an application would be given."""
    covered = storage.recovered.snapshot.last.index if storage.recovered.snapshot else 0
    behind = [each for each in storage.recovered.entries if each.index > covered]
    commands = [(each.id, each.payload.data if isinstance(each.payload, Command) else b"") for each in behind]
    return [covered, read_snapshot(storage, covered), commands]


def recover(target: RestoreTarget, sleep: Callable[[float], object] = bool) -> Genesis:
    """Takes the steps of `kv.admin.recover`, in this process."""
    root = str(Path(target.path).parents[1])
    restorer = Restorer(replace(options_of(1, data_dir=root, allow_unsafe_data_dir=True), group=GROUP))
    vars(restorer._ports.clock)["sleep"] = sleep
    try:
        restorer.open_member(target.member_id)
        return restorer.restore()
    finally:
        if restorer._directory._old is not None:  # as the end of the restorer's process would
            restorer._directory._old.close()


def quarantined(target: RestoreTarget) -> list[str]:
    path = Path(target.path)
    return [str(each) for each in path.parent.glob(f"{path.name}.aside-*")]


class TestRecoveryInPlace:
    def test_the_leases_of_durable_actors_end_before_the_new_directory_is_in_place(self, tmp_path: Path) -> None:
        old_directory(target := target_at(tmp_path))
        waits = []
        recover(target, lambda seconds: waits.append((seconds, quarantined(target))))
        assert waits == [(0.15, [])]

    def test_the_new_directory_holds_all_data_of_the_old_one(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        before = old_directory(target)
        genesis = recover(target)
        assert [member.member_id for member in genesis.configuration.members] == [0, 1, 2, 3]
        assert genesis.settings == b"limits"
        new, old = target.open(target.path), target.open(*quarantined(target))
        assert old.recovered.incarnation.directory_id == before
        assert holds(new) == holds(old)
        assert new.recovered.incarnation.directory_id != before
        assert new.recovered.hard_state == vote(9)
        assert new.recovered.genesis == genesis
        assert supersedes(genesis, GENESIS)
        assert [each.payload for each in new.recovered.entries][1] == Noop()
        state = begin(new.recovered)
        assert state.configurations.in_force == genesis.configuration
        new.close()
        old.close()

    def test_an_empty_or_removed_member_is_rejected_and_left_unchanged(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        with pytest.raises(RecoveryRejected, match="has no data directory at"):
            recover(target)
        target.open(target.path).close()
        with pytest.raises(RecoveryRejected, match="never belonged to a cluster"):
            recover(target)
        storage = target.open(target.path)
        storage.write_genesis(GENESIS)
        without = Configuration(members=CONFIGURATION.members[1:])
        storage.write([vote(1), append(entry(1, 1, without))])
        storage.close()
        with pytest.raises(RecoveryRejected, match="was removed from the store"):
            recover(target)
        assert os.listdir(tmp_path / GROUP) == ["0"]

    def test_the_old_directory_can_be_inspected_without_changing_it(self, tmp_path: Path) -> None:
        target = target_at(tmp_path)
        old_directory(target)
        names = {path.name: path.read_bytes() for path in Path(target.path).iterdir() if path.name != "LOCK"}
        seen = inspect_directory(target.path, group=GROUP, member_id=MEMBER)
        assert (seen.last, seen.snapshot_index, seen.stopped) == (EntryId(Term(2), LogIndex(6)), 3, None)
        assert seen.cluster == GENESIS.cluster_id.hex()
        assert {path.name: path.read_bytes() for path in Path(target.path).iterdir() if path.name != "LOCK"} == names


CHANGES = ("make_directory", "write", "sync", "sync_data", "rename", "link", "unlink")


class Steps:
    """Real files that stop working permanently at step `stop_at`."""

    def __init__(self) -> None:
        self.count = 0
        self.stop_at: int | None = None

    def step(self) -> None:
        if self.stop_at is not None and self.count >= self.stop_at:
            raise MachineStopped(f"step {self.count}")
        self.count += 1

    @contextmanager
    def watched(self, patch: pytest.MonkeyPatch) -> Iterator[None]:
        def counted(change: Any) -> Any:
            def call(*arguments: Any, **named: Any) -> Any:
                self.step()
                return change(*arguments, **named)

            return call

        with patch.context() as these:
            for name in CHANGES:
                these.setattr(Files, name, counted(getattr(Files, name)))
            these.setattr(os, "rename", counted(os.rename))
            these.setattr(shutil, "rmtree", counted(shutil.rmtree))
            yield


class TestKilledAtEachStep:
    @pytest.mark.long
    def test_a_killed_recovery_loses_no_data_and_can_be_repeated(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        number, between = 0, 0
        while True:
            target = target_at(tmp_path / str(number))
            before = old_directory(target)
            steps = Steps()
            steps.stop_at = number
            with steps.watched(monkeypatch):
                try:
                    recover(target)
                    break
                except MachineStopped:
                    pass
            there = peek_identity(target.path, group=GROUP, member_id=MEMBER)
            assert (there is None) == is_recovery_interrupted(target.path, group=GROUP, member_id=MEMBER)
            between += there is None
            if there == before:
                assert not quarantined(target)
            else:
                assert peek_identity(*quarantined(target), group=GROUP, member_id=MEMBER) == before
            genesis = recover(target)
            storage = target.open(target.path)
            assert storage.recovered.genesis == genesis
            assert genesis.cluster_id != GENESIS.cluster_id
            assert storage.recovered.entries[-1].index == 6
            covered, state, commands = holds(storage)
            assert (covered, state) == (3, state_at(3))
            assert [data for _, data in commands] == [
                command(2, 4).payload.data,  # type: ignore[union-attr]
                b"",
                command(2, 6).payload.data,  # type: ignore[union-attr]
            ]
            storage.close()
            assert not os.path.exists(target.path + STAGING_SUFFIX)
            shutil.rmtree(tmp_path / str(number))
            number += 1
        assert number > 20
        assert between >= 1

    @pytest.mark.long
    def test_a_killed_restore_leaves_a_complete_directory_or_none(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        number = 0
        while True:
            target = target_at(tmp_path / str(number))
            steps = Steps()
            steps.stop_at = number
            with steps.watched(monkeypatch):
                try:
                    write_restored(target)
                    rename_into_place(target)
                    break
                except MachineStopped:
                    pass
            if not os.path.exists(target.path):
                write_restored(target)
                rename_into_place(target)
            storage = target.open(target.path)
            check_whole(storage)
            storage.close()
            assert not os.path.exists(target.path + STAGING_SUFFIX)
            number += 1
        assert number > 20


def test_a_genesis_supersedes_only_its_direct_predecessor(tmp_path: Path) -> None:
    genesis = write_restored(target_at(tmp_path)).genesis
    later = restore_from_cluster(genesis.cluster_id, tmp_path)
    assert supersedes(genesis, GENESIS)
    assert supersedes(later, genesis)
    assert not supersedes(GENESIS, genesis)
    assert not supersedes(genesis, genesis)
    assert not supersedes(later, GENESIS), "only the direct predecessor is superseded"


def restore_from_cluster(cluster_id: bytes, folder: Path) -> Any:
    with RestoreWriter(target_at(folder / "later"), replace(GENESIS, cluster_id=cluster_id), PLACES, None) as restoring:
        restoring.finish((), Term(1))
    members = restoring.genesis.configuration.members
    assert restoring.genesis.cluster_id == successor_cluster_id(cluster_id, GROUP, members, b"limits")
    return restoring.genesis
