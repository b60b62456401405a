"""Tests that the workers that the tests' fork server creates (tests/support/cluster/workers) get the right Ray ids."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import ray
from ray._raylet import UniqueID

from tests.support.cluster.world import FOR_WORKERS, eventually, forkservers

pytestmark = pytest.mark.cluster


@ray.remote(num_cpus=0)
class Worker:
    def drawn(self) -> tuple[int, str]:
        """Returns the parent's pid, and an id from Ray's random generator."""
        return os.getppid(), UniqueID.from_random().hex()


def test_forks_of_one_process_generate_different_ids(ray_cluster: None) -> None:
    """Ray terminates a process if two of its callers use the same task id."""
    workers = [Worker.remote() for _ in range(3)]
    parents, numbers = zip(*ray.get([worker.drawn.remote() for worker in workers], timeout=60), strict=True)
    assert len(set(parents)) < len(workers)
    assert all("forkserver.py" in " ".join(psutil.Process(parent).cmdline()) for parent in parents)
    assert len(set(numbers)) == len(workers)


SHORT_JOB = """
import json, sys, ray
ray.init(sys.argv[1], runtime_env=json.loads(sys.argv[2]))
ray.get(ray.remote(lambda: None).options(num_cpus=0).remote())
"""


def test_a_fork_does_not_belong_to_the_job_that_used_the_server_first(ray_cluster: None) -> None:
    """Ray 2.56 would end such a worker once that job has finished, and wait a minute before it starts the next one."""
    address = ray.get_runtime_context().gcs_address
    with forkservers(1) as server:
        eventually(Path(server).exists)
        runtime_env = {"env_vars": {"RAFT_ACTORS_TEST_FORKSERVERS": server}}
        subprocess.run([sys.executable, "-c", SHORT_JOB, address, json.dumps(runtime_env)], check=True, timeout=60)
        worker = Worker.options(runtime_env=runtime_env).remote()
        parent, _ = ray.get(worker.drawn.remote(), timeout=60)
        assert server in psutil.Process(parent).cmdline()


SHORT_RAYLET = """
import os, sys, fork_client
os.environ["RAY_RAYLET_PID"] = str(os.getpid())
server, sys.argv = sys.argv[1], [os.devnull]
fork_client.run_in_fork(server)
"""


@pytest.mark.long
def test_a_fork_outlives_the_raylet_that_used_the_server_first(ray_cluster: None) -> None:
    """With Ray 2.56, the loss of one node would otherwise end the workers of the other nodes."""
    with forkservers(1) as server:
        eventually(Path(server).exists)
        subprocess.run([sys.executable, "-c", SHORT_RAYLET, server], cwd=FOR_WORKERS, check=True, timeout=60)
        worker = Worker.options(runtime_env={"env_vars": {"RAFT_ACTORS_TEST_FORKSERVERS": server}}).remote()
        parent, _ = ray.get(worker.drawn.remote(), timeout=60)
        assert server in psutil.Process(parent).cmdline()


def test_a_worker_stores_the_strings_of_pandas_as_the_driver_does(ray_cluster: None) -> None:
    """Ray reuses a worker for later tests, whose frames could otherwise not be joined with another worker's."""

    def storage() -> str:
        import pandas as pd

        return str(pd.StringDtype().storage)

    assert ray.get(ray.remote(storage).remote()) == storage()
