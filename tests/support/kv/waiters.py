"""Waiting for a condition, and for the contenders of a lock."""

from __future__ import annotations

import time
from collections.abc import Callable

from raft_actors import kv

LONG_S = 10.0


def standing(store: kv.Client) -> int:
    """How many stand in any line."""
    return len(store._calls.wait(store._requests.contenders("", None), None))


def until(holds: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + LONG_S
    while not holds():
        assert time.monotonic() < deadline_s
        time.sleep(0.001)
