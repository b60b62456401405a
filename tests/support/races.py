"""A pytest plugin that provokes races by pausing threads, as a busy machine does: `make campaign NAME=races`.

Once a test has started a thread, all its threads pause at random where they synchronize: after a lock's acquire or
release, and a queue's put or get. Conditions, events and futures are made of these.
"""

from __future__ import annotations

import random
import sys
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Final

import pytest

PAUSE_S_MIN, PAUSE_S_MAX = 0.001, 0.5
"""One pause in ten is ten times the shortest, and one in a hundred a hundred times."""
SYNCHRONIZING: Final = frozenset({"acquire", "release", "__exit__", "put", "put_nowait", "get", "send", "sleep"})
OWNERS: Final = frozenset({"lock", "RLock", "SimpleQueue", "socket", "module"})


class Pauses:
    """The pauses of one test. They get rarer as it continues, so a long test has few more than a short one."""

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self._points = 0

    def at(self, function: object) -> None:
        owner = type(getattr(function, "__self__", None)).__name__
        if getattr(function, "__name__", "") in SYNCHRONIZING and owner in OWNERS:
            self._points += 1
            if self._random.random() < 10 / (self._points + 100):
                time.sleep(min(PAUSE_S_MAX, PAUSE_S_MIN * self._random.paretovariate(1)))


_pauses: Pauses | None = None
"""The pauses of the current test. Threads that outlive their own test use them too."""


def _profile(_frame: FrameType, event: str, function: object) -> None:
    if event == "c_return" and (pauses := _pauses) is not None:
        pauses.at(function)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--race-seed", default="0", help="chooses the pauses")


@pytest.fixture(autouse=True)
def _pause_threads(request: pytest.FixtureRequest) -> Iterator[None]:
    global _pauses  # noqa: PLW0603
    start = threading.Thread.start

    def start_with_pauses(thread: threading.Thread) -> None:
        if sys.getprofile() is None:  # a test that counts calls has its own
            sys.setprofile(_profile)
        start(thread)

    _pauses = Pauses(f"{request.config.getoption('race_seed')} {request.node.nodeid}")
    threading.setprofile(_profile)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", start_with_pauses)
        yield
    sys.setprofile(None)
    _pauses = None
