"""Tests on real Ray that a driver which leaves finishes its submitted writes, releases its locks, and flushes.

The stores never upload by themselves, so only a flush brings a write into the archive.
"""

from __future__ import annotations

import secrets
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import survey
from raft_actors.client import exit_flush
from tests.support.cluster.programs import joining_environment
from tests.support.cluster.world import FAST, PATIENCE_S, Tally, leader_of, row_of, shutting_down
from tests.support.s3 import S3

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)
NEVER = kv.ArchiveConfig(upload_every_s=3600)
UNFLUSHED = "the archive may lack the last writes"
SLOW = pytest.mark.slow
TERMINATE = "os.kill(os.getpid(), signal.SIGTERM); time.sleep(100)"  # the signal ends the sleep
PRELUDE = """
import os, signal, sys, time, ray, raft_actors
from raft_actors import kv
from raft_actors.network.disconnecting import before_disconnect
name = sys.argv[1]
"""


class Archived(NamedTuple):
    name: str
    path: Path

    def lag(self) -> int:
        """Returns the number of committed entries that the archive lacks."""
        archived_index = complete(survey(open_bucket(str(self.path / self.name), None))).newest.last.index
        return row_of(self.name, leader_of(self.name)).commit_index - archived_index


@pytest.fixture(scope="module")
def archived(ray_cluster: None, module_data_dir: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Archived]:
    path = tmp_path_factory.mktemp("archive")
    with shutting_down(f"g{secrets.token_hex(4)}") as name:
        kv.start(name, data_dir=module_data_dir, config=CONFIG, storage_path=path, archive=NEVER).close()
        yield Archived(name, path)


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, env=joining_environment(), capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )


def driver(name: str, source: str) -> subprocess.CompletedProcess[str]:
    return python("-c", f"{PRELUDE}ray.init()\n{textwrap.dedent(source)}", name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("pass", 0),
        (TERMINATE, signal.SIGTERM),
        pytest.param(f"before_disconnect(lambda: time.sleep(4)); {TERMINATE}", signal.SIGTERM, marks=SLOW),
        pytest.param(
            f"signal.signal(signal.SIGALRM, print); before_disconnect(lambda: time.sleep(4)); {TERMINATE}",
            signal.SIGTERM,
            marks=SLOW,
        ),
        pytest.param("raise ValueError", 1, marks=SLOW),
        pytest.param("held.release(); ray.shutdown(); os._exit(0)", 0, marks=SLOW),
    ],
    ids=[
        "exit",
        "SIGTERM",
        "SIGTERM and a slow exit",
        "the same with a handler of SIGALRM",
        "exception",
        "ray.shutdown",
    ],
)
def test_the_archive_gets_the_submitted_writes_and_the_release(archived: Archived, ending: str, code: int) -> None:
    prefix = secrets.token_hex(4)
    fence = "None" if "release" in ending else "held"
    source = f"""
        store = kv.connect(name, timeout_s=60)
        held = store.lock("x").acquire()
        for number in range(500):
            store.submit_put(f"{prefix}/{{number}}", number, fence={fence})
        {ending}
    """
    done = driver(archived.name, source)
    assert (done.returncode, UNFLUSHED in done.stderr) == (code, False), done.stderr
    assert archived.lag() == 0
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        assert (store.count(prefix), store.contenders()) == (500, [])


def test_a_driver_flushes_what_its_tasks_wrote(archived: Archived) -> None:
    source = """
        @ray.remote(max_calls=1)
        def write(store):
            for number in range(500):
                store.submit_put(f"task/{number}", number)

        with kv.connect(name, timeout_s=60) as store:
            ray.get(write.remote(store))
    """
    done = driver(archived.name, source)
    assert (done.returncode, archived.lag()) == (0, 0), done.stderr
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        assert store.count("task/") == 500


def test_a_flush_follows_the_submitted_writes(archived: Archived) -> None:
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        futures = [store.submit_put("checkpoint", bytes(600_000)) for _ in range(10)]
        store.flush()
        assert all(future.done() for future in futures)
        assert archived.lag() == 0


@pytest.mark.parametrize(
    "caller",
    [
        "task",
        pytest.param("method", marks=SLOW),
        pytest.param("generator", marks=SLOW),
        pytest.param("generator with num_returns", marks=SLOW),
        pytest.param("global", marks=SLOW),
    ],
)
def test_a_task_returns_after_its_submitted_writes(archived: Archived, caller: str) -> None:
    name = archived.name

    def submit(store: kv.Client) -> bool:
        """Returns whether the last write was unfinished, which shows that `submit_put` does not wait."""
        futures = [store.submit_put(caller, [number, bytes(600_000)]) for number in range(1, 11)]
        return not futures[-1].done()

    def task() -> bool:
        return submit(kv.connect(name, timeout_s=PATIENCE_S))

    def generator() -> Iterator[bool]:
        yield task()

    def two_results() -> Iterator[bool]:
        yield True
        yield task()

    def with_global() -> bool | None:
        if (store := vars(kv).get("kept")) is not None:
            return submit(store)
        vars(kv)["kept"] = kv.connect(name, timeout_s=PATIENCE_S)
        return None

    class Writer:
        def method(self) -> bool:
            return task()

    with kv.connect(name, timeout_s=PATIENCE_S) as reader:
        reader.get(caller)
        if caller == "method":
            writer = ray.remote(num_cpus=0)(Writer).remote()
            was_unfinished = ray.get(writer.method.remote(), timeout=PATIENCE_S)
        elif caller == "generator":
            (was_unfinished,) = ray.get(list(ray.remote(generator).remote()), timeout=PATIENCE_S)
        elif caller == "generator with num_returns":
            _, was_unfinished = ray.get(ray.remote(num_returns=2)(two_results).remote(), timeout=PATIENCE_S)
        else:
            remote, was_unfinished = ray.remote(task if caller == "task" else with_global), None
            while was_unfinished is None:
                was_unfinished = ray.get(remote.remote(), timeout=PATIENCE_S)
        assert (reader.get(caller)[0], was_unfinished) == (10, True)


