"""Tests on real Ray that a running group uploads its log to its archive at `storage_path`.

They cover `flush`, a failing bucket, a leader's death, a drain, and a newer store that takes the archive over.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import ray
from click.testing import CliRunner

import raft_actors
from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.formats import Owner
from raft_actors.archive.layout import Generation
from raft_actors.archive.owners import create_owner_marker
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import survey
from raft_actors.cluster.caller.flushing import end_archive
from raft_actors.cluster.members.actors import peers_of
from raft_actors.kv.cli.doctor import Findings, _examine_members
from raft_actors.kv.cli.main import cli
from raft_actors.protocol.client_messages import CONSISTENCIES
from tests.support.cluster.world import FAST, PATIENCE_S, Tally, eventually, kill_process, leader_of, row_of
from tests.support.s3 import S3

pytestmark = pytest.mark.cluster

CONFIG = kv.Config(raft=FAST)
NEVER_S = 3600.0


def archived_index(uri: str, options: dict[str, str] | None = None) -> int:
    return complete(survey(open_bucket(uri, options))).newest.last.index


def commit_index(name: str) -> int:
    return row_of(name, leader_of(name)).commit_index


def problems(name: str) -> str:
    _examine_members(found := Findings(group=name), [])
    return " ".join(found.problems)


@pytest.mark.slow
def test_a_bucket_that_fails_fails_only_the_flush(group_name: str, data_dir: str, s3: S3) -> None:
    place = {"storage_path": s3.uri, "archive": kv.ArchiveConfig(storage_options=s3.options, upload_every_s=NEVER_S)}
    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG, **place).close()
    uri = f"{s3.uri}/{group_name}"
    with kv.connect(group_name, timeout_s=PATIENCE_S) as store:
        store.flush()
        for fault, cause in (("forbidden", "AccessDenied"), ("gone", "NoSuchBucket"), ("slow", "has not answered")):
            with s3.fault(fault):
                store.put(fault, 1)

                def names_the_cause(cause: str = cause) -> bool:
                    failure = store.submit_flush(timeout_s=0.6).exception()
                    return isinstance(failure, kv.errors.FlushFailed) and cause in str(failure)

                eventually(names_the_cause)
                store.put(fault, 2)
                status = kv.status(group_name)
                assert (cause in status.archive_problem, status.archive_lag_s > 0, status.has_quorum) == (
                    True,
                    True,
                    True,
                )
                assert cause in problems(group_name)
            eventually(lambda: kv.status(group_name).archive_problem is None)
            store.flush()
            assert archived_index(uri, s3.options) == commit_index(group_name)
            assert kv.status(group_name).archive_lag_s == 0


def test_flushes_survive_a_leaders_death_and_fail_once_the_store_is_superseded(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    name, uri = group_name, str(tmp_path / "archive" / group_name)
    kv.start(
        name,
        data_dir=data_dir,
        config=CONFIG,
        storage_path=tmp_path / "archive",
        archive=kv.ArchiveConfig(upload_every_s=NEVER_S),
    ).close()
    with kv.connect(name, timeout_s=PATIENCE_S) as store, ThreadPoolExecutor(1) as thread:
        store.put("a", 1)
        kv.start(name, archive=kv.ArchiveConfig(retain_s=9e5)).close()
        assert kv.admin.inspect_archive(name, tmp_path / "archive").retain_s == 9e5
        index = commit_index(name)
        kill_process(row_of(name, leader_of(name)).pid)

        async def callers_at_once() -> None:
            await asyncio.gather(*(store.aio.flush() for _ in range(200)))

        asyncio.run(callers_at_once())
        assert archived_index(uri) >= index
        address = ["--name", name, "--address", ray.get_runtime_context().gcs_address]
        assert CliRunner().invoke(cli, [*address, "--timeout", str(PATIENCE_S), "flush"]).exit_code == 0
        eventually(
            lambda: f"the archive at {uri} (owner 1) is " in CliRunner().invoke(cli, [*address, "status"]).output
        )
        kv.start(name, storage_path=tmp_path / "archive", archive=kv.ArchiveConfig(retain_bytes_max=10**9)).close()
        assert CliRunner().invoke(cli, [*address, "start", "--upload-every", "1800"]).exit_code == 0
        settings = "--retain 900000 --retain-bytes-max 1000000000 --upload-every 1800"
        eventually(lambda: settings in CliRunner().invoke(cli, [*address, "status"]).output)
        assert settings in CliRunner().invoke(cli, [*address, "archive", "list", str(tmp_path / "archive")]).output
        with pytest.raises(kv.ConfigError, match=r"only to an archive.*is not running"):
            kv.start(f"{name}-other", archive=kv.ArchiveConfig(retain_s=9e5))

        watch = store.watch("none/")
        waiting = thread.submit(next, watch)
        assert complete(
            create_owner_marker(
                open_bucket(uri), Owner(generation=Generation(2, "0123456789abcdef"), about={"job": "next"})
            )
        )
        with suppress(kv.errors.Superseded):  # the leader's regular check may come first
            store.put("b", 1)
        with pytest.raises(kv.errors.Superseded, match=r"owner 2 \(job next\)"):
            store.flush()
        assert isinstance(waiting.exception(PATIENCE_S), kv.errors.Superseded)

        eventually(lambda: len(list(Path(data_dir).glob("*/*/DEPOSED"))) == 3)
        Path(uri).rename(tmp_path / "gone")
        before = row_of(name, leader_of(name))
        kill_process(before.pid, before.server_pid)
        eventually(lambda: row_of(name, before.id).server_pid not in (None, before.server_pid))
        eventually(lambda: all(member.superseded and member.state_hash for member in kv.status(name).members))
        for server in store.servers:
            with pytest.raises(kv.errors.Superseded):
                ray.get(server.get.remote("a", consistency="stale"))
        for call in (*(store.submit_get("a", consistency=each) for each in CONSISTENCIES), store.submit_put("c", 1)):
            assert (type(call.exception()), call.exception().outcome) == (kv.errors.Superseded, "not_done")
    assert "owner 2" in problems(name)
    status = CliRunner().invoke(cli, [*address, "status"])
    assert (status.exit_code, "owner 2" in status.stderr) == (1, True)
    kv.admin.save_snapshot(name, str(tmp_path / "backup"))


@pytest.mark.slow
def test_any_state_machine_flushes_and_a_drained_member_uploads(group_name: str, data_dir: str, tmp_path: Path) -> None:
    name, uri = group_name, str(tmp_path / "archive" / group_name)
    place = {"storage_path": tmp_path / "archive", "archive": raft_actors.ArchiveConfig(upload_every_s=NEVER_S)}
    raft_actors.start(name, Tally, members=1, data_dir=data_dir, config=FAST, **place).close()
    with raft_actors.connect(name, timeout_s=PATIENCE_S) as group:
        for upload in (
            group.flush,
            lambda: asyncio.run(group.aio.flush()),
            lambda: ray.get(group.peers[0].leave.remote([])),
        ):
            group.submit(b"1")
            index = commit_index(name)
            upload()
            assert archived_index(uri) >= index
        group.submit(b"1")
        end_archive(peers_of(name), PATIENCE_S)
        assert complete(survey(open_bucket(uri))).heartbeat.ended
        with pytest.raises(raft_actors.ClientClosed):
            group.submit(b"1")
