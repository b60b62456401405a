"""Ctrl-C at any line of acquiring a lock or claiming a queue item leaves no lock, claim or waiter behind.

A trace function raises `KeyboardInterrupt` at line 1, 2, 3 and so on. `store` is a real client of in-memory servers
(tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import ast
import gc
import itertools
import linecache
import re
import sys
import traceback
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv import calls
from raft_actors.kv.recipes import claim, lease, queue_calls, renewal, wait_queue
from raft_actors.kv.recipes import lock as locks
from raft_actors.kv.recipes import subscription as subscriptions
from raft_actors.kv.recipes.watch_hub import hub_of
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import contender_count, enter, until

FILES = {module.__file__ for module in (lease, locks, claim, queue_calls, renewal, subscriptions, calls, wait_queue)}


@cache
def lines_of_with_headers(file: str) -> set[int]:
    """Python reports these lines again when it leaves their blocks."""
    blocks = [node for node in ast.walk(ast.parse(Path(file).read_text())) if isinstance(node, ast.With)]
    return {number for block in blocks for number in range(block.lineno, block.body[0].lineno)}


def interrupt(call: Callable[[], Any], logic: str, line_number: int) -> tuple[Any, bool]:
    """Raises Ctrl-C at the nth line that runs under the function `logic`. Returns the result or the error, which keeps
    its frames alive as a notebook does, and whether that line was reached."""
    count, is_inside = 0, False
    last_lines: dict[int, int] = {}  # by the id of a frame

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal count, is_inside
        if frame.f_code.co_filename not in FILES:
            return None
        if frame.f_code.co_name == logic and event in ("call", "return"):
            is_inside = event == "call"
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
        # Python handles no signal at `try`, at the `return` of a name, or between a `with` block's body and its end.
        has_gone_back, last_lines[id(frame)] = frame.f_lineno < last_lines.get(id(frame), 0), frame.f_lineno
        leaves_block = has_gone_back and frame.f_lineno in lines_of_with_headers(frame.f_code.co_filename)
        if is_inside and event == "line" and not leaves_block and not re.fullmatch(r"try:|with .*|return \w+", line):
            count += 1
            if count == line_number:
                raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        return call(), False
    except KeyboardInterrupt as interrupted:
        return interrupted, True
    finally:
        sys.settrace(before)


def nothing_is_left(store: kv.Client, clocks: Clocks) -> None:
    assert renewal._renewer.held() == []
    store.put("a", 1)  # the request that was interrupted has arrived by now
    clocks.pass_time(16, awake=False)  # a request whose future was not stored yet can only expire
    store.put("a", 1)
    until(lambda: contender_count(store) == 0)


@pytest.mark.long
@pytest.mark.parametrize("is_contended", [False, True], ids=["free", "contended"])
def test_an_interrupted_acquire_leaves_nothing(
    store: kv.Client, clocks: Clocks, monkeypatch: pytest.MonkeyPatch, is_contended: bool
) -> None:
    lock, wait_for_grant = store.lock("x"), wait_queue.WaitQueue._wait_for_grant
    hub, holders = hub_of(store._calls.shared.get()), list[int]()

    def release_and_wait(*arguments: Any) -> Any:
        store._calls.submit(store._requests.end_lease(holders[-1])).result()
        return wait_for_grant(*arguments)

    monkeypatch.setattr(wait_queue.WaitQueue, "_wait_for_grant", release_and_wait)
    for line_number in itertools.count(1):
        if is_contended:
            holders.append(enter(store, "x").lease_id)
        outcome, was_interrupted = interrupt(lock.acquire, "_acquire", line_number)
        if not was_interrupted:
            break
        assert not lock._attempts
        if hub._inboxes:  # Ctrl-C hit the closing of the subscription, which now ends with its traceback
            assert {"__exit__", "close"} & {frame.name for frame in traceback.extract_tb(outcome.__traceback__)}
            del outcome
            gc.collect()
            assert not hub._inboxes
        nothing_is_left(store, clocks)
    assert outcome.alive
    assert line_number > 50


@pytest.mark.long
def test_an_interrupted_claim_leaves_nothing(store: kv.Client, clocks: Clocks) -> None:
    jobs = store.queue("jobs", tries=255)
    jobs.put("job")
    for line_number in itertools.count(1):
        outcome, was_interrupted = interrupt(jobs.claim, "_claim_as", line_number)
        if not was_interrupted:
            break
        nothing_is_left(store, clocks)
        assert jobs.qsize() == 1
    assert outcome.value == "job"
    assert line_number > 30
