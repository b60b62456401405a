"""The suite's own plugins: a test that leaves something behind fails, and a failure is printed when it happens."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.repository.sources import ROOT

CARELESS = """
import asyncio, os, threading, time
from unittest import mock
from raft_actors.common import retry
from tests.support import leaks

leaks.GRACE_S = 0.05

def test_thread():
    threading.Thread(target=time.sleep, args=[60], name="sleeper", daemon=True).start()

def test_timer():
    (timer := threading.Timer(60, print)).daemon = True
    timer.start()

def test_task():
    loop = asyncio.new_event_loop()
    KEPT.append(loop.create_task(asyncio.sleep(60)))
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()

def test_mock():
    mock.patch("os.getlogin").start()

def test_environment():
    os.environ["LEFT"] = "1"

def test_assignment():
    retry.Backoff.next_pause = None

def test_tidy(monkeypatch):
    monkeypatch.setenv("UNDONE", "1")
    monkeypatch.setattr(retry, "Backoff", None)
    asyncio.run(asyncio.to_thread(print))

def test_last():
    pass

KEPT = []
"""


def run_pytest(folder: Path, *arguments: str, **files: str) -> str:
    for name, text in files.items():
        (folder / f"{name}.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-ptests.support.leaks", "-ptests.support.reporting", *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False).stdout


def test_each_kind_of_leak_fails_its_test_although_the_run_then_dies(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, test_a=CARELESS, conftest="import os\ndef pytest_sessionfinish():\n    os._exit(1)")
    left = dict(re.findall(r"::test_(\w+) has failed _*\nleft behind:\n((?:- .*\n)+)", output))
    expected = {
        "thread": "the thread 'sleeper'",
        "timer": "the thread 'Thread-",
        "task": "the task <Task pending",
        "mock": "mock patches",
        "environment": "environment variable",
        "last": "a patch of Backoff.next_pause",
    }
    assert {name: text in left.get(name, "") for name, text in expected.items()} == dict.fromkeys(left, True), output


BROKEN_FIXTURE = """
import pytest

@pytest.fixture(scope="session")
def cluster():
    raise OSError("no node")

@pytest.fixture(scope="module")
def store(cluster):
    pass

@pytest.mark.parametrize("number", range(5))
def test_store(store, number):
    pass

def test_without_it():
    pass
"""


def test_a_fixture_that_fails_is_reported_once(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, test_a=BROKEN_FIXTURE)
    assert output.count('raise OSError("no node")') == 1, output
    assert "1 passed, 4 skipped, 1 error" in output


def test_a_file_that_cannot_be_imported_shows_its_traceback(tmp_path: Path) -> None:
    assert "broken = 1 / 0" in run_pytest(tmp_path, test_a="broken = 1 / 0")


def test_a_seed_shuffles_the_files_and_keeps_each_file_together(tmp_path: Path) -> None:
    files = {f"test_{name}": "".join(f"def test_{n}(): pass\n" for n in range(5)) for name in "abcde"}
    order = re.findall(r"test_(\w)\.py::test_(\d)", run_pytest(tmp_path, "--co", "-q", "--shuffle=1", **files))
    by_file = [order[first : first + 5] for first in range(0, 25, 5)]
    assert [len(dict(tests)) for tests in by_file] == [1] * 5
    assert by_file != sorted(by_file)
    assert by_file[0] != sorted(by_file[0])
