"""Tests that the data directory, archive and backup written by each release since 1.0.0 still load."""

from __future__ import annotations

from pathlib import Path

import pytest
from packaging.version import Version

from raft_actors import __version__, kv
from tests.support.cluster.world import shutting_down
from tests.support.releases import NAME, RELEASES, ReleaseData, guests
from tests.support.releases.workload import check

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.usefixtures("ray_cluster", "a_real_disk")]

PREVIOUS = [each for each in RELEASES if not Version(each).is_devrelease and Version(each) < Version(__version__)][-1]
CASES = [pytest.param(each, marks=[] if each in (RELEASES[0], PREVIOUS) else pytest.mark.slow) for each in RELEASES]
"""In CI, tests/unit/kv/test_release_data.py replays the other releases' data without Ray."""


def check_everything(store: kv.Client, release: str) -> None:
    guests.check(store)
    if release != "1.0.0":
        guests.check_learner(store)
    if Version(release) >= Version("2.2.0"):
        guests.check_diary(store)
    check(store, "snapshot/")
    check(store, "log/")


@pytest.mark.parametrize("release", CASES)
def test_a_crashed_directory_resumes(release: str, tmp_path: Path) -> None:
    data = ReleaseData.unpack(release, tmp_path)
    moved = kv.ArchiveConfig(detach=True)  # the release wrote the archive at another path
    with (
        shutting_down(NAME),
        kv.start(NAME, data_dir=str(data.data_dir), storage_path=data.storage_path, archive=moved) as store,
    ):
        assert store.began == "resumed"
        check_everything(store, release)
        store.flush()


@pytest.mark.parametrize("release", CASES)
def test_an_archive_is_restored(release: str, tmp_path: Path, data_dir: str) -> None:
    data = ReleaseData.unpack(release, tmp_path)
    with shutting_down(NAME), kv.start(NAME, members=1, data_dir=data_dir, storage_path=data.storage_path) as store:
        assert (store.began, store.get("log/leased")) == ("restored", None)
        check_everything(store, release)


@pytest.mark.parametrize("release", [RELEASES[0], RELEASES[-1]])
def test_a_backup_is_restored(release: str, tmp_path: Path, group_name: str, data_dir: str) -> None:
    """tests/unit/kv/test_release_data.py reads the backups of all releases, and compares their state hashes."""
    backup = str(ReleaseData.unpack(release, tmp_path).backup)
    with kv.admin.restore_snapshot(backup, group_name, members=1, data_dir=data_dir) as store:
        check(store, "snapshot/")
        assert store.scan("log/") == {}
