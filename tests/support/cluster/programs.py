"""Runs the complete programs of docs/examples, and lets a test kill one between two printed lines.

The programs have no hook for tests. Their `print` is replaced by one that waits until the test asks for the line. So a
program works on while the test kills something, but on no machine does it get further than its next line.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import ray
from ray._private.state import actors

from raft_actors import kv
from tests.support.cluster.transcripts import COMMANDS, OUTPUTS
from tests.support.cluster.world import PATIENCE_S, kill_process, shutting_down
from tests.support.repository.blocks import DOCS

LAUNCHER: Final = """
import os, runpy, sys

lines = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # whatever Ray prints

def print_when_asked(*values):
    sys.stdin.readline()
    print(*values, file=lines, flush=True)

del sys.argv[0]
sys.path[0] = os.path.dirname(sys.argv[0])  # as for any script
runpy.run_path(sys.argv[0], {"print": print_when_asked}, "__main__")
"""


def joining_environment() -> dict[str, str]:
    """The environment in which a script joins this process's Ray cluster."""
    return dict(os.environ) | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}


def kill_actors(class_name: str) -> None:
    """Sends SIGKILL to the running actors of this class."""
    pids = [row["Pid"] for row in actors(actor_state_name="ALIVE").values() if row["ActorClassName"] == class_name]
    assert pids, f"no {class_name} is running"
    kill_process(*pids)


class Driver:
    """A running program."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.pid = process.pid

    def read(self, count: int) -> list[str]:
        """Lets the program print so many lines, and returns them."""
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.write("\n" * count)
        self._process.stdin.flush()
        lines = [self._process.stdout.readline() for _ in range(count)]
        assert all(lines), "the program has ended"
        return [line.rstrip() for line in lines]

    def finish(self) -> list[str]:
        """Lets the program run to its end, and returns the remaining lines."""
        printed, _ = self._process.communicate(timeout=PATIENCE_S)
        assert self._process.returncode == 0
        return printed.splitlines()


class Program:
    """A program with its input, and with the outputs to expect (transcripts.py)."""

    def __init__(self, name: str, folder: Path) -> None:
        self.path, self._folder = DOCS / "examples" / name, folder
        self.commands, self.outputs = COMMANDS[name], OUTPUTS[name]
        self._arguments: list[str] = []
        if found := re.fullmatch(rf"(.*)python {name}(.*)", self.commands[0], re.DOTALL):
            subprocess.run(["sh", "-ec", found[1]], cwd=folder, check=True)
            self._arguments = found[2].split()

    @contextlib.contextmanager
    def killed_afterwards(self, environment: dict[str, str] | None = None) -> Iterator[Driver]:
        """Starts the program, and sends it SIGKILL at the end of the block. pytest captures its other output."""
        with subprocess.Popen(
            [sys.executable, "-c", LAUNCHER, self.path, *self._arguments],
            cwd=self._folder,
            env=environment or joining_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield Driver(process)
            finally:
                process.kill()

    def run(self, environment: dict[str, str] | None = None) -> list[str]:
        """Runs the program without an interruption, and returns its lines."""
        with self.killed_afterwards(environment) as driver:
            return driver.finish()


@contextlib.contextmanager
def empty_store(name: str) -> Iterator[None]:
    """Starts the store that a program attaches to or resumes, with one member to save time, and deletes it afterwards.

    The tests on new clusters let the programs create their stores.
    """
    try:
        with shutting_down(name):
            kv.start(name, members=1).close()
            yield
    finally:
        shutil.rmtree(Path(os.environ["RAFT_ACTORS_HOME"], name), ignore_errors=True)
