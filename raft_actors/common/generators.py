"""Finds the thread, task and generators that are running the calling code, so that a block can follow them.

A generator has no context (`contextvars`) of its own. Each step uses the context of its caller, and a web server may
run each step in another thread or task. So locks and spans also attach themselves to the generator's frame, and later
calls look for that frame on their stack. Unlike the generator, its frame can be kept without keeping it alive.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, Final
from weakref import ref

_GENERATOR: Final = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_ENTERING: Final = frozenset({"__enter__", "__aenter__", "call_fixture_func"})
"""The functions that run a generator up to its `yield` to begin a block. The last one is pytest's."""


def current_task() -> asyncio.Task[Any] | None:
    return None if (loop := asyncio._get_running_loop()) is None else asyncio.current_task(loop)


def current_caller() -> object:
    """Returns the running asyncio task, or else the thread."""
    return current_task() or threading.current_thread()


def own_frames() -> list[FrameType]:
    """Returns the caller's stack, innermost first. That of an asyncio task leaves out what runs its event loop."""
    root = getattr(task.get_coro(), "cr_frame", None) if (task := current_task()) else None
    frames: list[FrameType] = []
    frame = sys._getframe().f_back
    while frame is not None:
        frames.append(frame)
        frame = None if frame is root else frame.f_back
    return frames


def running_generators() -> list[FrameType]:
    """Returns the frames of the generators that this thread or task is in, innermost first."""
    return [frame for frame in own_frames() if frame.f_code.co_flags & _GENERATOR]


def is_entering(frame: FrameType) -> bool:
    """Whether a running frame begins a block for its caller, as the generator of a `@contextmanager` does."""
    entering = frame.f_back if frame.f_code.co_flags & _GENERATOR else frame
    return entering is not None and entering.f_code.co_name in _ENTERING


class Stream:
    """A generator that yields items to a consumer. This object does not keep it alive."""

    def __init__(self, frame: FrameType) -> None:
        self.frame: Final = frame
        self._generator: Callable[[], Any] = ref(frame.f_generator)

    @staticmethod
    def innermost() -> Stream | None:
        return next((Stream(frame) for frame in running_generators() if not is_entering(frame)), None)

    @property
    def has_yielded(self) -> bool:
        """Whether it is suspended at a `yield`, and not at an `await`."""
        if inspect.isasyncgen(generator := self._generator()):
            return generator.ag_suspended and not generator.ag_running
        return generator is not None and generator.gi_suspended


class ByGenerator[T](dict[FrameType, dict[T, None]]):
    """Items that belong to generators. Thread-safe without a mutex, because a finalizer may close a generator."""

    def attach(self, item: T, generators: Iterable[FrameType]) -> None:
        for frame in generators:
            items = self.get(frame, {})
            items[item] = None
            self[frame] = items

    def detach(self, item: T, generators: Iterable[FrameType]) -> None:
        for frame in generators:
            self.get(frame, {}).pop(item, None)
            if frame in self and not self[frame]:  # without a call, so no other thread runs before the `del`
                del self[frame]

    def running(self) -> list[T]:
        """Returns the items of all generators on this thread's stack, also below its event loop."""
        found, frame = list[T](), sys._getframe().f_back if self else None
        while frame is not None:
            if frame in self:
                found += self.get(frame, ())
            frame = frame.f_back
        return found
