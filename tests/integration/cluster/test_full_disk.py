"""A store survives the loss of its files on a full disk. tests/support/cluster/full_disk.py has the scenario."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster.world import REPOSITORY
from tests.support.mounts import require_mount_namespace

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(300)]

MOUNT = 'mount -t tmpfs -o size=24m,mode=700 none "$0" && exec "$@"'


@pytest.mark.parametrize(("pattern", "members"), [("*/*.seg", 1), ("*/*.seg", 3), ("*/*.snap", 1), ("0", 1)])
def test_status_names_the_loss_until_the_members_have_written_it_again(
    tmp_path: Path, pattern: str, members: int
) -> None:
    play(tmp_path, pattern, members)


def test_a_new_member_without_space_points_to_the_quarantined_directories(tmp_path: Path) -> None:
    play(tmp_path, "quarantines", 1)


def play(tmp_path: Path, pattern: str, members: int) -> None:
    mounted = ["unshare", "-rm", "sh", "-c", MOUNT, str(tmp_path)]
    require_mount_namespace(mounted)
    command = [*mounted, sys.executable, "-m", "tests.support.cluster.full_disk", str(tmp_path), pattern, str(members)]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
