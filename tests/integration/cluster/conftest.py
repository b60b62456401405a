"""One Ray for all tests on real processes, torn down at the end; a name and a data root for each group.

Every module here marks itself `cluster`. Fixtures only; helpers are in world.py.
"""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

from raft_actors.core.types import MemberId
from raft_actors.storage.directory import open_data_directory
from raft_actors.storage.files import Files
from tests.support.cluster.world import FOR_WORKERS, REPOSITORY, forkservers, shutting_down

OBJECT_STORE_BYTES = 100 * 1024 * 1024
NOBODY_READS_LOGS = {"RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0", "LOG_NAME_UPDATE_INTERVAL_S": "86400"}
"""Ray looks for new files of all its workers ten times a second, which costs more the more there were."""
STARTS_ARE_NOT_STARVED = {"RAY_worker_niceness": "0"}
"""Whatever else runs here. Members ask for this themselves, but only once they have started."""


@pytest.fixture(scope="session")
def ray_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """A Ray of two cores. Its workers inherit this process's environment: our packages, and no data in the home."""
    with pytest.MonkeyPatch.context() as patch, forkservers(2) as addresses:
        patch.setenv("RAFT_ACTORS_TEST_FORKSERVERS", addresses)
        patch.setenv("PYTHONPATH", str(REPOSITORY), prepend=os.pathsep)  # also when nothing is installed
        patch.setenv("RAFT_ACTORS_HOME", str(tmp_path_factory.mktemp("home")))
        for name, value in (NOBODY_READS_LOGS | STARTS_ARE_NOT_STARVED).items():
            patch.setenv(name, value)
        with pytest.MonkeyPatch.context() as for_workers:
            for_workers.setenv("PYTHONPATH", str(FOR_WORKERS), prepend=os.pathsep)
            ray.init(
                address="local",
                num_cpus=2,
                include_dashboard=False,
                object_store_memory=OBJECT_STORE_BYTES,
                log_to_driver=False,
                logging_level=logging.ERROR,
            )
        yield
        ray.shutdown()


@pytest.fixture(scope="session")
def a_real_disk(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Durability is not shown on a file system that forgets."""
    try:
        open_data_directory(
            str(tmp_path_factory.mktemp("disk") / "probe" / "0"),
            group="probe",
            member_id=MemberId(0),
            allow_unsafe_data_dir=False,
            files=Files(),
        ).close()
    except Exception as rejection:
        pytest.fail(f"run these tests with --basetemp on a real disk: {rejection}")


@pytest.fixture(scope="module")
def module_data_dir(tmp_path_factory: pytest.TempPathFactory, a_real_disk: None) -> str:
    """A data root for the group that a module's tests share."""
    return str(tmp_path_factory.mktemp("data"))


@pytest.fixture
def data_dir(tmp_path: Path, a_real_disk: None) -> str:
    """A data root for one test."""
    return str(tmp_path / "data")


@pytest.fixture
def group_name(ray_cluster: None) -> Iterator[str]:
    """A name nobody else has; whatever runs under it is shut down afterwards."""
    with shutting_down(f"g{secrets.token_hex(4)}") as name:
        yield name
