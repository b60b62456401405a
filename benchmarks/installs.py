"""What some benchmarks need besides the tests' packages. benchmarks/Makefile installs it into build/."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import click

from benchmarks.shapes.turns import REPOSITORY

BUILD: Final = REPOSITORY / "build"


class Install(NamedTuple):
    """A target of benchmarks/Makefile, and how a benchmark finds what the target has installed."""

    target: str
    environment: Mapping[str, str]
    python: Path = Path(sys.executable)


def _paths(programs: Path, packages: Path) -> dict[str, str]:
    return {"PATH": os.pathsep.join([str(programs), *os.get_exec_path()]), "PYTHONPATH": str(packages)}


_LIBRARIES_PYTHON: Final = BUILD / "libraries/bin/python"
_AGENTS: Final = Install("libraries", {"DO_NOT_TRACK": "1"}, _LIBRARIES_PYTHON)

INSTALLS: Final = {
    "capacity": _AGENTS,
    "large-restart": _AGENTS,
    "large-replace": _AGENTS,
    "serve": Install("celery", {}, _LIBRARIES_PYTHON),
    "entities": Install("restate", _paths(BUILD / "restate/bin", BUILD / "restate/python")),
    "durable-rivals": Install("rivals", _paths(BUILD / "rivals/servers/bin", BUILD / "rivals/python")),
}
"""By the benchmark's name."""


def install_and_restart(install: Install, arguments: Sequence[str]) -> NoReturn:
    """Installs what is missing, and replaces this process with the same benchmark in its environment."""
    make = ["make", "--no-print-directory", "-C", "benchmarks", install.target, f"BENCH_PYTHON={sys.executable}"]
    if subprocess.run(make, cwd=REPOSITORY, check=False).returncode:
        raise click.ClickException(f"`make -C benchmarks {install.target}` has failed, so the benchmark cannot run")
    command = [str(install.python), "-m", "benchmarks", "--no-install", *arguments]
    os.execve(install.python, command, {**os.environ, **install.environment})
