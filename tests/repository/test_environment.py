"""The Makefile's virtual environment runs the Python that .python-version names, whatever the machine's default is.

Each test has a copy of the Makefile, and a PATH with only a few tools and the programs that it adds. uv is a stub.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository.sources import ROOT

WANTED = (ROOT / ".python-version").read_text().strip()
RIGHT = f'exec "{sys.executable}" "$@"'
WRONG = "echo 3.99"
"""Answers the question for its version."""
UV = f"""
case "$*" in
    --version) ;;
    "python install --no-bin {WANTED}") echo > "$HOME/fetched" ;;
    "python find "*" {WANTED}") test -e "$HOME/fetched" && echo "{sys.executable}" ;;
    *) exit 2 ;;
esac
"""


class Machine:
    def __init__(self, home: Path) -> None:
        self.home, self.clone, self.venv = home, home / "a clone", home / "a clone" / ".venv"
        shutil.copytree(ROOT / ".ci", self.clone / ".ci")
        for name in ("Makefile", ".python-version", "constraints.txt"):
            shutil.copy(ROOT / name, self.clone)
        (home / "bin").mkdir()
        for tool in ("bash", "make", "ls", "rm", "mkdir", "mv", "cp", "touch"):
            (home / "bin" / tool).symlink_to(shutil.which(tool))
        self.variables = {"PATH": str(home / "bin"), "HOME": str(home)}

    def add(self, name, script):
        """Creates a program, by default on the PATH."""
        path = self.home / "bin" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        return path

    def make(self, *arguments, exit_code=0):
        """Makes the environment, without its packages. Returns the messages."""
        command = ["make", f"{self.variables.get('VENV', '.venv')}/pyvenv.cfg", *arguments]
        done = subprocess.run(
            command, cwd=self.clone, env=self.variables, capture_output=True, text=True, timeout=100, check=False
        )
        assert done.returncode == exit_code, done.stderr
        if exit_code == 0:
            asked = [self.venv / "bin/python", "-c", "import sys; print(sys.prefix, '%d.%d' % sys.version_info[:2])"]
            assert subprocess.check_output(asked, text=True) == f"{self.venv.resolve()} {WANTED}\n"
        return done.stderr

    def add_stale_environment(self):
        self.add(self.venv / "bin/python", WRONG)
        (self.venv / "pyvenv.cfg").write_text(f"version = {WANTED}.0\n")  # as after `venv` over an old environment
        (self.venv / ".created").touch()


@pytest.fixture
def machine(tmp_path):
    machine = Machine(tmp_path)
    machine.add("python3", WRONG)
    return machine


@pytest.mark.parametrize("name", [f"python{WANTED}", "python3"])
def test_the_wanted_python_is_found_under_either_name(machine, name):
    machine.add(f"python{WANTED}", "exit 127")  # as pyenv's shim of a version that is not selected
    machine.add(name, RIGHT)
    machine.add("uv", UV)
    machine.make()
    assert not (machine.home / "fetched").exists()


def test_pyenv_follows_the_version_file_and_not_the_shell(machine):
    machine.variables["PYENV_VERSION"] = "3.99"
    machine.add("python3", f'test -z "$PYENV_VERSION" && {RIGHT}')
    machine.make()


def test_a_good_environment_is_left_untouched_and_needs_no_other_python(machine):
    machine.make(f"PYTHON={sys.executable}")
    os.utime(machine.venv / "pyvenv.cfg", (1, 1))
    assert machine.make() == ""
    assert (machine.venv / "pyvenv.cfg").stat().st_mtime == 1


@pytest.mark.parametrize("has_interpreter", [True, False])
def test_a_stale_environment_is_replaced_although_its_stamps_are_new(machine, has_interpreter):
    machine.add_stale_environment()
    if not has_interpreter:
        (machine.venv / "bin/python").unlink()
    machine.add(f"python{WANTED}", RIGHT)
    assert "Deleting the virtual environment .venv" in machine.make()
    assert not (machine.venv / ".created").exists()


def test_uv_fetches_a_missing_python(machine):
    machine.add("uv", UV)
    assert "uv fetches one" in machine.make()
    assert (machine.home / "fetched").exists()


def test_a_missing_uv_is_installed_although_pyenv_runs_no_python_in_the_clone(machine):
    pip = machine.add(machine.home / "pip", f'cp "{machine.add(machine.home / "uv", UV)}" "${{0%/*}}/uv"')
    machine.add("python3", f'test ! -e .python-version && mkdir -p "$4/bin" && cp "{pip}" "$4/bin/python"')
    machine.make()
    assert (machine.home / "fetched").exists()


@pytest.mark.parametrize("has_uv", [True, False])
def test_a_failed_fetch_says_how_to_install_python_and_deletes_nothing(machine, has_uv):
    machine.add_stale_environment()
    if has_uv:
        machine.add("uv", 'test "$1" = --version')
    said = machine.make(exit_code=2)
    assert f"pyenv install {WANTED}" in said
    assert "make demo PYTHON=" in said
    assert (machine.venv / ".created").exists()


def test_a_chosen_python_of_another_version_is_rejected(machine):
    machine.add(f"python{WANTED}", RIGHT)
    assert "PYTHON=python3 is not" in machine.make("PYTHON=python3", exit_code=2)
    assert not machine.venv.exists()


def test_a_folder_that_is_no_environment_is_kept(machine):
    machine.add(f"python{WANTED}", RIGHT)
    own = machine.add(machine.venv / "bin/python", WRONG)  # as in an environment of conda
    assert "is not a virtual environment" in machine.make(exit_code=2)
    assert own.read_text().endswith(f"{WRONG}\n")


@pytest.mark.parametrize("path", ["../own", "build/../../own"])
def test_the_users_own_environment_is_kept(machine, path):
    machine.add(f"python{WANTED}", RIGHT)
    (machine.clone / "build").mkdir()
    machine.venv, machine.variables["VENV"] = machine.home / "own", path
    machine.add_stale_environment()
    assert "make does not delete it" in machine.make(exit_code=2)
    assert (machine.venv / ".created").exists()


def test_an_interrupted_deletion_does_not_stop_the_next_make(machine):
    machine.add(f"python{WANTED}", RIGHT)
    machine.add_stale_environment()
    machine.add("rm", f'{shutil.which("find")} "$2" -name pyvenv.cfg -delete; exit 130')
    machine.make(exit_code=2)
    machine.make()
