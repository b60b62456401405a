"""A Ray cluster for the tests with other libraries. It has a dashboard, for submitting jobs, and ordinary workers."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

from tests.integration.libraries.guests import running_store
from tests.support import process_threads

OBJECT_STORE_BYTES = 200 * 1024 * 1024


@pytest.fixture(scope="session")
def whole_ray(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Starts Ray, and a store named `running`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFT_ACTORS_HOME", str(tmp_path_factory.mktemp("home")))
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)  # a job's `python` is the node's
        patch.setenv("RAY_DATA_USAGE_CLUSTER_METRICS_DISABLED", "1")  # nothing can end the thread that polls them
        patch.setenv("DO_NOT_TRACK", "1")  # or pydantic-ai may look for a newer release
        ray.init(
            address="local",
            num_cpus=4,
            include_dashboard=True,
            object_store_memory=OBJECT_STORE_BYTES,
            log_to_driver=False,
            logging_level=logging.ERROR,
        )
        with running_store(str(tmp_path_factory.mktemp("running"))):
            yield
        ray.shutdown()


@pytest.fixture(autouse=True, scope="module")
def end_the_drivers_threads() -> Iterator[None]:
    """Serve's handles share one router thread, which `serve.shutdown` leaves running. A later handle starts another."""
    yield
    router = getattr(sys.modules.get("ray.serve._private.router"), "SingletonThreadRouter", None)
    if router is not None and router._asyncio_loop is not None:
        process_threads.end_loop(router._asyncio_loop)
        router._asyncio_loop = None
    process_threads.end_the_drivers_threads()
