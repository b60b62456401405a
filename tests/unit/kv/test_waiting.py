"""The waiters let one `async` implementation of a call serve both threads (`THREAD`) and coroutines (`LOOP`).

They must lose no result and leave no coroutine suspended. The tests use plain futures, without a store.
"""

from __future__ import annotations

import asyncio
import inspect
import linecache
import sys
import time
from concurrent.futures import Future
from types import FrameType
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors.kv import calls as waiting
from raft_actors.kv.calls import LoopWaiter, ThreadWaiter, run

pytestmark = pytest.mark.quick

NO_STORE: Any = None
CALLS = waiting.Calls(Mock(), NO_STORE, Mock(), 1)
THREAD, LOOP = ThreadWaiter(CALLS), LoopWaiter(CALLS)


def running() -> Future[str]:
    """An operation, which cannot be cancelled."""
    future = Future[str]()
    future.set_running_or_notify_cancel()
    return future


class ComesLate(Future[str]):
    """Its result is there just after a poll has ended without it."""

    def result(self, timeout: float | None = None) -> str:
        if not self.done():
            self.set_result("a")
            raise TimeoutError
        return super().result(timeout)


class WakesEarly(Future[str]):
    """Times out early, as when Python waits by the wall clock and that clock is set forward."""

    def result(self, timeout: float | None = None) -> str:
        return super().result(None if timeout is None else timeout / 4)


class TestWaitingForAResult:
    def test_a_thread_gets_a_result_that_arrives_as_a_poll_ends(self) -> None:
        assert run(THREAD.result(ComesLate())) == "a"

    def test_a_coroutine_gets_a_result_that_arrives_as_a_poll_ends(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(waiting, "POLL_S", 0.01)

        async def main() -> str:
            future = running()
            asking = asyncio.create_task(LOOP.result(future))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            time.sleep(0.05)  # the loop is busy when both happen
            future.set_result("a")
            return await asking

        assert asyncio.run(main()) == "a"

    def test_an_early_wake_up_does_not_shorten_the_wait(self) -> None:
        began_s = time.monotonic()
        with pytest.raises(waiting.Late):
            run(THREAD.result(WakesEarly(), THREAD.calls.deadline(0.2)))
        assert time.monotonic() >= began_s + 0.2

    def test_a_futures_own_timeout_error_is_raised(self) -> None:
        future = Future[str]()
        future.set_exception(TimeoutError("its own"))
        with pytest.raises(TimeoutError, match="its own"):
            run(THREAD.result(future))
        with pytest.raises(TimeoutError, match="its own"):
            asyncio.run(LOOP.result(future))

    def test_a_long_wait_adds_only_one_callback(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(waiting, "POLL_S", 0.001)
        future = running()

        async def main() -> str:
            asking = asyncio.create_task(LOOP.result(future))
            await asyncio.sleep(0.1)
            assert len(future._done_callbacks) == 1  # type: ignore[attr-defined]
            future.set_result("a")
            return await asking

        assert asyncio.run(main()) == "a"


class TestCtrlC:
    def test_ctrl_c_at_any_line_closes_the_coroutine(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A notebook keeps the traceback, so garbage collection would not close the coroutine."""

        async def steps() -> None:
            for _ in range(3):
                await THREAD.result(done)
                passed.append(1)

        def trace(frame: FrameType, event: str, _: object) -> Any:
            """Python looks for no signal in a line that says `try`, nor before it calls `close`."""
            line = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
            if (
                frame.f_code.co_filename == waiting.__file__
                and event == "line"
                and line != "try:"
                and not line.startswith("logic.close()")
            ):
                lines.append(line)
                if len(lines) == only:
                    raise KeyboardInterrupt
            return trace

        done, passed, only = Future[None](), list[int](), 0
        done.set_result(None)
        calls = waiting.Calls(Mock(), NO_STORE, Mock(), 1)
        monkeypatch.setattr(calls, "require_thread", lambda: None)
        before, kept = sys.gettrace(), list[BaseException]()
        while only == 0 or kept:
            only, lines, standing = only + 1, list[str](), steps()
            kept.clear()
            sys.settrace(trace)
            try:
                calls.run(standing)
            except KeyboardInterrupt as interrupted:
                kept.append(interrupted)
            finally:
                sys.settrace(before)
            assert inspect.getcoroutinestate(standing) == inspect.CORO_CLOSED
        assert only > 8


def test_a_blocking_call_that_suspends_is_a_bug_and_is_closed() -> None:
    logic = asyncio.sleep(0)
    with pytest.raises(AssertionError, match="other than its waiter"):
        run(logic)
    assert inspect.getcoroutinestate(logic) == inspect.CORO_CLOSED
