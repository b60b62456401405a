"""What holds for every test: no Ray unless the test says `cluster`, and the same examples on every run."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings

pytest_plugins = ["raft_actors.kv.pytest_plugin"]  # also where the package is not installed

settings.register_profile("repeatable", deadline=None, derandomize=True)  # a red run must be red again, on any machine
settings.load_profile("repeatable")


QUICK = ("unit", "repository", "simulation/rig", "simulation/scenarios", "integration/cluster")
"""The folders of `make test`."""
CLUSTER_TIMEOUT_S = 600
"""After which a test on Ray counts as hanging. A crowded machine takes minutes to start a few groups."""


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """One marker divides all tests between `make test` and `make test-rest`, so none is left out or runs twice."""
    folders = tuple(f"{Path(__file__).parent / folder}/" for folder in QUICK)
    for item in items:
        if str(item.path).startswith(folders) and not item.get_closest_marker("long"):
            item.add_marker("quick")
        if item.get_closest_marker("cluster") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(CLUSTER_TIMEOUT_S))


def pytest_collection_finish() -> None:
    """Modules and thousands of collected tests stay to the end; the garbage collector need not walk them again."""
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def nobody_takes_precedence() -> Iterator[None]:
    """An actor asks for more of the machine than its neighbours get; one that a test makes here would do so for all of
    this process, which may have been told to give way."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "setpriority", lambda *_: None)
        yield


@pytest.fixture(autouse=True)
def ray_stays_shut(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `ray.init` refuse in tests that are not marked `cluster`: a unit test must not start processes unnoticed."""
    ray = sys.modules.get("ray")
    if ray is None or request.node.get_closest_marker("cluster"):
        return

    def refuse(*_: object, **__: object) -> None:
        raise AssertionError("this test starts Ray: pass a fake instead, or mark it with pytest.mark.cluster")

    monkeypatch.setattr(ray, "init", refuse)
