"""A Ray with its dashboard, by which jobs are submitted, and with workers that load what libraries need."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

from tests.integration.libraries.guests import running_store

OBJECT_STORE_BYTES = 200 * 1024 * 1024


@pytest.fixture(scope="session")
def whole_ray(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """It has the store `running`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFT_ACTORS_HOME", str(tmp_path_factory.mktemp("home")))
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)  # a job's `python` is the node's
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
