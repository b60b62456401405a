"""The STARTS file in a data directory maps each start of the group to the last log entry of that start.

The archive uses it to tell a store from a clone of its disks. A start without a `storage_path` has the id None.
"""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from raft_actors.config import UNNAMED_STARTS
from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.storage import starts
from raft_actors.storage.starts import STARTS, STARTS_MAX, merge_starts, read_starts, record_start


def at(index: int) -> EntryId:
    return EntryId(Term(1), LogIndex(index))


def test_a_start_ends_at_the_entry_that_the_next_start_finds(tmp_path: Path) -> None:
    for start_id, index in [("a", 0), ("a", 5), (None, 10), (None, 20), ("b", 30)]:
        record_start(str(tmp_path), start_id, at(index), {})
    assert read_starts(str(tmp_path), at(40)) == {UNNAMED_STARTS: at(0), "a": at(10), "b": at(40)}


def test_a_member_that_lagged_or_joins_learns_the_ends_from_the_others(tmp_path: Path) -> None:
    record_start(str(tmp_path), "b", at(0), {})
    record_start(str(tmp_path), "c", at(7), {"a": at(3), "b": at(9)})
    assert read_starts(str(tmp_path), at(12)) == {UNNAMED_STARTS: at(0), "a": at(3), "b": at(9), "c": at(12)}


def test_a_group_without_a_path_gets_no_file(tmp_path: Path) -> None:
    record_start(str(tmp_path), None, at(1), {})
    assert not list(tmp_path.iterdir())


def test_a_start_without_storage_path_is_recorded_if_the_starts_file_was_lost(tmp_path: Path) -> None:
    (tmp_path / "COPY").write_text("/copy/g")
    record_start(str(tmp_path), None, at(1), {})
    assert read_starts(str(tmp_path), at(9)) == {UNNAMED_STARTS: at(1)}


@pytest.mark.parametrize("content", ["", "[]", '{"ended": {"a": 1}}', '{"ended": []}'])
def test_a_damaged_file_names_no_start(tmp_path: Path, content: str) -> None:
    record_start(str(tmp_path), "a", at(0), {})
    (tmp_path / STARTS).write_text(content)
    assert read_starts(str(tmp_path), at(1)) == {UNNAMED_STARTS: at(1)}


def no_space(*_: object) -> None:
    raise OSError(errno.ENOSPC, "full")


def test_a_full_disk_overwrites_the_file_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record_start(str(tmp_path), "a", at(0), {})
    monkeypatch.setattr(starts, "write_text", no_space)
    record_start(str(tmp_path), "b", at(5), {})
    assert read_starts(str(tmp_path), at(9)) == {UNNAMED_STARTS: at(0), "a": at(5), "b": at(9)}


def test_a_disk_that_takes_no_write_leaves_no_outdated_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record_start(str(tmp_path), "a", at(0), {})
    monkeypatch.setattr(starts, "write_text", no_space)
    monkeypatch.setattr(starts, "overwrite_text", no_space)
    record_start(str(tmp_path), "b", at(5), {})
    assert read_starts(str(tmp_path), at(9)) == {UNNAMED_STARTS: at(9)}


def test_a_peer_knows_the_earlier_starts_without_its_keeper_also_after_a_restart(tmp_path: Path) -> None:
    record_start(str(tmp_path), "a", at(0), {})
    for index in (5, 8):
        assert record_start(str(tmp_path), "b", at(index), {}) == {UNNAMED_STARTS: at(0), "a": at(5)}


def test_only_the_newest_starts_are_kept_and_they_fit_the_file(tmp_path: Path) -> None:
    earlier = {f"{index:016x}": EntryId(Term(2**40), LogIndex(2**50 + index)) for index in range(2 * STARTS_MAX)}
    record_start(str(tmp_path), "new", at(0), earlier)
    assert read_starts(str(tmp_path), at(0)) == merge_starts([earlier]) == dict(list(earlier.items())[STARTS_MAX:])
