"""CPU time of `make test-rest` at one commit, by part, summed over all processes.

Each part runs in a control group of its own. Times that parents collect from their children would not do: Ray's workers
and daemons outlive their parents, or end without being waited for.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import psutil

from tests.benchmarks.against import checkout

PARTS: Final = ("part-long", "part-long-on-ray", "part-cpu-only")
COLUMNS: Final = ("part", "CPU s", "wall s", "exit code")
PART_TIMEOUT_S: Final = 90 * 60
LOGS: Final = Path("build/bench")


def run_suite(commit: str, say: Callable[[str], object]) -> list[dict[str, Any]]:
    """Install this commit and run its parts side by side, as `make test-rest` does. Returns one row for each part.

    Raises `ClickException` for an unknown commit, or without the right to create a control group.
    """
    parent = _own_control_group()
    LOGS.mkdir(parents=True, exist_ok=True)
    with checkout(Path(__file__).resolve().parents[2], commit) as tree, ThreadPoolExecutor(len(PARTS)) as pool:
        subprocess.run(["make", "--silent", ".venv/.installed"], cwd=tree, check=True, timeout=PART_TIMEOUT_S)
        say(f"the tests of {commit} run for some 15 minutes; their output goes to {LOGS}")
        return list(pool.map(partial(_run_part, tree, parent), PARTS))


def _run_part(tree: Path, parent: Path, part: str) -> dict[str, Any]:
    group = parent / f"raft-actors-{os.getpid()}-{part}"
    group.mkdir()
    command = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec make "$1"', str(group), part]
    began_s = time.monotonic()
    try:
        with (LOGS / f"{part}.log").open("w") as log:
            ended = subprocess.run(command, cwd=tree, stdout=log, stderr=log, check=False, timeout=PART_TIMEOUT_S)
        used = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    finally:
        with suppress(OSError):  # a group with a process that is still ending cannot be removed
            group.rmdir()
    row = (part, round(int(used["usage_usec"]) / 1e6), round(time.monotonic() - began_s), ended.returncode)
    return dict(zip(COLUMNS, row, strict=True))


def _own_control_group() -> Path:
    mounts = [each.mountpoint for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2"]
    own = [line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::/")]
    if not mounts or not own or not os.access(Path(mounts[0], own[0]), os.W_OK):
        raise click.ClickException("this needs the right to create a control group (cgroup v2); run it as root")
    return Path(mounts[0], own[0])
