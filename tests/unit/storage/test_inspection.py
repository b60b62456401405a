"""Operations on a data directory from outside its peer: deleting, identifying and quarantining it.

The files are real.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raft_actors.core.effects import HardState, Record
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.errors import DirectoryLocked, StorageFailed
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import (
    delete_directory,
    holds_anything,
    inode_of,
    is_recovery_interrupted,
    peek_identity,
    quarantine,
)
from raft_actors.storage.wal import FileStorage
from tests.support.storage.logs import GROUP, MEMBER, append, command


def open_at(path: Path) -> FileStorage:
    return FileStorage.open(
        str(path), group=GROUP, member_id=MEMBER, segment_bytes_max=1 << 20, allow_unsafe_data_dir=True
    )


def delete(path: Path, *, group: str = GROUP, member_id: MemberId = MEMBER) -> bool:
    return delete_directory(str(path), group=group, member_id=member_id)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "group" / "member-0"


class TestDeletion:
    def test_a_directory_in_use_is_not_deleted(self, place: Path) -> None:
        storage = open_at(place)
        storage.write([append(command(1, 1))])
        with pytest.raises(DirectoryLocked):
            delete(place)
        storage.write([append(command(1, 2))])
        storage.close()
        again = open_at(place)
        assert again.recovered.entries == (command(1, 1), command(1, 2))
        again.close()

    def test_deletion_leaves_nothing(self, place: Path) -> None:
        open_at(place).close()
        assert delete(place)
        assert not place.parent.exists()
        assert not delete(place)

    @pytest.mark.parametrize(("group", "member_id"), [("other", MEMBER), (GROUP, MemberId(1))])
    def test_another_members_directory_is_not_deleted(self, place: Path, group: str, member_id: MemberId) -> None:
        open_at(place).close()
        assert not delete(place, group=group, member_id=member_id)
        assert peek_identity(str(place), group=GROUP, member_id=MEMBER) is not None


class TestPeeking:
    def test_peek_identity_works_while_the_directory_is_in_use(self, place: Path) -> None:
        assert peek_identity(str(place), group=GROUP, member_id=MEMBER) is None
        storage = open_at(place)
        assert peek_identity(str(place), group=GROUP, member_id=MEMBER) == storage.recovered.incarnation.directory_id
        assert peek_identity(str(place), group="other", member_id=MEMBER) is None
        storage.close()

    def test_peek_and_delete_work_with_widened_modes(self, place: Path) -> None:
        """A volume may be remounted with wider modes. The member's data must still be found."""
        open_at(place).close()
        known = peek_identity(str(place), group=GROUP, member_id=MEMBER)
        for each in (place, *place.iterdir()):
            each.chmod(0o770)
        assert peek_identity(str(place), group=GROUP, member_id=MEMBER) == known is not None
        assert delete(place)


