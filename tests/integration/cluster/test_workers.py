"""Tests that the workers that the tests' fork server creates (tests/support/cluster/workers) get the right Ray ids."""

from __future__ import annotations

import os

import psutil
import pytest
import ray
from ray._raylet import UniqueID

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


def test_a_worker_stores_the_strings_of_pandas_as_the_driver_does(ray_cluster: None) -> None:
    """Ray reuses a worker for later tests, whose frames could otherwise not be joined with another worker's."""

    def storage() -> str:
        import pandas as pd

        return str(pd.StringDtype().storage)

    assert ray.get(ray.remote(storage).remote()) == storage()
