"""The tutorial works as a reader follows it: save each program, run each command, and compare what is printed.

Each program starts a Ray cluster of its own, because the tutorial kills whole clusters.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster.world import PATIENCE_S
from tests.support.repository.blocks import DOCS

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow_cluster, pytest.mark.usefixtures("a_real_disk")]

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
VARYING = {
    r"(?<=restored\n)([4-9]\d|100)(?= files are already)": "at least 40",
    r"[1-9]\d* commits\nmedian latency: \d+\.\d ms": "some commits, and their latency",
}
"""The figures of which the page says that they vary."""


def without_varying_figures(text: str) -> str:
    for pattern, replacement in VARYING.items():
        text = re.sub(pattern, replacement, text)
    return text


def printed_by(command: str, folder: Path) -> str:
    """Runs the command, and returns its stdout without Ray's messages about killed workers."""
    words = [sys.executable if word == "python" else word for word in command.split()]
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    ended = subprocess.run(
        words, cwd=folder, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False
    )
    assert ended.returncode == (-signal.SIGKILL if ended.stdout.endswith("crash!\n") else 0), ended.stderr
    assert "Traceback" not in ended.stderr, ended.stderr
    return "".join(line for line in ended.stdout.splitlines(keepends=True) if "(raylet)" not in line)


def test_each_step_prints_what_the_page_says(tmp_path: Path) -> None:
    outputs: list[str] = []
    for language, text in BLOCK.findall((DOCS / "tutorial.md").read_text()):
        if language == "python":
            (tmp_path / text.splitlines()[0].removeprefix("# ")).write_text(text)
        elif language == "sh":
            outputs.append("".join(printed_by(command, tmp_path) for command in text.splitlines()))
        else:
            assert without_varying_figures(outputs[-1]) == without_varying_figures(text)
    assert len(outputs) == 6
    assert (tmp_path / "run.png").stat().st_size > 0
