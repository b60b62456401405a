"""Which clusters are one store, and which of its directories a deletion removes. The files are real."""

from __future__ import annotations

import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from raft_actors.cluster.caller import deletion
from raft_actors.cluster.history import history_of, unreplaced, with_lineage
from raft_actors.cluster.keeper.state import OwnData
from raft_actors.cluster.nodes import FoundDirectory
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.entries import Configuration, Genesis, Member, SnapshotMeta
from raft_actors.core.types import GENESIS_ID, DirectoryId, MemberId
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.storage.restoring import genesis_of
from raft_actors.storage.summary import peek_genesis
from raft_actors.storage.wal import FileStorage
from tests.support.storage.logs import append, command

FIRST = MemberId(0)


def created() -> Genesis:
    members = (Member(member_id=FIRST, directory_id=DirectoryId(os.urandom(16)), voter=True),)
    configuration = Configuration(members=members)
    return Genesis(cluster_id=cluster_id_of("g", members, b""), group="g", configuration=configuration, settings=b"")


def restored(source: Genesis, *, forks: bool = False, by_4_0: bool = False) -> Genesis:
    annotations = b"" if by_4_0 else with_lineage(b"", None if forks else source)
    return genesis_of(source, [FIRST], "g", FIRST, DirectoryId(os.urandom(16)), annotations)


A, OTHER = created(), created()
B = restored(A)


def test_a_cluster_replaces_its_first_and_its_latest_ancestors_and_belongs_with_all() -> None:
    chain = [A]
    for _ in range(100):
        chain.append(restored(chain[-1]))
    last = chain[-1]
    assert [unreplaced([old, last, None]) for old in (A, chain[-2], chain[-17])] == [{last}] * 3
    assert history_of(last, [chain[1], OTHER]) == history_of(chain[1], [last, OTHER]) == {chain[1], last}
    assert len(last.configuration.annotations) < 300


def test_two_restores_of_one_backup_are_one_history_but_neither_replaces_the_other() -> None:
    sibling = restored(A)
    assert unreplaced([A, B, sibling]) == history_of(B, [sibling]) == {B, sibling}


def test_a_fork_begins_a_history_of_its_own() -> None:
    fork, twin = restored(A, forks=True), restored(A, forks=True)
    successor = restored(fork)
    assert unreplaced([A, fork, twin, successor]) == {A, twin, successor}
    assert history_of(successor, [A, fork, twin]) == {fork, successor}


def test_restores_of_an_earlier_release_are_linked_only_by_their_direct_predecessors() -> None:
    b, sibling = restored(A, by_4_0=True), restored(A, by_4_0=True)
    c = restored(b, by_4_0=True)
    d = restored(c)
    assert unreplaced([A, d], quarantined=[b, c]) == {d}
    assert history_of(d, [A, b, c, sibling, OTHER]) == {A, b, c, d, sibling}
    assert (unreplaced([A, c]), history_of(c, [A])) == ({A, c}, {c})


def test_a_quarantined_cluster_replaces_none() -> None:
    assert unreplaced([A], quarantined=[B]) == {A}


@pytest.mark.parametrize("annotations", [Annotations(), Annotations(origin="x", settings={"replace_after_s": 1.0})])
def test_the_lineage_leaves_the_other_annotations_alone(annotations: Annotations) -> None:
    assert Annotations.decode(with_lineage(annotations.as_change().annotations, A)) == annotations


def test_the_disk_repairs_of_release_4_0_are_read() -> None:
    stored = b'{"disk_repairs": [[7], null, ["01234567"]], "target_spread": 0}'
    assert Annotations.decode(stored).disk_repairs.times_s == (7,)


# -- on a disk --------------------------------------------------------------------------------------------------------


def open_at(root: Path, name: str) -> FileStorage:
    options = {"segment_bytes_max": 1 << 20, "allow_unsafe_data_dir": True}
    return FileStorage.open(str(root / "g" / name), group="g", member_id=MemberId(int(name[0])), **options)


def write(root: Path, directories: dict[str, Genesis | None]) -> None:
    for name, genesis in directories.items():
        open_at(root, name).close()
        if genesis is not None:
            with closing(open_at(root, name)) as storage:
                storage.write_genesis(genesis)
            open_at(root, name).close()


def damage(root: Path, name: str, genesis: Genesis) -> None:
    for file in (root / "g" / name).glob("*.seg"):
        file.write_bytes(file.read_bytes().replace(genesis.cluster_id, OTHER.cluster_id))


