"""How much a put and an entity's call slow down beside one busy process for each core, and how long their starts take.

Ray runs with its default niceness, and once more with `RAY_worker_niceness=0` for the start alone. Each Ray belongs to
a process of its own, which runs this file with one tree's package. So this file imports nothing from `tests`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Final

import ray

from raft_actors import kv
from raft_actors.common.system import cpu_count

TURNS: Final = 3
TURN_S: Final = 0.7
START_TIMEOUT_S: Final = 300.0
START: Final = "kv.start, s"
SETTING: Final = "RAY_worker_niceness"


def run_busy(
    trees: Mapping[str, Path], rounds: int, say: Callable[[str], None], *, only_start: bool
) -> list[dict[str, str]]:
    """Returns a row for each figure. The trees alternate, and every other round goes backwards."""
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: {name: [] for name in trees})
    for number in range(1, rounds + 1):
        for name in trees if number % 2 else reversed(list(trees)):
            say(f"round {number} of {rounds}: {name}")
            with_setting = measure_tree(trees[name], {SETTING: "0"}, only_start=True)
            figures[f"kv.start with {SETTING}=0, s"][name].append(with_setting[START])
            for figure, value in measure_tree(trees[name], {}, only_start=only_start).items():
                figures[figure][name].append(value)
    return [row_of(figure, by_tree) for figure, by_tree in figures.items()]


def measure_tree(tree: Path, settings: Mapping[str, str], *, only_start: bool) -> dict[str, float]:
    """Runs this file with the tree's package, on a new Ray that has these variables."""
    inherited = {name: value for name, value in os.environ.items() if name != SETTING}
    variables = {**inherited, **settings, "PYTHONPATH": str(tree)}
    command = [sys.executable, "-P", __file__, "start" if only_start else "all"]
    printed = subprocess.check_output(command, cwd=tree, env=variables, text=True)
    measured: dict[str, float] = json.loads(printed.splitlines()[-1])
    return measured


def row_of(figure: str, by_tree: Mapping[str, list[float]]) -> dict[str, str]:
    """Each tree's median. With two trees, also the median and the range of the first's value over the second's."""
    row = {"figure": figure} | {name: f"{median(values):.2f}" for name, values in by_tree.items()}
    if len(by_tree) == 2:
        gains = [base / here for base, here in zip(*by_tree.values(), strict=True)]
        row |= {"times better": f"{median(gains):.2f}", "range": f"{min(gains):.2f} to {max(gains):.2f}"}
    return row


@contextmanager
def busy_processes(count: int) -> Iterator[None]:
    """They are children of this process, because Linux may compare niceness only within one session."""
    with ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
        yield


def latencies_ms(call: Callable[[], object]) -> Iterator[float]:
    until_s = time.monotonic() + TURN_S
    while (began_s := time.monotonic()) < until_s:
        call()
        yield (time.monotonic() - began_s) * 1000


def measure_round(data_dir: str, *, only_start: bool) -> dict[str, float]:
    @kv.durable
    class Counter:
        def __init__(self, name: str) -> None:
            self.count = 0

        def add(self) -> None:
            self.count += 1

    began_s = time.monotonic()
    store = kv.start(data_dir=data_dir, start_timeout_s=START_TIMEOUT_S, on_progress=lambda _: None)
    started_s = time.monotonic()
    if only_start:
        return {START: started_s - began_s}
    counter = kv.entities(Counter, "counters", hosts=1)["one"]
    figures = {START: started_s - began_s, "kv.entities, s": time.monotonic() - started_s}
    calls = {"put": lambda: store.put("k", 1), "entity's call": lambda: ray.get(counter.add.remote())}
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)
    for _ in range(TURNS):
        for load, count in (("quiet", 0), ("busy", cpu_count())):
            with busy_processes(count):
                for name, call in calls.items():
                    samples[name, load] += latencies_ms(call)
    for name in calls:
        quiet_ms, busy_ms = median(samples[name, "quiet"]), median(samples[name, "busy"])
        figures |= {f"{name}, quiet, ms": quiet_ms, f"{name}, busy, ms": busy_ms}
        figures[f"{name}, slowdown"] = busy_ms / quiet_ms
    return figures


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        quiet = {"log_to_driver": False, "logging_level": "ERROR"}
        with ray.init(address="local", include_dashboard=False, object_store_memory=10**8, **quiet):
            measured = measure_round(folder, only_start="start" in sys.argv)
    print(json.dumps(measured))
