"""Tests on real Ray that a store is restored or recovered from its archive at `storage_path`."""

from __future__ import annotations

import math
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.starting import Starter
from raft_actors.cluster.caller.flushing import end_archive
from raft_actors.cluster.members.actors import peers_of
from raft_actors.config import ArchiveOptions
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, FlushFailed
from tests.support import error_cases
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import FAST, PATIENCE_S, actors_of, eventually, keeper_of
from tests.support.s3 import S3

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)
STARTERS = 4
QUOTA_BYTES = 10**7


def owner_of(name: str) -> int | None:
    return eventually(lambda: max(member.archive_owner or 0 for member in kv.status(name).members))


def test_a_store_outlives_its_disks(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    options: dict[str, Any] = {
        "data_dir": data_dir,
        "storage_path": tmp_path / "archive",
        "start_timeout_s": PATIENCE_S,
    }
    hourly = kv.ArchiveConfig(upload_every_s=3600)
    with kv.start(group_name, members=1, config=CONFIG, archive=hourly, **options) as store:
        assert store.began == "created"
        store.set_quota(QUOTA_BYTES)
        store.queue("jobs").put("job")
        claim, lease = store.queue("jobs").claim(ttl_s=3600), store.lease(ttl_s=3600)
        assert claim is not None
        store.put("leased", 1, lease=lease)
        version = store.put("k", "only the shutdown uploads this")
        kv.shutdown(group_name, delete_data=True)
    assert f"its archive stays in {tmp_path}/archive" in caplog.text
    assert not list(Path(data_dir).iterdir())

    with pytest.raises(ConfigError, match="its archive has other options"):
        kv.start(group_name, config=kv.Config(limits=kv.Limits(key_bytes_max=10)), **options)
    assert not actors_of(group_name)

    bucket, elsewhere = open_bucket(f"{tmp_path}/archive/{group_name}"), ArchiveOptions(storage_path="")
    plan: Any = complete(Starter(bucket, elsewhere, clock=time.monotonic, wall_clock_us=int, rng=Random(1)).poll())
    sentences: list[str] = []

    def on_progress(sentence: str) -> None:
        sentences.append(sentence)
        if "belongs to owner 2" in sentence:  # another start holds the path, until this one is seen to wait for it
            complete(plan.ownership.release())

    options |= {"members": 2, "config": CONFIG, "must_exist": True, "on_progress": on_progress}
    with ThreadPoolExecutor(STARTERS) as starters:
        store, *others = starters.map(lambda _: kv.start(group_name, **options), range(STARTERS))
    assert {each.began for each in (store, *others)} == {"restored"}
    assert any("belongs to owner 2" in each for each in sentences), sentences
    assert [member.row()["is"] for member in kv.membership(group_name).list()] == ["voter", "voter"]
    assert store.get_versioned("k") == kv.types.Versioned("only the shutdown uploads this", version)
    assert store.put("k", "flushed") > version + 2**32
    assert (store.quota().state_bytes_max, store.get("leased"), store.queue("jobs").qsize()) == (QUOTA_BYTES, None, 1)

    ray.kill(keeper_of(group_name), no_restart=False)
    eventually(lambda: ray.get(keeper_of(group_name).progress.remote())["began"] == "resumed")
    new_peers_get = keeper_of(group_name).__ray_call__
    eventually(lambda: ray.get(new_peers_get.remote(lambda keeper: keeper._ports.actors.archive)).pending_id is None)
    assert kv.start(group_name, archive=kv.ArchiveConfig(take_over=True), **options).began == "running"
    store.flush(timeout_s=PATIENCE_S)
    assert owner_of(group_name) == 3


@pytest.mark.slow
def test_a_store_gets_an_archive_loses_it_for_a_while_and_is_recovered(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder, away, backup = tmp_path / "archive", tmp_path / "away", str(tmp_path / "backup")
    options: dict[str, Any] = {"data_dir": data_dir, "config": CONFIG, "start_timeout_s": PATIENCE_S}
    kv.start(group_name, members=1, **options).put("k", "before the archive")
    kv.admin.save_snapshot(group_name, backup)
    kv.shutdown(group_name)
    options["storage_path"] = folder
    store = kv.start(group_name, **options)
    assert (store.began, owner_of(group_name)) == ("resumed", 1)
    store.flush(timeout_s=PATIENCE_S)

    folder.rename(away)
    folder.write_text("no folder")
    store.put("k", "not uploaded")
    with pytest.raises(FlushFailed, match="nothing is deleted"):
        kv.shutdown(group_name, delete_data=True, flush_timeout_s=1.5)
    assert not actors_of(group_name)
    assert kv.start(group_name, **options).get("k") == "not uploaded"
    assert "the local data resumes" in caplog.text
    folder.unlink()
    away.rename(folder)
    kv.shutdown(group_name)
    detached = kv.start(group_name, **options | {"storage_path": None}, archive=kv.ArchiveConfig(detach=True))
    assert detached.began == "resumed"
    assert kv.status(group_name).members[0].dropped_archive == str(folder / group_name)
    kv.shutdown(group_name)

    plan = kv.admin.plan_recovery(group_name, 0, data_dir=data_dir)
    assert kv.admin.recover(plan, force_new_cluster=True, **options).get("k") == "not uploaded"
    assert owner_of(group_name) == 4, "the store that resumed without the path took 2; a recovery claims twice"
    kv.shutdown(group_name, delete_data=True)
    assert kv.admin.restore_snapshot(backup, group_name, **options).get("k") == "before the archive"
    store.put("unflushed", 1, timeout_s=PATIENCE_S)
    assert owner_of(group_name) == 6

    shell = Shell(group_name)
    with error_cases.HAS_QUORUM.raises():
        kv.admin.recover_from_archive(group_name)
    end_archive(peers_of(group_name), PATIENCE_S)  # spares this test the wait for a dead owner
    shutil.rmtree(Path(data_dir, group_name))
    ray.kill(peers_of(group_name)[MemberId(0)])
    eventually(lambda: "recover --from-archive" in shell.run("status").stderr)
    assert [row["state"] for row in shell.rows("recover", "--from-archive", "--yes")] == ["running"]
    assert (shell.out("get", "k"), owner_of(group_name)) == ("before the archive", 7)
    with pytest.raises(kv.errors.GenerationChanged):  # this process has outlived the recovery
        store.flush(timeout_s=PATIENCE_S)
    store.flush(timeout_s=PATIENCE_S)


@pytest.mark.slow
def test_a_point_in_time_restore_needs_only_read_access_to_the_archive(group_name: str, data_dir: str, s3: S3) -> None:
    options: dict[str, Any] = {"members": 1, "data_dir": data_dir, "config": CONFIG, "start_timeout_s": PATIENCE_S}
    archive = kv.ArchiveConfig(storage_options=s3.options, retain_s=600)
    with kv.start(group_name, storage_path=s3.uri, archive=archive, **options) as store:
        version = store.put("k", "before")
        store.flush(timeout_s=PATIENCE_S)
        before = datetime.now(UTC)
        store.delete("k")
        kv.shutdown(group_name, delete_data=True)
    assert kv.admin.inspect_archive(group_name, s3.uri, storage_options=s3.options).retain_s == 600

    with s3.read_only() as view:
        options["archive"] = kv.ArchiveConfig(storage_options=view.options)
        earlier = kv.RestoreConfig(source=f"{view.uri}/{group_name}", point=before)
        with kv.start(group_name, restore=earlier, **options) as store:
            assert (store.began, store.get("k")) == ("restored", "before")
            assert store.put("k", "staging") > version + 2**32
            assert kv.start(group_name, restore=earlier, **options).began == "running"
            with pytest.raises(ConfigError, match="source never replaces data"):
                kv.start(group_name, restore=kv.RestoreConfig(source=earlier.source), **options)
        assert {method for method, _, _ in view.requests} == {"GET"}


@pytest.mark.slow
def test_a_repeated_point_keeps_the_writes_and_a_restore_keeps_the_settings(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shell, path = Shell(group_name), str(tmp_path / "archive")
    start = partial(kv.start, group_name, members=1, data_dir=data_dir, storage_path=path, start_timeout_s=PATIENCE_S)
    with start(config=CONFIG) as store:
        store.flush(timeout_s=PATIENCE_S)
        earlier = kv.RestoreConfig(point=datetime.now(UTC))
        store.put("k", "accident", timeout_s=PATIENCE_S)
    start(recover_after_s=60, replace_after_s=math.inf).close()
    with pytest.raises(ConfigError, match="a running store never goes back"):
        start(restore=earlier)
    kv.shutdown(group_name)

    with start(restore=earlier, config=CONFIG) as store:
        assert store.get("k", timeout_s=PATIENCE_S) is None
        store.put("k", "first attempt", timeout_s=PATIENCE_S)
    assert "--replace-after inf --recover-after 60" in shell.run("status").stderr
    kv.shutdown(group_name, delete_data=True)

    start(recover_after_s=90, config=CONFIG).close()
    with start(restore=earlier) as store:
        assert store.get("k", timeout_s=PATIENCE_S) == "first attempt"
    (warning,) = (each for each in caplog.messages if "has already gone back" in each)
    shut_down, go_back = (each.split() for each in re.findall(rf"`raft-kv --name {group_name} (.*?)`", warning))
    shell.out(*shut_down)
    shell.out(*go_back, "--storage-path", path, "--data-dir", data_dir)
    with kv.connect(group_name) as store:
        assert store.get("k", timeout_s=PATIENCE_S) is None
    assert kv.status(group_name).settings.items() >= {("recover_after_s", 90), ("replace_after_s", math.inf)}


@pytest.mark.slow
def test_a_lone_disk_that_is_newer_than_the_archive_is_restored(
    group_name: str, data_dir: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The second start also asks for fewer members, among which the lone member's id would not be."""
    path, hourly = tmp_path / "archive", kv.ArchiveConfig(upload_every_s=3600)
    start = partial(kv.start, group_name, data_dir=data_dir, storage_path=path, start_timeout_s=PATIENCE_S)
    with start(members=3, config=CONFIG, archive=hourly) as store:
        version = store.put("k", "not uploaded", timeout_s=PATIENCE_S)
    written = max(member.commit_index or 0 for member in kv.status(group_name).members)
    eventually(lambda: all((member.commit_index or 0) >= written for member in kv.status(group_name).members))
    kv.shutdown(group_name, flush=False)
    for lost in "01":
        shutil.rmtree(Path(data_dir, group_name, lost))

    with start(members=2, config=CONFIG) as store:
        assert (store.began, store.get("k", timeout_s=PATIENCE_S)) == ("restored", "not uploaded")
        assert store.put("later", 1, timeout_s=PATIENCE_S) > version + 2**32
    assert "restored from the data of member 2" in caplog.text
    assert [member.row()["is"] for member in kv.membership(group_name).list()] == ["voter", "voter"]
    assert [member.id for member in kv.status(group_name).members] == [1, 2]
    kv.shutdown(group_name, delete_data=True)
    with start(members=1, config=CONFIG) as store:
        assert store.get("k", timeout_s=PATIENCE_S) == "not uploaded"


@pytest.mark.slow
@pytest.mark.parametrize("has_archive", [False, True])
def test_a_source_is_rejected_for_other_data_and_reached_by_following_the_error(
    group_name: str, data_dir: str, tmp_path: Path, has_archive: bool
) -> None:
    start = partial(kv.start, group_name, members=1, data_dir=data_dir, config=CONFIG, start_timeout_s=PATIENCE_S)
    with start(storage_path=tmp_path / "source") as store:
        store.put("k", "the source's", timeout_s=PATIENCE_S)
    kv.shutdown(group_name, delete_data=True)
    own, restore = str(tmp_path / "own"), kv.RestoreConfig(source=tmp_path / "source")
    start = partial(start, storage_path=own if has_archive else None)
    with start() as store:
        store.put("k", "other data", timeout_s=PATIENCE_S)

    advice = r"exists already with other data.*leave the RestoreConfig.*delete_data=True"
    with pytest.raises(ConfigError, match=advice):  # while the store runs
        start(restore=restore)
    kv.shutdown(group_name, delete_data=has_archive)
    with pytest.raises(ConfigError, match=advice):
        start(restore=restore)
    assert not actors_of(group_name)
    with start() as store:
        assert store.get("k", timeout_s=PATIENCE_S) == "other data"
    kv.shutdown(group_name, delete_data=True)
    if has_archive:
        kv.admin.delete_archive(group_name, own)
    with start(restore=restore) as store:
        assert (store.began, store.get("k", timeout_s=PATIENCE_S)) == ("restored", "the source's")
        store.put("k", "first attempt", timeout_s=PATIENCE_S)

    for delete_data in (has_archive, False):  # the job is retried: from the store's own archive, and on its disks
        kv.shutdown(group_name, delete_data=delete_data)
        with start(restore=restore) as store:
            assert store.began == ("restored" if delete_data else "resumed")
            assert store.get("k", timeout_s=PATIENCE_S) == "first attempt"


@pytest.mark.slow
def test_monday_is_restored_after_tuesday_by_following_the_error(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    start = partial(kv.start, group_name, members=1, data_dir=data_dir, config=CONFIG, start_timeout_s=PATIENCE_S)
    days, own = {}, str(tmp_path / "own")
    with start(storage_path=tmp_path / "source") as store:
        for day in ("Monday", "Tuesday"):
            store.put("day", day, timeout_s=PATIENCE_S)
            store.flush(timeout_s=PATIENCE_S)
            restore = kv.RestoreConfig(source=tmp_path / "source", point=datetime.now(UTC))
            days[day] = {"storage_path": own, "restore": restore}
    kv.shutdown(group_name, delete_data=True)
    start(**days["Tuesday"]).close()
    for delete_data in (True, False):  # the origin is in the store's own archive, and then on the disks again
        kv.shutdown(group_name, delete_data=delete_data)
        with pytest.raises(
            ConfigError, match=r"start it without a RestoreConfig.*delete_data=True.*kv.admin.delete_archive"
        ):
            start(**days["Monday"])
        start(storage_path=own).close()
    kv.shutdown(group_name, delete_data=True)
    kv.admin.delete_archive(group_name, own)
    with start(**days["Monday"]) as store:
        assert store.get("day", timeout_s=PATIENCE_S) == "Monday"
