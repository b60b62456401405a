"""The tutorial works as a reader follows it: save each program, run each command, and compare what is printed.

Each program starts a Ray cluster of its own, because the tutorial kills whole clusters.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import matplotlib
import pytest

from tests.support.cluster.world import PATIENCE_S
from tests.support.repository.tutorial import PAGE, follow

pytestmark = [pytest.mark.cluster, pytest.mark.slow_cluster, pytest.mark.usefixtures("a_real_disk")]


def printed_by(command: str, folder: Path, variables: dict[str, str]) -> str:
    """Runs the command, and returns its stdout without Ray's messages about killed workers."""
    words = [sys.executable if word == "python" else word.replace("~", str(folder)) for word in command.split()]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAFT_"))}
    environment = inherited | variables | {"RAY_ADDRESS": "local", "HOME": str(folder)}
    ended = subprocess.run(
        words, cwd=folder, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False
    )
    assert ended.returncode == (-signal.SIGKILL if ended.stdout.endswith("crash!\n") else 0), ended.stderr
    assert "Traceback" not in ended.stderr, ended.stderr
    return "".join(line for line in ended.stdout.splitlines(keepends=True) if "(raylet)" not in line)


def test_each_step_prints_what_the_page_says(tmp_path: Path) -> None:
    variables = {"MPLCONFIGDIR": matplotlib.get_cachedir()}  # a new home would list all fonts again
    follow(PAGE.read_text(), tmp_path, lambda command: printed_by(command, tmp_path, variables))
    assert (tmp_path / "run.png").stat().st_size > 0
