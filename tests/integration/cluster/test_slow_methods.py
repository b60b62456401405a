"""Tests on real Ray that a slow `snapshot` finishes once, and that slow methods are logged."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import kv
from tests.support.cluster.world import PATIENCE_S, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow_cluster, pytest.mark.usefixtures("ray_cluster")]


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
