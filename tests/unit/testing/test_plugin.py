"""The project's pytest plugin, loaded by its entry point in a separate pytest process, as a user's would be."""

from __future__ import annotations

import os
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest

from raft_actors.kv import pytest_plugin
from raft_actors.kv.testing import memory_store
from tests.support.repository.blocks import DOCS, DURABLE_EXAMPLES, blocks
from tests.support.repository.sources import ROOT

UNTOUCHED = """
import sys, threading

def test_no_store_is_asked_for(request):
    ours = {name for name in sys.modules if name.startswith("raft_actors")}
    facades = {"raft_actors", "raft_actors._version", "raft_actors.kv", "raft_actors.kv.testing"}
    assert ours == facades | {"raft_actors._exports", "raft_actors._renamed", "raft_actors.kv.pytest_plugin"}
    assert not {"ray", "msgpack", "cloudpickle", "psutil", "asyncio"} & set(sys.modules)
    assert (request.fixturenames, threading.active_count()) == (["request"], 1)
"""
AFTERWARDS = """
import pytest, ray, raft_actors

def test_nothing_is_left():
    assert not ray.is_initialized()
    with pytest.raises(raft_actors.UnsupportedEnvironment, match="ray.init"):
        raft_actors.kv.connect("jobs")
"""


def run_pytest(folder: Path, *arguments: str) -> str:
    """Runs pytest in the folder, with our entry point and no other plugin. Returns its output."""
    entry_points = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"]
    (info := folder / "installed-0.dist-info").mkdir()
    (info / "METADATA").write_text("Name: installed\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[pytest11]\n" + "".join(f"{a} = {b}\n" for a, b in entry_points.items()))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-Werror", "-p", *entry_points, *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_the_guides_tests_pass_and_leave_nothing(tmp_path: Path) -> None:
    guide, rules = blocks(DOCS / "guide" / "testing.md", "python"), (DURABLE_EXAMPLES / "test_rules.py").read_text()
    for name, text in {"a": rules, "b": guide, "c": AFTERWARDS}.items():
        (tmp_path / f"test_{name}.py").write_text(text)
    assert "16 passed, 1 deselected" in run_pytest(tmp_path, "-k", "not on_ray")


def test_loading_the_plugin_imports_nothing_heavy_and_adds_no_autouse_fixture(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(UNTOUCHED)
    assert "1 passed" in run_pytest(tmp_path, "-p", "no:debugging")  # that plugin loads pdb, which imports asyncio


@pytest.mark.long
def test_the_plugin_loads_on_windows_although_the_store_does_not() -> None:
    code = f"import sys, pytest; sys.platform = 'win32'; import {pytest_plugin.__name__}; print('loaded')"
    command = [sys.executable, "-c", f"{code}; from raft_actors import start"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert (done.stdout, "WSL" in done.stderr) == ("loaded\n", True), done.stderr


def test_the_plugin_defines_no_hook() -> None:
    assert [name for name in vars(pytest_plugin) if name.startswith("pytest_")] == []


def test_a_store_is_ready_within_50_ms_of_processor_time() -> None:
    def ready_s() -> float:
        began_s = time.process_time()
        with memory_store() as store:
            store.put("a", 1)
        return time.process_time() - began_s

    assert min(ready_s() for _ in range(3)) < 0.05
