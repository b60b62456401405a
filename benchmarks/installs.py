"""Runs the benchmarks that need Ray Serve or pydantic-ai in the environment of `make test-libraries`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from typing import Final, NoReturn

import click

from benchmarks.shapes.turns import REPOSITORY

NEED_LIBRARIES: Final = ("capacity", "large-restart", "large-replace", "serve")
TARGET: Final = "build/libraries/.extras"
PYTHON: Final = REPOSITORY / "build/libraries/bin/python"


def install_and_restart(arguments: Sequence[str]) -> NoReturn:
    """Installs what is missing, and replaces this process with the same benchmark in that environment."""
    if subprocess.run(["make", "--no-print-directory", TARGET], cwd=REPOSITORY, check=False).returncode:
        raise click.ClickException(f"`make {TARGET}` has failed, so the benchmark cannot run")
    command = [str(PYTHON), "-m", "benchmarks", "--no-install", *arguments]
    os.execve(PYTHON, command, {**os.environ, "DO_NOT_TRACK": "1"})
