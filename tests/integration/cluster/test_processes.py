"""Tests that child processes spawned by `multiprocessing`, from a driver or a task, can use and start a store."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.libraries.guests import check_program, running_store

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


def test_a_store_is_used_and_started_in_spawned_children(ray_cluster: None, data_dir: str, tmp_path: Path) -> None:
    with running_store(data_dir):
        check_program("python spawned.py", ("child-of-driver", "child-of-task"), tmp_path / "programs")
