"""Each call that a build of Python, a kernel or a seccomp profile may lack has a fallback, or is rejected by name."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NoReturn

import pytest

from raft_actors import clock, process
from raft_actors.core.types import MemberId
from raft_actors.errors import DirectoryNotWritable, StorageError, UnsupportedEnvironment
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import try_location
from raft_actors.storage.wal import FileStorage
from raft_actors.system import require_calls
from tests.integration.platforms.rows import NEWEST, OLDEST, REPOSITORY


def forbidden(*_: object, **__: object) -> NoReturn:
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


@pytest.fixture(params=["not built", "forbidden"])
def take_away(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    return monkeypatch.delattr if request.param == "not built" else lambda name: monkeypatch.setattr(name, forbidden)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        ("select.poll", "poll"),
        ("hashlib.blake2b", "BLAKE2b"),
        ("xxhash.xxh3_128", "xxhash"),
        ("psutil.Process.cpu_times", "/proc"),
    ],
)
def test_what_a_member_needs_is_rejected_by_name(take_away: Any, call: str, named: str) -> None:
    require_calls()
    take_away(call)
    with pytest.raises(UnsupportedEnvironment, match=f"members need .*{named}.*: use another build of Python"):
        require_calls()


@pytest.mark.parametrize("method", ["bind", "connect", "getsockopt"])
def test_so_is_a_socket_that_may_not_be_used(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    monkeypatch.setattr(socket.socket, method, forbidden)
    with pytest.raises(UnsupportedEnvironment, match="Unix sockets"):
        require_calls()


@pytest.mark.parametrize(
    ("call", "named"),
    [
        ("fcntl.flock", "flock"),
        ("os.fdatasync", "fdatasync"),
        ("os.fsync", "fsync of a directory"),
        ("os.link", "hard links"),
        ("os.fstatvfs", "fstatvfs"),
    ],
)
def test_and_what_its_storage_needs(take_away: Any, tmp_path: Path, call: str, named: str) -> None:
    try_location(str(tmp_path / "not" / "yet"), allow_unsafe_data_dir=True, files=Files())
    take_away(call)
    with pytest.raises(UnsupportedEnvironment, match=f"members need {named}"):
        try_location(str(tmp_path / "not" / "yet"), allow_unsafe_data_dir=True, files=Files())
    assert list(tmp_path.iterdir()) == []


def test_a_member_runs_without_a_reserve(take_away: Any, tmp_path: Path) -> None:
    take_away("os.posix_fallocate")
    storage = FileStorage.open(
        str(tmp_path / "0"), group="g", member_id=MemberId(0), segment_bytes_max=1000, allow_unsafe_data_dir=True
    )
    usage = storage.measure()
    storage.close()
    assert usage is not None
    assert usage.free_bytes > 0


def test_a_place_that_is_a_file_or_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match=r"[Nn]ot a directory"):
        try_location(str(tmp_path / "file" / "g"), allow_unsafe_data_dir=True, files=Files())
    monkeypatch.setattr(os, "mkdir", forbidden)
    with pytest.raises(DirectoryNotWritable, match="give another data_dir"):
        try_location(str(tmp_path / "g"), allow_unsafe_data_dir=True, files=Files())


def test_cores_are_counted_without_their_affinity(take_away: Any) -> None:
    take_away("os.sched_getaffinity")
    assert process.cpu_count() == os.cpu_count()


def test_leases_have_a_clock_without_the_one_since_boot(take_away: Any) -> None:
    take_away("time.clock_gettime")
    assert clock._best_clock() == time.CLOCK_MONOTONIC


def test_a_priority_that_cannot_be_read_counts_as_normal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getpriority", forbidden)
    assert process.niceness() == 0


AS_ON_MACOS = """
import os, socket, sys, time
import psutil, ray, ray.util.client, ray.util.metrics, rich.live, yaml
from click.testing import CliRunner
sys.platform = "darwin"
del os.fdatasync, os.sched_getaffinity, socket.SO_PEERCRED, socket.MSG_NOSIGNAL, time.CLOCK_BOOTTIME
del psutil.RLIMIT_FSIZE
import raft_actors
from raft_actors import kv
from raft_actors.kv.cli.main import cli
for call in (kv.start, kv.connect, lambda: raft_actors.start("g", object)):
    try:
        call()
    except raft_actors.UnsupportedEnvironment as rejection:
        print("Error:", rejection)
for command in ("demo", "start"):
    print(CliRunner().invoke(cli, [command]).output, end="")
assert not ray.is_initialized()
"""


@pytest.mark.long
@pytest.mark.slow
def test_on_macos_a_start_rejects_at_once_and_names_a_container() -> None:
    done = subprocess.run([sys.executable, "-c", AS_ON_MACOS], capture_output=True, text=True, timeout=100, check=False)
    sentence = "raft-actors needs Linux, and this is macOS: run Ray and your program in a Linux container"
    assert [line.partition(", for example")[0] for line in done.stdout.splitlines()] == [f"Error: {sentence}"] * 5, done


def test_the_versions_that_are_tried_are_those_that_are_promised() -> None:
    promised = (REPOSITORY / "pyproject.toml").read_text()
    assert f'requires-python = ">={OLDEST}"' in promised
    assert f'"Programming Language :: Python :: {NEWEST}",\n    "Topic' in promised
    assert f"make test-platforms ONLY=conda-{NEWEST}-zip" in (REPOSITORY / ".ci" / "run").read_text()
