"""Runs a script of programs/ as a user would, and checks that the stores that the script started outlive it."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import ray

from raft_actors import kv
from tests.support.cluster.programs import joining_environment
from tests.support.cluster.world import FAST, all_running, eventually, keeper_of, kill_process, shutting_down

PROGRAMS: Final = Path(__file__).with_name("programs")
SERVE_CAP: Final = Path(__file__).parents[3] / "docs" / "examples" / "serve_cap.py"
"""The example that needs Ray Serve."""
CONFIG: Final = kv.Config(raft=FAST)
PROGRAM_S: Final = 200.0
"""Ray Serve and Ray Tune take ten seconds to begin, on a busy machine many times that."""


@contextlib.contextmanager
def running_store(data_dir: str) -> Iterator[None]:
    """The store that every program finds."""
    with shutting_down("running"):
        kv.start("running", members=1, data_dir=data_dir, config=CONFIG, storage_path=f"{data_dir}/copy").close()
        yield


def check_program(command: str, starts: tuple[str, ...], folder: Path) -> None:
    """Runs `command` in a copy of programs/, and deletes the copy.

    Then kills the members of the stores in `starts`, which must restart.
    """
    shutil.copytree(PROGRAMS, folder)
    shutil.copy(SERVE_CAP, folder)
    environment = joining_environment() | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    with contextlib.ExitStack() as stores:
        for name in starts:
            stores.enter_context(shutting_down(name))
        done = subprocess.run(
            command.split(),
            cwd=folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PROGRAM_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        shutil.rmtree(folder)
        members = [kv.status(name).members[0] for name in starts]
        for name in starts:
            ray.kill(keeper_of(name), no_restart=False)
        kill_process(*(pid for member in members for pid in (member.pid, member.server_pid)))
        for name in starts:
            eventually(lambda name=name: all_running(name))
            with kv.connect(name, timeout_s=20.0) as store:
                assert store.get("started in") == name
