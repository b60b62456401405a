"""Notices when other programs take the CPU during a benchmark. That slows some steps down, and not others."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Final, NamedTuple

import psutil

SAMPLE_S: Final = 2.0
SHARE_MAX: Final = 1 / 3
"""The share of all cores that other programs may take. `wording.OTHER_PROGRAMS` names it."""


class CpuSample(NamedTuple):
    at_s: float
    machine_s: float
    own_s: dict[int, float]
    """This and `machine_s` are the CPU time so far: of each of our processes, and of the whole machine."""


def sample(*, owns_ray: bool) -> CpuSample:
    """`owns_ray`: whether Ray's processes descend from this one. If not, every Ray on this machine counts as ours."""
    others = () if owns_ray else psutil.process_iter(["name"])
    own_s = {}
    for root in [psutil.Process(), *(each for each in others if each.info["name"] in ("raylet", "gcs_server"))]:
        with suppress(psutil.Error):  # it has ended, or belongs to another user
            for process in (root, *root.children(recursive=True)):
                with suppress(psutil.Error):
                    own_s[process.pid] = sum(process.cpu_times()[:2])
    times = psutil.cpu_times()
    return CpuSample(time.monotonic(), times.user + times.nice + times.system + getattr(times, "steal", 0), own_s)


def busy_times_ms(samples: Iterable[CpuSample]) -> Iterator[int]:
    """Yields the length of each busy time, up to the first calm sample or the last of all."""
    busy_s = 0.0
    for old, new in pairwise(samples):
        others_s = new.machine_s - old.machine_s - sum(s - old.own_s.get(pid, 0) for pid, s in new.own_s.items())
        is_busy = others_s > SHARE_MAX * (psutil.cpu_count() or 1) * max(new.at_s - old.at_s, SAMPLE_S / 2)
        if old.own_s.keys() - new.own_s.keys():  # the CPU time of a killed member would count as another program's
            is_busy = bool(busy_s)
        busy_s += new.at_s - old.at_s if is_busy or busy_s else 0
        if busy_s and not is_busy:
            yield round(1000 * busy_s)
            busy_s = 0
    if busy_s:
        yield round(1000 * busy_s)


@contextmanager
def watching_other_programs(note: Callable[[int], object], *, owns_ray: bool) -> Iterator[None]:
    """During the block, another thread calls `note` with each of `busy_times_ms`, as soon as that time has ended."""
    is_over = threading.Event()

    def samples() -> Iterator[CpuSample]:
        while not is_over.is_set():
            yield sample(owns_ray=owns_ray)
            is_over.wait(SAMPLE_S)
        yield sample(owns_ray=owns_ray)

    with ThreadPoolExecutor(1, thread_name_prefix="bench-cpu") as thread:
        watching = thread.submit(list, map(note, busy_times_ms(samples())))
        try:
            yield
        finally:
            is_over.set()
    watching.result()