class TestInodeOf:
    """The inode tells a directory that two nodes of one machine both see from a copy with the same directory id."""

    def test_the_inode_is_the_same_through_a_link_and_differs_for_a_copy(
        self, place: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        open_at(place).close()
        monkeypatch.setattr(Files, "filesystem_type", lambda *_: "apfs")
        shutil.copytree(place, place.with_name("copy"))
        place.parent.with_name("link").symlink_to(place.parent)
        numbers = inode_of(str(place))
        assert numbers is not None
        assert inode_of(str(place.parent.with_name("link") / place.name)) == numbers
        assert inode_of(str(place.with_name("copy"))) != numbers

    def test_there_is_no_inode_on_a_shared_file_system(self, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        open_at(place).close()
        monkeypatch.setattr(Files, "filesystem_type", lambda *_: "nfs")
        assert inode_of(str(place)) is None


class TestHoldsAnything:
    """A directory without records counts as empty, and need not be quarantined."""

    def test_a_directory_that_was_only_opened_is_empty(self, place: Path) -> None:
        for _ in range(3):
            open_at(place).close()
        assert not holds_anything(str(place))

    @pytest.mark.parametrize(
        "record", [append(command(1, 1)), HardState(term=1, voted_for=None)], ids=["an entry", "a term"]
    )
    def test_a_directory_with_a_record_is_not_empty(self, place: Path, record: Record) -> None:
        storage = open_at(place)
        storage.write([record])
        assert holds_anything(str(place))
        storage.close()
        open_at(place).close()
        assert holds_anything(str(place))

    def test_a_directory_with_a_snapshot_is_not_empty(self, place: Path) -> None:
        open_at(place).close()
        (place / "snap-00000000000000000001-00000001.snap").write_bytes(b"")
        assert holds_anything(str(place))


class TestQuarantine:
    """`quarantine` renames a directory that must not be used again, if it has the expected id."""

    def test_quarantine_frees_the_path_and_keeps_the_data(self, place: Path) -> None:
        storage = open_at(place)
        storage.write([append(command(1, 1))])
        storage.close()
        before = storage.recovered.incarnation.directory_id
        quarantined = quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=before)
        assert quarantined is not None
        again = open_at(place)
        assert again.recovered.incarnation.directory_id != before
        assert again.recovered.entries == ()
        again.close()
        old = open_at(Path(quarantined))
        assert old.recovered.entries == (command(1, 1),)
        old.close()

    def test_a_directory_with_another_id_is_not_quarantined(self, place: Path) -> None:
        open_at(place).close()
        before = peek_identity(str(place), group=GROUP, member_id=MEMBER)
        for other in (DirectoryId(b"another director"), None):
            assert quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=other) is None
        assert peek_identity(str(place), group=GROUP, member_id=MEMBER) == before

    def test_a_directory_with_a_damaged_identity_can_be_quarantined(self, place: Path) -> None:
        open_at(place).close()
        (place / "IDENTITY").write_bytes(b"rot")
        assert quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=None) is not None
        assert not place.exists()
        assert quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=None) is None

    def test_a_zombie_does_its_successor_no_harm_and_acknowledges_nothing(self, place: Path) -> None:
        """The old process still holds the renamed directory, and its next write fails before it is acknowledged."""
        zombie = open_at(place)
        mine = zombie.recovered.incarnation.directory_id
        assert quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=mine) is not None
        successor = open_at(place)
        with pytest.raises(StorageFailed, match="it was quarantined"):
            zombie.write([append(command(1, 1))])
        successor.write([append(command(2, 1))])
        zombie.close()
        successor.close()
        again = open_at(place)
        assert again.recovered.entries == (command(2, 1),)
        again.close()

    @pytest.mark.parametrize("then", ["nothing", "parent renamed", "moved", "deleted"])
    def test_a_zombie_does_not_return_to_its_free_path(self, tmp_path: Path, then: str) -> None:
        place = tmp_path / "store" / "0"
        zombie = open_at(place)
        mine = zombie.recovered.incarnation.directory_id
        aside = quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=mine)
        if then == "parent renamed":
            place.parent.rename(tmp_path / "other")
        assert "it was quarantined" in zombie.check_files().why
        if then == "moved":
            Path(aside).rename(tmp_path / "kept")
        elif then == "deleted":
            shutil.rmtree(aside)
        with pytest.raises(StorageFailed, match="it was quarantined"):
            zombie.write([append(command(1, 1))])
        zombie.close()
        assert not place.exists()

    def test_every_quarantined_directory_is_kept(self, place: Path) -> None:
        kept = {}
        for _ in range(3):
            storage = open_at(place)
            storage.close()
            mine = storage.recovered.incarnation.directory_id
            kept[quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=mine)] = mine
        assert len(kept) == 3
        assert {path: peek_identity(path, group=GROUP, member_id=MEMBER) for path in kept} == kept

    @pytest.mark.parametrize("made_by", ["another quarantine", "the recovery", "a recovery of release 4.0"])
    def test_only_a_recoverys_own_quarantine_shows_that_it_was_interrupted(self, place: Path, made_by: str) -> None:
        staged = place.with_name(place.name + ".founding")
        for path in (place, staged):
            open_at(path).close()
        if made_by == "a recovery of release 4.0":
            place.rename(place.with_name(place.name + ".aside"))
        else:
            mine = peek_identity(str(place), group=GROUP, member_id=MEMBER)
            successor = str(staged) if made_by == "the recovery" else None
            quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=mine, successor=successor)
        assert is_recovery_interrupted(str(place), group=GROUP, member_id=MEMBER) == (made_by != "another quarantine")
