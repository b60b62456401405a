"""Behaviour on platforms that lack a system call: either a fallback is used, or the error names the call.

A Python build may omit a function, and a kernel or seccomp profile may forbid it. The `disable_call` fixture simulates
both cases.
"""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

import pytest

from raft_actors.common import process, system
from raft_actors.common.preflight import require_calls
from raft_actors.core.types import MemberId
from raft_actors.errors import DirectoryNotWritable, StorageError, UnsupportedEnvironment
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import try_location
from raft_actors.storage.wal import FileStorage


def forbidden(*_: object, **__: object) -> NoReturn:
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


@pytest.fixture(params=["not built", "forbidden"])
def disable_call(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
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
def test_a_missing_required_call_is_named_in_the_error(disable_call: Any, call: str, named: str) -> None:
    require_calls()
    disable_call(call)
    with pytest.raises(UnsupportedEnvironment, match=f"members need .*{named}.*: use another build of Python"):
        require_calls()


@pytest.mark.parametrize("method", ["bind", "connect", "getsockopt"])
def test_forbidden_unix_sockets_are_named_in_the_error(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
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
def test_a_missing_storage_call_is_named_in_the_error(disable_call: Any, tmp_path: Path, call: str, named: str) -> None:
    try_location(str(tmp_path / "not" / "yet"), allow_unsafe_data_dir=True, files=Files())
    disable_call(call)
    with pytest.raises(UnsupportedEnvironment, match=f"members need {named}"):
        try_location(str(tmp_path / "not" / "yet"), allow_unsafe_data_dir=True, files=Files())
    assert list(tmp_path.iterdir()) == []


def test_storage_opens_without_posix_fallocate(disable_call: Any, tmp_path: Path) -> None:
    disable_call("os.posix_fallocate")
    storage = FileStorage.open(
        str(tmp_path / "0"), group="g", member_id=MemberId(0), segment_bytes_max=1000, allow_unsafe_data_dir=True
    )
    usage = storage.measure()
    storage.close()
    assert usage is not None
    assert usage.free_bytes > 0


def test_a_data_dir_that_is_a_file_or_not_writable_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match=r"[Nn]ot a directory"):
        try_location(str(tmp_path / "file" / "g"), allow_unsafe_data_dir=True, files=Files())
    monkeypatch.setattr(os, "mkdir", forbidden)
    with pytest.raises(DirectoryNotWritable, match="give another data_dir"):
        try_location(str(tmp_path / "g"), allow_unsafe_data_dir=True, files=Files())


def test_cpu_count_works_without_sched_getaffinity(disable_call: Any) -> None:
    disable_call("os.sched_getaffinity")
    assert system.cpu_count() == os.cpu_count()


def test_no_clock_counts_sleep_if_the_kernel_rejects_it(disable_call: Any) -> None:
    disable_call("time.clock_gettime")
    assert system.clock_that_counts_sleep() is None


def test_a_priority_that_cannot_be_read_counts_as_normal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getpriority", forbidden)
    assert process.niceness() == 0


ON_FREEBSD = """
import os, socket, sys, time
import psutil, ray, ray.util.client, ray.util.metrics, rich.live, yaml
from click.testing import CliRunner
sys.platform = "freebsd14"
del os.fdatasync, os.sched_getaffinity, socket.SO_PEERCRED, time.CLOCK_BOOTTIME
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
def test_on_another_system_a_start_rejects_at_once_and_names_a_container() -> None:
    done = subprocess.run([sys.executable, "-c", ON_FREEBSD], capture_output=True, text=True, timeout=100, check=False)
    sentence = "raft-actors needs Linux or macOS, and this is freebsd14: run Ray and your program in a Linux container"
    assert [line.partition(", for example")[0] for line in done.stdout.splitlines()] == [f"Error: {sentence}"] * 5, done
