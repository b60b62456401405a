"""A pytest plugin that fails a test which leaves a thread, a timer, an asyncio task or a patch behind.

Whatever outlives its test runs during some other test, and makes that test fail by chance. For example, a timer of a
durable object once committed to the next test's store.

Each test is checked after its own fixtures have ended, and each file after the file's fixtures. The tests on Ray share
a store and its client threads within a file, so their threads are checked only at the end of the file. Assignments to
the product's functions, classes and constants are checked at the end of the run, because that search takes 0.1 s.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
import traceback
from collections.abc import Generator, Iterator
from types import ModuleType
from typing import Any, Final
from unittest import mock

import pytest

GRACE_S = 20.0
"""Seconds for which the check waits for threads that were told to end."""
PATCHED_LIBRARIES: Final = ("asyncio", "os", "socket", "threading", "time")
"""The modules that tests patch, besides the product's."""
CHANGED_BY_IMPORTS: Final = ("environment variable", "sys.path")
"""A library may change these when it is first imported, as Ray does. The test that imports it is not to blame."""

type Definitions = list[tuple[Any, dict[str, object]]]
"""A module and its classes, each with a copy of its attributes."""

_loops: Final[list[asyncio.AbstractEventLoop]] = []
"""The event loops that were created since the last check."""
_of_the_session: Final[set[threading.Thread]] = set()


def pytest_configure(config: pytest.Config) -> None:
    """Notes each new event loop, because asyncio can list the tasks of a loop, but not the loops."""
    create = asyncio.BaseEventLoop.__init__

    def create_and_note(loop: asyncio.BaseEventLoop) -> None:
        create(loop)
        _loops.append(loop)

    patch = pytest.MonkeyPatch()
    patch.setattr(asyncio.BaseEventLoop, "__init__", create_and_note)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
    """The threads of a session's fixture, such as Ray's, do not belong to the test that first asks for the fixture."""
    if fixturedef.scope != "session":
        return (yield)
    before = set(threading.enumerate())
    try:
        return (yield)
    finally:
        _of_the_session.update(set(threading.enumerate()) - before)


@pytest.fixture(scope="session")
def original_definitions() -> Iterator[dict[ModuleType, Definitions]]:
    """By module: what it held before the first file of tests that ran after its import."""
    originals: dict[ModuleType, Definitions] = {}
    yield originals
    _require_none([patch for definitions in originals.values() for patch in _definitions_replaced(definitions)])


@pytest.fixture(autouse=True, scope="module")
def file_leaves_nothing_behind(original_definitions: dict[ModuleType, Definitions]) -> Iterator[None]:
    for name, module in sys.modules.copy().items():
        if (name.startswith("raft_actors") or name in PATCHED_LIBRARIES) and module not in original_definitions:
            original_definitions[module] = _copy_definitions(module)
    threads, first_loop = set(threading.enumerate()), len(_loops)
    yield
    _require_none([*_threads_left(threads), *_tasks_left(first_loop)])


@pytest.fixture(autouse=True)
def a_test_leaves_nothing_behind(request: pytest.FixtureRequest) -> Iterator[None]:
    """pytest orders a plugin's automatic fixtures before all others of the test, so this fixture ends last."""
    threads, first_loop, settings = set(threading.enumerate()), len(_loops), _process_settings()
    module_count = len(sys.modules)
    yield
    changed = [name for name, value in _process_settings().items() if value != settings[name]]
    has_imported = len(sys.modules) != module_count
    left = [f"a changed {name}" for name in changed if not (has_imported and name in CHANGED_BY_IMPORTS)]
    if not request.node.get_closest_marker("cluster"):
        left += [*_threads_left(threads), *_tasks_left(first_loop)]
    _require_none(left)


def _require_none(left: list[str]) -> None:
    if left:
        pytest.fail("left behind:\n" + "\n".join(f"- {each}" for each in left), pytrace=False)


def _threads_left(before: set[threading.Thread]) -> Iterator[str]:
    """A `threading.Timer` is a thread too. A thread that a C library has started cannot be joined, and is left out."""

    def running() -> list[threading.Thread]:
        new = set(threading.enumerate()) - before - _of_the_session
        return [thread for thread in new if not isinstance(thread, threading._DummyThread)]

    until_s = time.monotonic() + GRACE_S
    while running() and time.monotonic() < until_s:
        time.sleep(0.001)
    for thread in running():
        _of_the_session.add(thread)  # reported once
        frame = sys._current_frames().get(thread.ident or 0)
        yield f"the thread {thread.name!r}, at\n" + "".join(traceback.format_stack(frame, limit=6) if frame else [])


def _tasks_left(first_loop: int) -> Iterator[str]:
    """The timers of a closed loop never fire. Its tasks still run their `finally` blocks, when they become garbage."""
    loops, _loops[first_loop:] = _loops[first_loop:], []
    for loop in loops:
        yield from (f"the task {task!r}" for task in asyncio.all_tasks(loop))
        if not loop.is_closed():
            yield f"the open event loop {loop!r}"


def _process_settings() -> dict[str, object]:
    environment = dict(os.environ._data)  # the encoded form, which is 50 times as quick to copy
    environment.pop(b"PYTEST_CURRENT_TEST", None)
    return {
        "environment variable": environment,
        "working directory": os.getcwd(),
        "sys.path": list(sys.path),
        "switch interval": round(sys.getswitchinterval(), 5),
        "list of started mock patches": list(mock._patch._active_patches),
    }


def _copy_definitions(module: ModuleType) -> Definitions:
    classes = [each for each in vars(module).values() if isinstance(each, type) and each.__module__ == module.__name__]
    return [(owner, vars(owner).copy()) for owner in (module, *classes)]


def _definitions_replaced(definitions: Definitions) -> Iterator[str]:
    for owner, before in definitions:
        for name, value in before.items():
            if vars(owner).get(name) is not value and (callable(value) or name.isupper()):
                yield f"a patch of {owner.__name__}.{name}, by any test of this run"
