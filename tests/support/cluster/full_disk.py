"""Scenario: another program keeps a store's disk full, and deletes its files. Or quarantined directories fill it.

test_full_disk.py runs this script. It has its own mount namespace, in which its argument is a small disk.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import ray

from raft_actors import kv
from raft_actors.core.types import MemberId
from raft_actors.errors import OperationError, StorageError
from raft_actors.kv.cli import doctor
from raft_actors.network.names import NAMESPACE, peer_name
from tests.support.cluster.lost_files import errors_of
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST, eventually

NAME: Final = "full"
CONFIG: Final = kv.Config(raft=FAST, allow_unsafe_data_dir=True)
SNAPSHOTS: Final = "*/*.snap"
VALUE: Final = os.urandom(50_000)


@contextlib.contextmanager
def kept_full(disk: Path) -> Iterator[None]:
    """Fills the disk, and takes whatever becomes free during the block."""
    stop = threading.Event()

    def fill() -> None:
        with contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))

    def keep_filling() -> None:
        while not stop.wait(0.001):
            fill()

    with open(disk / "other", "wb", buffering=0) as file:
        fill()
        filler = threading.Thread(target=keep_filling)
        filler.start()
        try:
            yield
        finally:
            stop.set()
            filler.join()
    (disk / "other").unlink()


def lose(pattern: str, disk: Path) -> None:
    """Deletes the matching files or directories. A hard link keeps each file's space, as a backup's link would."""
    for path in list((disk / NAME).glob(pattern)):
        with contextlib.suppress(OSError):  # a member is writing it again
            for file in list(path.iterdir()) if path.is_dir() else [path]:
                (disk / os.urandom(8).hex()).hardlink_to(file)
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def survive(pattern: str, disk: Path, members: int) -> None:
    store = kv.start(NAME, members=members, data_dir=str(disk), config=CONFIG, start_timeout_s=None)
    keys = {f"key/{number}": VALUE for number in range(6)}  # most of a segment, which is a quarter of the reserve
    store.put_many(keys, timeout_s=None)
    kv.membership(NAME).wait_for_all()
    if pattern == SNAPSHOTS:
        for member_id in range(members):
            ray.get(ray.get_actor(peer_name(NAME, MemberId(member_id)), namespace=NAMESPACE).save_snapshot.remote())
    pids = [member.pid for member in kv.status(NAME).members]

    def are_all_stuck() -> bool:
        lose(pattern, disk)  # each repair spends a part of the reserve
        return len(errors_of(NAME)) == members and all(
            "no space" in each or pattern == SNAPSHOTS for each in errors_of(NAME)
        )

    with kept_full(disk):
        eventually(are_all_stuck, 90)
        with contextlib.suppress(OperationError):  # rejected, or waiting for space
            store.delete("absent", timeout_s=2)
        assert store.get("key/0", timeout_s=30) == VALUE
        if pattern != SNAPSHOTS:
            with pytest.raises(StorageError, match=r"was not shut down.*no space.*free some space"):
                kv.shutdown(NAME)
    eventually(lambda: not errors_of(NAME), 90)
    eventually(lambda: store.put("later", 1, timeout_s=30))
    assert [member.pid for member in kv.status(NAME).members] == pids, "a peer has ended"
    kv.shutdown(NAME)
    store = kv.start(NAME, data_dir=str(disk), config=CONFIG, start_timeout_s=None)
    assert ([store.get(key) for key in keys], store.get("later")) == ([VALUE] * len(keys), 1)
    kv.shutdown(NAME)


def add_a_member_beside_quarantines(disk: Path) -> None:
    """The state fits on the disk once more only after the quarantined directory is deleted."""
    store = kv.start(NAME, members=1, data_dir=str(disk), config=CONFIG, start_timeout_s=None)
    for number in range(6):
        store.put(f"key/{number}", os.urandom(500_000), timeout_s=None)
    ray.get(ray.get_actor(peer_name(NAME, MemberId(0)), namespace=NAMESPACE).save_snapshot.remote())
    (quarantined := disk / NAME / "1.aside-0123456789abcdef").mkdir()
    (quarantined / "data").write_bytes(bytes(shutil.disk_usage(disk).free - 2_500_000))

    def follow_the_advice(line: str) -> None:
        if "lists any quarantined directories" in line and quarantined.exists():
            assert any(str(quarantined) in risk for risk in doctor.examine(NAME, 120).risks)
            shutil.rmtree(quarantined)

    kv.membership(NAME).add(on_progress=follow_the_advice, timeout_s=120)
    assert not quarantined.exists()
    kv.shutdown(NAME)


def main(disk: Path, pattern: str, members: int) -> None:
    nodes = Nodes(disk, ("a",), forks=True)
    try:
        if pattern == "quarantines":
            add_a_member_beside_quarantines(disk)
        else:
            survive(pattern, disk, members)
    finally:
        nodes.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
