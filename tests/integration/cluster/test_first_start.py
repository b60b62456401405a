"""What a driver with Ray's default options sees of a start."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(900)]

INIT = """
import os, sys, time, ray
from raft_actors import kv
ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
print("BEGIN", flush=True)
"""
CREATE_AND_RESTORE = """
for _ in range(2):
    kv.start(members=2, storage_path=os.path.abspath("archive"), start_timeout_s=None)
    time.sleep(2)  # Ray forwards the workers' output in the background
    print("STARTED", flush=True)
    kv.shutdown(delete_data=True)
    print("BEGIN", flush=True)
"""


def output_of(script: str, folder: Path) -> str:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAFT_"))}
    variables = inherited | {"RAFT_ACTORS_HOME": str(folder / "home"), "RAY_worker_niceness": "0"}
    done = subprocess.run(
        [sys.executable, "-c", script],
        cwd=folder,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_a_healthy_start_prints_only_its_progress_and_its_restore_point(tmp_path: Path) -> None:
    output = output_of(INIT + CREATE_AND_RESTORE, tmp_path)
    starts = [part.partition("STARTED")[0].splitlines() for part in output.split("BEGIN\n")[1:3]]
    others = [line for lines in starts for line in lines if not line.startswith("store 'default' after ")]
    # A restore names its point, because later writes are gone (docs/operations/recovery.md).
    assert (len(starts), [line.partition(" from ")[0] for line in others]) == (2, ["store=default restoring"]), output
