"""Runs commands as a second Unix user, which only root can do."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

NOBODY = 65534


def as_user(uid: int) -> tuple[str, ...]:
    """Returns the words to put before a command."""
    return (
        *("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"),
        # The only right that stays is to read all files, because Python or the clone may be in root's home.
        *("--securebits=+no_setuid_fixup", "--inh-caps=-all,+dac_read_search", "--ambient-caps=+dac_read_search"),
    )


AS_NOBODY = as_user(NOBODY)
needs_other_user = pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a process as another user")


def shared_folder(parent: Path) -> Path:
    """Returns a new folder in which every user can create names, like /tmp."""
    (folder := parent / "shared").mkdir()
    folder.chmod(0o1777)
    return folder


def as_other_user(command: str, folder: Path) -> None:
    """Runs a shell command in `folder`."""
    subprocess.run([*AS_NOBODY, "sh", "-ec", command], cwd=folder, check=True)
