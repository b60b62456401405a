"""Tells a benchmark that records no run when other programs take the CPU."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import groupby

from raft_actors.recording.other_programs import SAMPLE_S, CpuSample, overloaded_ms, sample


@contextmanager
def watching_other_programs(note: Callable[[int], object]) -> Iterator[None]:
    """During the block, another thread calls `note` with the milliseconds of each overload, as soon as it has ended."""
    is_over = threading.Event()

    def samples() -> Iterator[CpuSample]:
        while not is_over.is_set():
            yield sample()
            is_over.wait(SAMPLE_S)
        yield sample()

    def watch() -> None:
        for is_overloaded, intervals_ms in groupby(overloaded_ms(samples()), bool):
            if is_overloaded:
                note(sum(intervals_ms))

    with ThreadPoolExecutor(1, thread_name_prefix="bench-cpu") as thread:
        watching = thread.submit(watch)
        try:
            yield
        finally:
            is_over.set()
    watching.result()
