"""Fixtures for the tests on real Ray: one shared Ray cluster, and a unique group name and data folder for each test.

Every test here that needs Ray has the mark `cluster`. Helpers are in tests/support/cluster/world.py.
"""

from __future__ import annotations

import logging
import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partialmethod
from pathlib import Path

import pytest
import ray
from ray._private.node import Node
from ray._private.parameter import RayParams

from raft_actors.core.types import MemberId
from raft_actors.network.local_ray import local_ray
from raft_actors.storage.directory import open_data_directory
from raft_actors.storage.files import Files
from tests.integration.libraries.guests import running_store
from tests.support import process_threads
from tests.support.cluster.world import FOR_WORKERS, FORKED_AGENTS, REPOSITORY, forkservers, shutting_down

OBJECT_STORE_BYTES = 100 * 1024 * 1024
NO_MONITORS = {"no_monitor": True, "include_log_monitor": False}
"""Leaves out the autoscaler, and the process that scans the workers' log files ten times a second."""
NO_STATISTICS = {
    "RAY_enable_metrics_collection": "0",
    "RAY_event_stats": "0",
    "RAY_task_events_report_interval_ms": "0",
}
"""Stops Ray's processes from collecting what only a dashboard would read."""
WORKER_PORTS = {"min_worker_port": 20_000 + secrets.randbelow(8_000), "max_worker_port": 32_767}
"""Gives workers their ports from a range, as `ray start` does. `ray.init` has no such argument, and lets the kernel
choose. In one such session, Ray 2.61.0 stalled two of 1,600 workers' starts for 45 s or more. The
range begins at random, so that clusters on one machine do not ask for the same port at the same time."""


@pytest.fixture(scope="session")
def ray_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Starts Ray with two CPUs. Its workers inherit a PYTHONPATH with our packages, and a temporary data root."""
    with pytest.MonkeyPatch.context() as patch, forkservers(2) as addresses, ExitStack() as stack:
        patch.setenv("RAFT_ACTORS_TEST_FORKSERVERS", addresses)
        patch.setenv("PYTHONPATH", str(REPOSITORY), prepend=os.pathsep)  # also when nothing is installed
        patch.setenv("RAFT_ACTORS_HOME", str(tmp_path_factory.mktemp("home")))
        with pytest.MonkeyPatch.context() as for_workers:
            for name, value in (FORKED_AGENTS | NO_STATISTICS).items():
                for_workers.setenv(name, value)
            for_workers.setenv("PYTHONPATH", str(FOR_WORKERS), prepend=os.pathsep)
            for_workers.setattr(RayParams, "__init__", partialmethod(RayParams.__init__, **WORKER_PORTS, **NO_MONITORS))
            # Even without a dashboard, Ray starts the dashboard's process for usage statistics, and waits for it.
            for_workers.setattr(Node, "start_api_server", lambda *_, **__: None)
            quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
            stack.enter_context(local_ray(num_cpus=2, object_store_memory=OBJECT_STORE_BYTES, **quiet))
        yield


@pytest.fixture(scope="session")
def whole_ray(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Starts Ray for the tests with other libraries, and a store named `running`.

    This Ray has a dashboard, for submitting jobs, and ordinary workers.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFT_ACTORS_HOME", str(tmp_path_factory.mktemp("home")))
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)  # a job's `python` is the node's
        patch.setenv("RAY_DATA_USAGE_CLUSTER_METRICS_DISABLED", "1")  # nothing can end the thread that polls them
        patch.setenv("DO_NOT_TRACK", "1")  # or pydantic-ai may look for a newer release
        ray.init(
            address="local",
            num_cpus=4,
            include_dashboard=True,
            object_store_memory=2 * OBJECT_STORE_BYTES,
            log_to_driver=False,
            logging_level=logging.ERROR,
        )
        with running_store(str(tmp_path_factory.mktemp("running"))):
            yield
        ray.shutdown()


@pytest.fixture(autouse=True, scope="module")
def end_the_drivers_threads() -> Iterator[None]:
    """Each file is like a program of its own, whose background threads end with the program."""
    yield
    # Serve's handles share one router thread, which `serve.shutdown` leaves running. A later handle starts another.
    router = getattr(sys.modules.get("ray.serve._private.router"), "SingletonThreadRouter", None)
    if router is not None and router._asyncio_loop is not None:
        process_threads.end_loop(router._asyncio_loop)
        router._asyncio_loop = None
    process_threads.end_the_drivers_threads()


@pytest.fixture(scope="session")
def a_real_disk(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Fails unless the temporary folder is on a real disk, which tests of durability need."""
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
    """A unique group name. The group is shut down after the test."""
    with shutting_down(f"g{secrets.token_hex(4)}") as name:
        yield name


@pytest.fixture
def forked_drivers(ray_cluster: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Takes the driver of each run of `assert_survives_crashes` from a fork server, which saves a second of imports."""
    address = os.environ["RAFT_ACTORS_TEST_FORKSERVERS"].split(os.pathsep)[0]
    if not address:  # on a Mac
        return
    monkeypatch.setattr(
        "raft_actors.addons.durable_actors.survival.runs.PROGRAM",
        f"import sys; sys.path[0], sys.argv[0] = {str(FOR_WORKERS)!r}, {str(FOR_WORKERS / 'crash_driver.py')!r}; "
        f"import fork_client; fork_client.run_in_fork({address!r})",
    )
