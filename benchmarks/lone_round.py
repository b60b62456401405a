"""Benchmarks where a single caller's put or durable call spends CPU time: in which process, and in whose code."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
import ray

from benchmarks.addons.durable import subjects
from benchmarks.shapes.side import member_kinds
from raft_actors import kv
from tests.support.measuring.figures import Figure

CALLS: Final = 1000
LIBRARIES: Final = {"kernel": "the kernel", "/ray/": "Ray's native code", "python": "Python"}
"""The name of a binary's code, by the first of these words that its path has."""


def run_lone_round(store: kv.Client, *, is_durable: bool) -> list[Figure]:
    kinds = member_kinds(kv.status(store.group)) | {os.getpid(): "caller"}
    if not is_durable:
        return _measure(lambda: store.put("key", "x" * 100), kinds)
    actor = ray.remote(kv.durable(store=store.group)(type("Counter", (subjects.Counter,), {}))).remote()
    return _measure(lambda: ray.get(actor.call.remote()), kinds | {ray.get(actor.pid.remote()): "durable actor"})


def _measure(call: Callable[[], object], named: Mapping[int, str]) -> list[Figure]:
    """`named`: the kinds of processes by pid. The other processes of this Ray count as the rest."""

    def repeat(count: int = CALLS) -> None:
        for _ in range(count):
            call()

    repeat(CALLS // 10)
    kinds = {child.pid: "rest" for child in psutil.Process().children(recursive=True)} | dict(named)
    before = _scheduler_counts(kinds)
    repeat()
    used = _scheduler_counts(kinds) - before
    figures = [Figure(name=kind, value=count / CALLS, unit=unit) for (unit, kind), count in sorted(used.items())]
    samples = _samples_by_library(kinds, repeat)
    return figures + [
        Figure(name=name, value=100 * count / samples.total(), unit="% of the CPU time")
        for name, count in samples.most_common()
    ]


def _scheduler_counts(kinds: Mapping[int, str]) -> Counter[tuple[str, str]]:
    """The kernel's totals so far, by unit and kind of process."""
    counts = Counter[tuple[str, str]]()
    for pid, kind in kinds.items():
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(OSError):  # the thread has ended
                cpu_ns, _, runs = map(int, (thread / "schedstat").read_text().split())
                counts.update({("µs of CPU time", kind): cpu_ns // 1000, ("wake-ups", kind): runs})
    return counts


def _samples_by_library(pids: Mapping[int, object], work: Callable[[], None]) -> Counter[str]:
    """Samples the processes with `perf` during the work. Empty if `perf` is missing, or may not sample the kernel."""
    if shutil.which("perf") is None:
        return Counter()
    with tempfile.TemporaryDirectory() as folder:
        alive = ",".join(map(str, filter(psutil.pid_exists, pids)))
        record = ["perf", "record", "--quiet", "--no-buildid", "--event=cpu-clock", "--freq=999", f"--pid={alive}"]
        # Without a named file, perf writes its samples to stdout if that is a pipe.
        with subprocess.Popen([*record, "--output=perf.data"], cwd=folder) as perf:
            try:
                work()
            finally:
                perf.send_signal(signal.SIGINT)
        report = subprocess.run(
            ["perf", "script", "--input=perf.data", "--fields=ip,dso"],
            cwd=folder,
            capture_output=True,
            text=True,
            check=False,
        )
    samples = Counter(
        next((name for word, name in LIBRARIES.items() if word in line), "system libraries")
        for line in report.stdout.splitlines()
    )
    return samples if samples[LIBRARIES["kernel"]] else Counter()