@SLOW
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_child_of_multiprocessing_finishes_its_writes(archived: Archived, tmp_path: Path, method: str) -> None:
    source = f"""
        import multiprocessing
        kv.connect  # the parent has imported the client

        def work():
            ray.init()
            store = kv.connect(name, timeout_s=60)
            store.lock("x").acquire()
            for number in range(500):
                store.submit_put(f"{method}-child/{{number}}", number)

        if __name__ == "__main__":
            child = multiprocessing.get_context("{method}").Process(target=work)
            child.start()
            child.join()
            sys.exit(child.exitcode)
    """
    (script := tmp_path / "parent.py").write_text(PRELUDE + textwrap.dedent(source))
    done = python(str(script), archived.name)
    assert (done.returncode, archived.lag()) == (0, 0), done.stderr
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        assert (store.count(f"{method}-child/"), store.contenders()) == (500, [])


@SLOW
def test_a_sigterm_in_rays_exit_handler_keeps_the_flush(archived: Archived) -> None:
    source = """
        def terminate():
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(100)

        kv.connect(name, timeout_s=60).put("terminated", 1)
        ray._private.worker.global_worker.shutdown_rdt_manager = terminate  # precedes the handler's sleep
    """
    done = driver(archived.name, source)
    assert ("SystemExit" in done.stderr, archived.lag()) == (True, 0), done.stderr


@SLOW
def test_on_ray_the_users_alarm_is_left_alone(archived: Archived) -> None:
    source = """
        store = kv.connect(name, timeout_s=60)
        store.put("alarm", 0)
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        signal.alarm(3)
        with store.lock("x"):
            for number in range(200):
                store.submit_put("alarm", number)
        sys.exit(signal.alarm(0) > 3)
    """
    done = driver(archived.name, source)
    assert done.returncode == 0, done.stderr


def test_the_end_of_a_block_waits_for_submitted_writes(archived: Archived) -> None:
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        for number in range(200):
            store.submit_put(f"block/{number}", number)
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        assert store.count("block/") == 200


@SLOW
def test_a_shutdown_waits_for_submitted_writes(group_name: str, data_dir: str) -> None:
    with kv.start(group_name, members=1, data_dir=data_dir) as store:
        writes = [store.submit_append("a", "x" * 100, timeout_s=PATIENCE_S) for _ in range(5000)]
        kv.shutdown(group_name)
    assert all(write.exception() is None for write in writes)


@SLOW
def test_only_a_command_that_writes_flushes(archived: Archived) -> None:
    with kv.connect(archived.name, timeout_s=PATIENCE_S) as store:
        store.put("a", 1)
    command = "-m", "raft_actors.kv", "--name", archived.name, "--timeout", "60"
    assert python(*command, "get", "a").stdout.split() == ["1"]
    assert archived.lag() > 0
    assert python(*command, "put", "a", "2").returncode == 0
    assert archived.lag() == 0


@SLOW
def test_a_users_state_machine_is_flushed(group_name: str, data_dir: str, tmp_path: Path) -> None:
    options = {"members": 1, "data_dir": data_dir, "storage_path": tmp_path / "archive", "archive": NEVER}
    raft_actors.start(group_name, Tally, **options).close()  # type: ignore[arg-type]
    done = driver(group_name, 'raft_actors.connect(name, timeout_s=60).submit(b"5")')
    assert (done.returncode, Archived(group_name, tmp_path / "archive").lag()) == (0, 0), done.stderr


@SLOW
def test_a_broken_bucket_is_logged_with_its_cause(group_name: str, data_dir: str, s3: S3) -> None:
    archive = kv.ArchiveConfig(storage_options=s3.options, upload_every_s=3600)
    kv.start(group_name, members=1, data_dir=data_dir, storage_path=s3.uri, archive=archive).close()
    command = "-m", "raft_actors.kv", "--name", group_name
    with s3.fault("forbidden"):
        done = driver(group_name, 'kv.connect(name, timeout_s=60).put("a", 1)')
    assert done.returncode == 0
    assert all(words in done.stderr for words in (UNFLUSHED, "AccessDenied", f"--name {group_name} flush"))
    assert python(*command, "--timeout", "60", "flush").returncode == 0


@SLOW
def test_a_job_on_a_cluster_of_its_own_loses_nothing(group_name: str, tmp_path: Path, a_real_disk: None) -> None:
    source = f"""
        ray.init(address="local", num_cpus=1, include_dashboard=False, object_store_memory=10**8)
        archive = kv.ArchiveConfig(upload_every_s=3600)
        store = kv.start(name, members=1, data_dir=sys.argv[2], storage_path={str(tmp_path / "a")!r}, archive=archive)
        for step in range(20):
            store.put(f"done/{{step}}", True)
    """
    done = python("-c", PRELUDE + textwrap.dedent(source), group_name, str(tmp_path / "first"))
    assert done.returncode == 0, done.stderr
    options = {"members": 1, "data_dir": str(tmp_path / "second"), "archive": kv.ArchiveConfig(take_over=True)}
    with kv.start(group_name, storage_path=tmp_path / "a", **options) as store:  # type: ignore[arg-type]
        assert (store.began, store.count("done/", timeout_s=PATIENCE_S)) == ("restored", 20)


def test_a_store_that_has_stopped_is_no_error(ray_cluster: None, caplog: pytest.LogCaptureFixture) -> None:
    exit_flush.flush_archives({"stopped": 0})
    assert not caplog.text
