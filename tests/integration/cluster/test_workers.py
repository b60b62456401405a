"""Ray's workers are forks in these tests (tests/support/cluster/workers), and have to be as different as new processes
are."""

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
        """Who forked this process, and a number of those by which Ray tells everything apart."""
        return os.getppid(), UniqueID.from_random().hex()


def test_forks_of_one_process_draw_numbers_of_their_own(ray_cluster: None) -> None:
    """With the same ones Ray ends a process, if two who call it name their calls alike."""
    workers = [Worker.remote() for _ in range(3)]
    parents, numbers = zip(*ray.get([worker.drawn.remote() for worker in workers], timeout=60), strict=True)
    assert len(set(parents)) < len(workers)
    assert all("forkserver.py" in " ".join(psutil.Process(parent).cmdline()) for parent in parents)
    assert len(set(numbers)) == len(workers)
