"""How much a put and an entity's call slow down beside one busy process for each core, and how long their starts take.

Ray runs with its default niceness. Each round is a process of its own, which runs this file with one tree's package.
So this file imports nothing from `tests`.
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
from raft_actors.system import cpu_count

TURNS: Final = 3
TURN_S: Final = 0.7


def run_busy(trees: Mapping[str, Path], rounds: int, say: Callable[[str], None]) -> list[dict[str, str]]:
    """Returns a row for each figure, with each tree's median. The trees alternate."""
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(1, rounds + 1):
        for name, tree in trees.items():
            say(f"round {number} of {rounds}: {name}")
            variables = os.environ | {"PYTHONPATH": str(tree)}
            printed = subprocess.check_output([sys.executable, "-P", __file__], cwd=tree, env=variables, text=True)
            for figure, value in json.loads(printed.splitlines()[-1]).items():
                figures[figure][name].append(value)
    return [
        {"figure": figure} | {name: f"{median(values):.2f}" for name, values in by_tree.items()}
        for figure, by_tree in figures.items()
    ]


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


def measure_round(data_dir: str) -> dict[str, float]:
    @kv.durable
    class Counter:
        def __init__(self, name: str) -> None:
            self.count = 0

        def add(self) -> None:
            self.count += 1

    began_s = time.monotonic()
    store = kv.start(data_dir=data_dir, on_progress=lambda _: None)
    started_s = time.monotonic()
    counter = kv.entities(Counter, "counters", hosts=1)["one"]
    figures = {"kv.start, s": started_s - began_s, "kv.entities, s": time.monotonic() - started_s}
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
            measured = measure_round(folder)
    print(json.dumps(measured))
