"""Scenario: the disks of two nodes hold several stores of one name, or several clusters of one store.

test_foreign_data.py runs this script, which prints each case's failure, or null. A node is "away" while the store's
folder is not on its disk.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.errors import ConfigError, PeerFailed, RaftActorsError
from raft_actors.kv.cli import doctor
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST

CONFIG = kv.Config(raft=FAST)
DATA_DIR = "$NODE_DATA"


class Site:
    """One name on the disks of the nodes "a" and "b"."""

    def __init__(self, root: Path, name: str) -> None:
        self.root, self.name = root, name

    def start(self, *racks: str, data_dir: str = DATA_DIR, **options: Any) -> kv.Client:
        """Without `racks`, the members run where their data is."""
        if racks:
            options |= {"members": len(racks), "placement": [{"rack": rack} for rack in racks]}
        return kv.start(self.name, data_dir=data_dir, config=CONFIG, start_timeout_s=120, **options)

    def write(self, key: str, *racks: str, **options: Any) -> None:
        self.start(*racks, **options).put(key, 1, timeout_s=60)
        kv.shutdown(self.name)

    def keys(self, **options: Any) -> list[str]:
        return [key for key, _ in self.start(must_exist=True, **options).scan_iter()]

    def folder(self, rack: str) -> Path:
        return self.root / rack / self.name

    def directories(self) -> list[Path]:
        return sorted(self.root.glob(f"[ab]/{self.name}/*"))

    @contextmanager
    def away(self, rack: str) -> Iterator[None]:
        hidden = self.folder(rack).rename(self.root / f"away-{self.name}")
        yield
        hidden.rename(self.folder(rack))

    def delete_and_expect(self, *spared: Path) -> list[str]:
        """Deletes the running store. Returns the commands that the error gives for the other directories."""
        with pytest.raises(PeerFailed, match="holds another store of this name, and was not deleted") as raised:
            kv.shutdown(self.name, delete_data=True)
        commands = re.findall(r"`(rm -r .*?)`", str(raised.value))
        assert (self.directories(), sorted(commands)) == (sorted(spared), sorted(f"rm -r {each}" for each in spared))
        return commands


def a_deletion_spares_another_store(site: Site) -> None:
    site.write("real", "b")
    real = site.folder("b") / "0"
    quarantined = shutil.copytree(real, site.folder("b") / "0.aside-0123456789abcdef")
    with site.away("b"):
        assert site.start("a").began == "created"
    commands = site.delete_and_expect(real, quarantined)
    assert site.keys() == ["real"]
    kv.shutdown(site.name)
    for command in commands:
        subprocess.run(command, shell=True, check=True)
    assert site.start("a").began == "created"


def a_quarantine_deletes_nothing(site: Site) -> None:
    site.write("real", "a", "b")
    shutil.rmtree(site.folder("a"))
    with site.away("b"):
        site.start("a")
    members = kv.membership(site.name)
    members.add(node="rack=b", timeout_s=120)
    (real,) = site.folder("b").glob("1.aside*")
    members.remove(1, timeout_s=120)
    members.add(node="rack=b", timeout_s=120)
    quarantined = list(site.folder("b").glob("1.aside*"))
    assert len(quarantined) == 2, "the second quarantine has deleted the first"
    (risk,) = (each for each in doctor.examine(site.name, 120).risks if "quarantined" in each)
    assert all(str(each) in risk for each in quarantined)
    site.delete_and_expect(real)
    real.rename(real.with_name("1"))
    plan = kv.admin.plan_recovery(site.name, 1, data_dir=DATA_DIR)
    store = kv.admin.recover(plan, force_new_cluster=True, data_dir=DATA_DIR, config=CONFIG, start_timeout_s=120)
    assert store.get("real") == 1


def a_start_does_not_choose(site: Site, **options: Any) -> None:
    site.write("real", "b")
    with site.away("b"):
        site.write("other", "a", **options)
    with pytest.raises(ConfigError, match=r"2 different stores.*bytes, written from 20.*OTHER_DIR") as raised:
        site.start(must_exist=True, **options)
    directories = [site.folder(rack) / "0" for rack in "ab"]
    assert site.directories() == directories
    assert all(str(each) in str(raised.value) for each in directories)
    (site.root / "a" / "moved").mkdir(exist_ok=True)
    site.folder("a").rename(site.root / "a" / "moved" / site.name)
    assert site.keys() == ["real"]
    kv.shutdown(site.name)
    assert site.keys(data_dir=f"{DATA_DIR}/moved", **options) == ["other"]


def a_start_with_an_archive_does_not_choose(site: Site) -> None:
    a_start_does_not_choose(site, storage_path=str(site.root / "bucket"))


def a_successor_starts_and_deletes_its_predecessors(site: Site) -> None:
    """The replaced cluster has the higher term, and is not the direct predecessor."""
    backup = str(site.root / "backup")
    site.start("b").put("saved", 1, timeout_s=60)
    kv.admin.save_snapshot(site.name, backup)
    kv.shutdown(site.name)
    for _ in range(4):
        site.write("dropped")
    with site.away("b"):
        options = {"data_dir": DATA_DIR, "config": CONFIG, "start_timeout_s": 120}
        kv.admin.restore_snapshot(backup, site.name, members=1, placement=[{"rack": "a"}], **options)
        kv.shutdown(site.name)
        kv.admin.recover(kv.admin.plan_recovery(site.name, 0, data_dir=DATA_DIR), force_new_cluster=True, **options)
        kv.shutdown(site.name)
    assert site.keys() == ["saved"]
    assert len(site.directories()) == 3
    kv.shutdown(site.name, delete_data=True)
    assert not any(site.folder(rack).exists() for rack in "ab")


def a_deletion_tells_restores_of_the_archive_from_a_fork(site: Site) -> None:
    bucket = str(site.root / "bucket")
    site.write("real", "b", storage_path=bucket)
    for _ in range(2):
        site.write("later", "b", storage_path=bucket, restore=kv.RestoreConfig(point="newest"))
    own = site.directories()
    assert len(own) == 3
    with site.away("b"):
        assert site.start("a", restore=kv.RestoreConfig(source=bucket)).get("real") == 1
    site.delete_and_expect(*own)
    site.start(storage_path=bucket)
    kv.shutdown(site.name, delete_data=True)
    assert site.directories() == []


CASES: dict[str, Callable[[Site], None]] = {
    case.__name__: case
    for case in (
        a_deletion_spares_another_store,
        a_quarantine_deletes_nothing,
        a_start_does_not_choose,
        a_start_with_an_archive_does_not_choose,
        a_successor_starts_and_deletes_its_predecessors,
        a_deletion_tells_restores_of_the_archive_from_a_fork,
    )
}


def main(root: Path, cases: Sequence[str]) -> None:
    nodes, failures = Nodes(root, ("a", "b"), forks=True), dict.fromkeys(cases)
    try:
        for name in cases:
            try:
                CASES[name](Site(root, name))
            except Exception, pytest.fail.Exception:
                failures[name] = traceback.format_exc()
            print(name, failures[name] or "holds", file=sys.stderr, flush=True)
            with suppress(RaftActorsError):
                kv.shutdown(name, flush=False)
    finally:
        nodes.close()
    print("SAW", json.dumps(failures))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:] or list(CASES))