def listed(root: Path) -> list[FoundDirectory]:
    return deletion._list_here._function(str(root), "g")


def delete(root: Path, directories: list[FoundDirectory]) -> list[str]:
    return deletion._delete_here._function(str(root), "g", directories)


def left_by_deletion(root: Path, own: OwnData) -> list[str]:
    assert delete(root, list(deletion.own_directories(own, listed(root)))) == []
    return sorted(path.name for path in root.glob("g/*"))


def test_the_genesis_is_read_from_an_open_directory_with_only_a_snapshot(tmp_path: Path) -> None:
    with closing(open_at(tmp_path, "0")) as storage:
        storage.write_genesis(B)
        storage.write([append(entry := command(1, 1))])
        meta = SnapshotMeta(last=entry.id, stamp_ms=0, configuration_id=GENESIS_ID, configuration=B.configuration)
        storage.begin_snapshot(meta).commit()
        path = tmp_path / "g" / "0"
        assert peek_genesis(str(path), DirectoryId(b"another director")) is None
        for segment in path.glob("*.seg"):
            segment.unlink()
        assert peek_genesis(str(path), storage.recovered.incarnation.directory_id) == B


def test_a_deletion_removes_the_history_and_empty_directories_wherever_they_are(tmp_path: Path) -> None:
    write(tmp_path, {"0": B, "0.aside": A, "1": None, "1.aside-ab": A, "2.restoring": restored(B)})
    foreign = {"0.aside-cd": OTHER, "2": OTHER, "3.founding": restored(OTHER)}
    write(tmp_path, foreign)
    assert left_by_deletion(tmp_path, OwnData(B)) == [*foreign]


def test_a_damaged_directory_is_deleted_only_if_the_configuration_lists_it(tmp_path: Path) -> None:
    write(tmp_path, dict.fromkeys(("0", "1", "1.aside-ab"), A))
    for name in ("0", "1", "1.aside-ab"):
        damage(tmp_path, name, A)
    assert left_by_deletion(tmp_path, OwnData(A, frozenset({listed(tmp_path)[0].directory_id}))) == ["1", "1.aside-ab"]


def test_without_a_genesis_only_what_holds_nothing_is_deleted(tmp_path: Path) -> None:
    write(tmp_path, {"0": A, "1": None})
    (tmp_path / "g" / "2.recreating").mkdir()
    assert left_by_deletion(tmp_path, OwnData()) == ["0"]


@pytest.mark.parametrize("has_archive", [False, True])
def test_an_outdated_store_spares_the_only_copy_of_its_successor(tmp_path: Path, has_archive: bool) -> None:
    write(tmp_path, {"0": A, "1": restored(B), "2.aside-ab": restored(A), "3.founding": restored(A)})
    spared = [] if has_archive else ["1", "2.aside-ab"]
    assert left_by_deletion(tmp_path, OwnData(A, has_archive=has_archive)) == spared


def test_a_directory_that_has_taken_the_place_of_a_chosen_one_is_not_deleted(tmp_path: Path) -> None:
    write(tmp_path, {"0": A})
    chosen = listed(tmp_path)
    shutil.rmtree(tmp_path / "g")
    write(tmp_path, {"0": OTHER})
    assert "has changed" in delete(tmp_path, chosen)[0]
    assert [each.genesis for each in listed(tmp_path)] == [OTHER]


def test_nodes_that_share_a_disk_delete_a_store_without_a_failure(tmp_path: Path) -> None:
    with ThreadPoolExecutor(3) as nodes:
        for _ in range(20):
            write(tmp_path, dict.fromkeys(("0", "1", "2.aside-ab")))
            assert list(nodes.map(delete, [tmp_path] * 3, [listed(tmp_path)] * 3)) == [[]] * 3
            assert list(tmp_path.iterdir()) == []


def test_a_node_deletes_only_while_no_other_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above meets the race only by luck."""
    write(tmp_path, {"0": A})
    both = threading.Barrier(2, timeout=0.2)

    def meet(*_: object) -> None:
        with pytest.raises(threading.BrokenBarrierError):
            both.wait()

    monkeypatch.setattr(deletion, "_delete", meet)
    with ThreadPoolExecutor(2) as nodes:
        assert list(nodes.map(delete, [tmp_path] * 2, [listed(tmp_path)] * 2)) == [[], []]
