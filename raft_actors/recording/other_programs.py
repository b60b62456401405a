"""Measures whether a machine is *overloaded*: other programs take so much of its CPU that they slow a store down.

The recorder of a run and `raft-kv bench` both use this measure. *Our* processes are the given ones, Ray's, and all that
these have started. If ours have started Ray, any other Ray on the machine is another program.

The recorder checks each machine of a member or a client every 2 s. Other containers count as other programs.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

import psutil

SAMPLE_S: Final = 2.0
SHARE_MAX: Final = 1 / 3
"""The share of all cores that other programs may take. `wording.OTHER_PROGRAMS` names it."""
RAY_ROOTS: Final = ("raylet", "gcs_server")


class CpuSample(NamedTuple):
    at_s: float
    cores: int
    machine_s: float
    own_s: dict[int, float]
    """This and `machine_s` are the CPU time so far: of each of our processes, and of the whole machine."""


def sample(pids: Collection[int] = ()) -> CpuSample:
    """Reads this machine's CPU times. `pids` are our processes besides this one and Ray's."""
    children, rays = defaultdict[int, list[int]](list), set[int]()
    for process in psutil.process_iter(["name", "ppid"]):
        children[process.info["ppid"]].append(process.pid)
        if process.info["name"] in RAY_ROOTS:
            rays.add(process.pid)
    ours = _with_descendants({os.getpid(), *pids}, children)
    own_s = {}
    for pid in ours if ours & rays else ours | _with_descendants(rays, children):
        with suppress(psutil.Error):  # it has ended, or belongs to another user
            own_s[pid] = sum(psutil.Process(pid).cpu_times()[:2])
    times = psutil.cpu_times()
    machine_s = times.user + times.nice + times.system + getattr(times, "steal", 0)
    return CpuSample(time.monotonic(), psutil.cpu_count() or 1, machine_s, own_s)


def _with_descendants(pids: set[int], children: defaultdict[int, list[int]]) -> set[int]:
    found = set[int]()
    while pids:
        found |= pids
        pids = {child for pid in pids for child in children[pid]} - found
    return found


def overloaded_ms(samples: Iterable[CpuSample]) -> Iterator[int]:
    """Yields for each interval between two samples its length if the machine was overloaded, and else 0.

    The interval after a busy one counts too, because the other programs may have run for a part of it.
    """
    is_busy = False
    for old, new in pairwise(samples):
        was_busy = is_busy
        if old.own_s.keys() <= new.own_s.keys():  # else the CPU time of a killed member would count as another's
            own_s = sum(s - old.own_s.get(pid, 0) for pid, s in new.own_s.items())
            others_s = new.machine_s - old.machine_s - own_s
            is_busy = others_s > SHARE_MAX * new.cores * max(new.at_s - old.at_s, SAMPLE_S / 2)
        yield round(1000 * (new.at_s - old.at_s)) if is_busy or was_busy else 0
