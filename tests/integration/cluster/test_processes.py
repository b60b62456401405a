"""A store is used, and started, in spawned children of a driver and of a task, as `multiprocessing` makes them.

Never:  Ray's own libraries, and what needs its extras (tests/integration/libraries).
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.libraries.guests import check_program, running_store

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_a_store_is_used_and_started_in_spawned_children(ray_cluster: None, data_dir: str, tmp_path: Path) -> None:
    with running_store(data_dir):
        check_program("python spawned.py", ("child-of-driver", "child-of-task"), tmp_path / "programs")
