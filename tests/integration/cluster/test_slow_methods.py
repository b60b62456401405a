"""Tests on real Ray that a slow `snapshot` finishes once, a slow `restore` is waited for, and both are logged."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.server.snapshot_download import SLICE_TIMEOUT_S, STALL_TIMEOUT_S
from tests.support.cluster.world import PATIENCE_S, Tally, eventually, kill_process

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.usefixtures("ray_cluster")]


def slow_machine(journal: Path, copy_s: float) -> type[Any]:
    """Returns a class that writes a line to `journal` at each snapshot. Its server's log goes there too."""

    class Slow:
        def __init__(self) -> None:
            logging.getLogger("raft_actors.application").addHandler(logging.FileHandler(journal))

        def apply(self, index: int, command: bytes) -> bytes:
            time.sleep(1.0 if command == b"slow" else 0.0)
            return b"applied"

        def query(self, request: bytes) -> bytes:
            time.sleep(3.0 if request == b"slow" else 0.0)
            return b"answered"

        def snapshot(self) -> Iterator[bytes]:
            with journal.open("a") as file:
                file.write("copying\n")
            time.sleep(copy_s)
            yield bytes(9 * 2**20)  # several slices

        def restore(self, chunks: Iterator[memoryview]) -> None:
            list(chunks)

    return Slow


def test_a_snapshot_of_40_s_finishes_once_and_slow_methods_are_logged(
    data_dir: str, group_name: str, tmp_path: Path
) -> None:
    journal = tmp_path / "journal"
    group = raft_actors.start(group_name, slow_machine(journal, 40.0), members=3, data_dir=data_dir)
    leader = eventually(lambda: next(row for row in group.status() if row.role == "leader"))
    saved = group.peers[leader.id].save_snapshot.remote(70.0)
    eventually(lambda: "copying" in journal.read_text())
    for _ in range(3):  # another leader serves, and its entries fill the socket of the blocked server
        assert group.submit(bytes(500_000), timeout_s=30.0) == b"applied"
    assert ray.get(saved, timeout=PATIENCE_S) > 0
    assert journal.read_text().count("copying") == 1

    assert group.submit(b"slow", timeout_s=PATIENCE_S) == b"applied"
    assert group.query(b"slow", timeout_s=PATIENCE_S) == b"answered"
    for line in ("`snapshot` took 40.", "`apply` took 1.", "`query` took 3."):
        assert line in journal.read_text()
    group.shutdown(delete_data=True)


def test_a_slow_snapshot_reaches_the_archive(
    data_dir: str, group_name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A start returns only once the archive has a snapshot, and each new leader would need a newer snapshot."""
    journal = tmp_path / "journal"
    machine, archive = slow_machine(journal, 12.0), tmp_path / "archive"
    raft_actors.start(group_name, machine, members=3, data_dir=data_dir, storage_path=archive, start_timeout_s=90.0)
    assert journal.read_text().count("copying") == 1
    kv.shutdown(group_name)
    assert journal.read_text().count("copying") == 1 + 3
    assert "final snapshot" not in caplog.text


def test_a_shutdown_waits_for_one_slow_snapshot_of_each_member(
    data_dir: str, group_name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    journal = tmp_path / "journal"
    group = raft_actors.start(group_name, slow_machine(journal, 40.0), members=3, data_dir=data_dir)
    group.submit(b"x", timeout_s=PATIENCE_S)
    group.shutdown()
    assert "final snapshot" not in caplog.text
    assert journal.read_text().count("copying") == len(list(Path(data_dir).rglob("*.snap"))) == 3


def test_a_new_member_serves_at_once_although_its_restore_is_slow(data_dir: str, group_name: str) -> None:
    class SlowRestore(Tally):
        def restore(self, chunks: Iterator[memoryview]) -> None:
            time.sleep(15)
            super().restore(chunks)

    group = raft_actors.start(group_name, SlowRestore, members=1, data_dir=data_dir)
    for _ in range(2):  # so that the log no longer begins at 0
        group.submit(b"x")
        ray.get(group.peers[0].save_snapshot.remote())
    lines: list[str] = []
    added = group.membership.add(on_progress=lines.append)
    assert "reads the peer's snapshot" in " ".join(lines)
    group.membership.move_leader(added)
    group.membership.remove(0)
    assert group.submit(b"x") == b"3"


def test_a_restore_that_hides_an_error_is_repeated_and_one_that_loses_state_is_refused(
    data_dir: str, group_name: str, tmp_path: Path
) -> None:
    class Padded(Tally):
        def snapshot(self) -> Iterator[bytes]:
            yield b" " * 20 * 2**20  # several slices
            yield from super().snapshot()

    class Careless(Padded):
        def restore(self, chunks: Iterator[memoryview]) -> None:
            with suppress(Exception):
                next(chunks)
                (tmp_path / "reading").touch()
                eventually((tmp_path / "stalled").exists)
                super().restore(chunks)

    class ReadsOneChunk(Tally):
        def restore(self, chunks: Iterator[memoryview]) -> None:
            next(chunks)

    group = raft_actors.start(group_name, Careless, members=1, data_dir=data_dir)
    group.submit(b"x")
    ray.get(group.peers[0].save_snapshot.remote())
    (member,) = group.status()
    kill_process(member.server_pid)
    eventually((tmp_path / "reading").exists)
    psutil.Process(member.pid).suspend()
    (tmp_path / "stalled").touch()
    time.sleep(STALL_TIMEOUT_S + 2 * SLICE_TIMEOUT_S)  # the injected fault: the chunks' iterator gives up
    psutil.Process(member.pid).resume()
    assert group.submit(b"x", timeout_s=PATIENCE_S) == b"2"
    group.shutdown()

    with pytest.raises(raft_actors.StartFailed, match="read all chunks"):
        raft_actors.start(group_name, ReadsOneChunk, data_dir=data_dir)
    with suppress(raft_actors.UnknownStore):
        kv.shutdown(group_name, flush=False)
    assert raft_actors.start(group_name, Padded, data_dir=data_dir).submit(b"x") == b"3"
