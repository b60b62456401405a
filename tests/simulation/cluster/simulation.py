"""One simulated run, or *world*: an event loop in virtual time, one seed for all choices, and a trace of the events."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter, deque
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import Any, Final
from unittest import mock

from ray.exceptions import RayActorError, RayError

from tests.simulation.callers.stepped import VirtualLoop
from tests.simulation.group.checks.violation import Violation

LINES_SHOWN: Final = 70
WORLD_S_MAX: Final = 3000


def require(condition: object, rule: str, text: str = "") -> None:
    if not condition:
        raise Violation(rule, text)


class WorldFailed(AssertionError):
    """A rule was broken, or the product raised an unexpected exception. The text ends with the last events."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(text)
        self.rule = rule


class Simulation:
    """The base class of all worlds on the simulated Ray."""

    expected_failures: tuple[str, ...] = ()
    """Texts of the exceptions that the product may log. Any other logged exception fails the world."""

    def __init__(self, seed: int) -> None:
        self.seed, self.rng = seed, random.Random(seed)
        self.loop = VirtualLoop()
        self.counts: Counter[str] = Counter()
        """How often each kind of event has occurred. The tests use it to show that their sample reaches every case."""
        self.lines: deque[str] = deque(maxlen=100_000)
        self.at_end = ExitStack()
        """Unwinds the threads of killed processes, and closes their files."""
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._failure: BaseException | None = None

    @property
    def now_s(self) -> float:
        return self.loop.time()

    def trace(self, line: str) -> None:
        self.lines.append(f"{self.now_s:9.2f} {line}")

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task. An exception in the task fails the world."""

        def ended(task: asyncio.Task[T]) -> None:
            del self._tasks[task]
            if not task.cancelled() and (failure := task.exception()) is not None:
                self.fail(failure)

        task = self.loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(ended)
        return task

    def fail(self, failure: BaseException) -> None:
        self._failure = self._failure or failure
        self.loop.stop()

    def run_until_done(self, main: asyncio.Task[Any], description: str) -> None:
        """Runs the event loop until `main` ends. Raises `WorldFailed`, with the world's `description`."""
        loop, handler = self.loop, logging.Handler()
        handler.addFilter(self._on_log_record)
        loop.set_exception_handler(lambda _, context: self.fail(context.get("exception") or OSError(context)))
        main.add_done_callback(lambda _: loop.stop())
        loop.call_later(WORLD_S_MAX, self.fail, Violation("nothing waits for ever", "the world has not ended"))
        with mock.patch.multiple(logging.getLogger("raft_actors"), handlers=[handler], propagate=False):
            try:
                loop.run_forever()
                failure, shown = self._failure, list(self.lines)[-LINES_SHOWN:]
                self.kill_processes()
                while self._tasks:
                    for task in self._tasks:
                        task.cancel()
                    loop.call_soon(loop.stop)
                    loop.run_forever()
            finally:
                self.at_end.close()
                loop.close()
        if failure is not None:
            rule = getattr(failure, "rule", type(failure).__name__)
            raise WorldFailed(rule, "\n".join([str(failure), description, *shown])) from failure

    def kill_processes(self) -> None:
        """Called once the world is over, for worlds whose processes hold real files."""

    def _on_log_record(self, record: logging.LogRecord) -> bool:
        """The uploader and the keeper log a bug's exception and continue, so only the log reveals the bug."""
        failure = record.exc_info and record.exc_info[1]
        if record.name != "raft_actors.peer":
            self.trace(f"  log: {record.getMessage()}")
        expected = str(RayActorError()), *self.expected_failures  # a `RayError` means that a node has died
        if failure and not isinstance(failure, RayError) and not any(text in str(failure) for text in expected):
            self.fail(failure)
        return False
