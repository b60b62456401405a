"""docs/examples/indexer.py prints what the manual says, when a reader runs the manual's commands.

Each run starts a Ray cluster of its own, because the program kills its whole cluster.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raft_actors import analysis
from tests.support.cluster.world import PATIENCE_S
from tests.support.repository.blocks import INDEXER
from tests.support.repository.tutorial import COMMANDS, OUTPUT, without_the_varying_count

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.usefixtures("a_real_disk")]


def printed_by(command: str, folder: Path) -> str:
    """Runs the command, and returns its stdout without Ray's messages about killed workers."""
    words = [sys.executable if word == "python" else word.replace("~", str(folder)) for word in command.split()]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAFT_"))}
    environment = inherited | {"RAY_ADDRESS": "local", "HOME": str(folder)}
    ended = subprocess.run(
        words, cwd=folder, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False
    )
    assert ended.returncode == (-signal.SIGKILL if ended.stdout.endswith("crash!\n") else 0), ended.stderr
    assert "Traceback" not in ended.stderr, ended.stderr
    return "".join(line for line in ended.stdout.splitlines(keepends=True) if "(raylet)" not in line)


def test_the_program_continues_on_a_new_cluster(tmp_path: Path) -> None:
    shutil.copy(INDEXER, tmp_path)
    printed = "".join(printed_by(command, tmp_path) for command in COMMANDS)
    assert without_the_varying_count(printed) == without_the_varying_count(OUTPUT)
    run = analysis.load_run(max((tmp_path / "raft-tutorial" / "runs").iterdir()))
    assert len(run.ops.query("op == 'commit' and status == 'ok'")) > 0
