"""Only system.py knows the differences between Linux and macOS, and the product uses no name that macOS lacks."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository.sources import ROOT, Source, Sources, parse

HOME = "raft_actors/common/system.py"
OF_ONE_SYSTEM = re.compile(
    r"(os\.(fsync|fdatasync|posix_f|O_TMPFILE|sched_|setpriority|pidfd|eventfd|memfd|uname)|sys\.platform|platform\.system"
    r"|socket\.(SO_PEERCRED|TCP_KEEPIDLE|TCP_KEEPALIVE|MSG_|SOCK_SEQPACKET)|select\.(epoll|kqueue)|time\.CLOCK_BOOTTIME"
    r"|fcntl\.F_|ctypes\.(CDLL|cdll)|resource\.|psutil\.RLIMIT_"
    r"|\.(rlimit|cpu_affinity|io_counters|ionice|memory_maps)$"  # methods that psutil has only on Linux
    r"|/(proc|sys|dev/shm)(/|$)|\x00raft)"
)
"""The start of a dotted name, an attribute or a string that is missing on one system, or that means less there. For
example, macOS has `os.fsync`, but that call does not make data durable."""
ALLOWED = {"raft_actors/__init__.py": {"sys.platform"}}
"""On Windows, system.py cannot even be imported."""
SYSTEM_MODULES = {"os", "socket", "time", "fcntl", "select", "signal", "errno", "stat", "mmap", "resource", "threading"}
"""The modules of the standard library whose names depend on the system."""


def names_of_one_system(file: Source) -> set[str]:
    words = [name for name, _ in file.uses]
    for node in file.nodes:
        match node:
            case ast.Attribute(attr=word):
                words.append(f".{word}")
            case ast.Constant(value=str(word)):
                words.append(word)
    return set(filter(OF_ONE_SYSTEM.match, words))


def test_no_other_file_uses_a_feature_of_one_system(ours: Sources) -> None:
    found = {file.path: names for file in ours.files if file.path != HOME and (names := names_of_one_system(file))}
    assert found == ALLOWED, f"move these into {HOME}, with a branch for each system"


@pytest.mark.parametrize(
    "source",
    ["from os import fsync; fsync(1)", "open(f'/proc/{pid}/stat')", "process.rlimit(1)", "f'\\0raft-actors-{name}'"],
)
def test_each_kind_of_use_is_found(source: str) -> None:
    assert names_of_one_system(parse("kv/example.py", source))


@pytest.mark.long
def test_mypy_finds_every_name_on_macos(ours: Sources, tmp_path: Path) -> None:
    """Runs `mypy --platform darwin` on system.py, and on a list of the other files' names from `SYSTEM_MODULES`.

    The rest of the product is the same on both systems, and `make lint` checks it. A second full run would take
    thirty times as long as this one.
    """
    used = {name for file in ours.files if file.path != HOME for name, _ in file.uses}
    names = sorted(name for name in used if name.partition(".")[0] in SYSTEM_MODULES)
    assert "os.pwrite" in names
    lines = [f"import {', '.join(SYSTEM_MODULES)}", *names, "os.fdatasync  # type: ignore[attr-defined]"]
    (tmp_path / "names.py").write_text("\n".join(lines))  # the last line fails unless mypy takes macOS's view
    options = "--platform=darwin --strict --config-file= --cache-dir=/dev/null --no-site-packages --follow-imports=skip"
    command = [sys.executable, "-m", "mypy", *options.split(), "--ignore-missing-imports", HOME, tmp_path / "names.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
