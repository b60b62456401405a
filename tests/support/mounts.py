"""Lets a test mount a disk that only its child process sees."""

from __future__ import annotations

import shutil
import subprocess

import pytest


def require_mount_namespace(command: list[str]) -> None:
    """Skips the test unless `command`, which is `unshare -rm` with its arguments, can run a program."""
    if not shutil.which("unshare") or subprocess.run([*command, "true"], capture_output=True, check=False).returncode:
        pytest.skip(
            "the test mounts a real disk with `unshare -rm`, which macOS lacks, and which some containers and "
            "distributions forbid to users other than root"
        )
