"""Scenario: five durable actors, of which one has a slow method, one a huge attribute, and one a crash loop.

`python -m tests.support.addons.planted_faults FOLDER` records a run under FOLDER/runs. It starts a Ray cluster of two
nodes, with the recorder on one and the actors on the other. No name gives a fault away, so that a reader can try to
find the three in the run. test_recording.py does so.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors import kv
from tests.support.cluster.three_nodes import Nodes

KILLS: Final = 5
ROUNDS_MIN: Final = 12


@kv.durable(across_jobs=True)
class Station:
    def __init__(self) -> None:
        self.total = 0
        self.entries: list[int] = []

    def submit(self, number: int) -> None:
        self.entries = [*self.entries[-20:], number]

    def update(self, number: int, pause_s: float = 0.0) -> None:
        time.sleep(pause_s)
        self.total += number


@kv.durable(across_jobs=True)
class Depot:
    def __init__(self) -> None:
        self.items = self.marks = b""

    async def submit(self, number: int) -> None:
        self.items = os.urandom(200)

    async def update(self, number: int, size_bytes: int = 100) -> None:
        self.marks = os.urandom(size_bytes)

    async def state(self) -> int:
        return os.getpid()


def work() -> None:
    classes = {"north": Station, "east": Station, "south": Depot, "west": Depot, "centre": Depot}
    actors: dict[str, Any] = {
        name: ray.remote(cls).options(name=name, num_cpus=0, label_selector={"rack": "b"}).remote()
        for name, cls in classes.items()
    }
    ray.get([actor.submit.remote(0) for actor in actors.values()])
    planted = {"east": {"pause_s": 2.0}, "centre": {"size_bytes": 1_000_000}}

    def kill_again_and_again() -> None:
        for _ in range(KILLS):
            pid = ray.get(actors["south"].state.remote())
            time.sleep(0.5)
            os.kill(pid, signal.SIGKILL)
        ray.get([actors[name].state.remote() for name in ("south", "west", "centre")])

    def use(name: str) -> None:
        for number in itertools.takewhile(lambda number: number < ROUNDS_MIN or not kills.done(), itertools.count()):
            ray.get(actors[name].submit.remote(number))
            if number % 4 == 0:
                ray.get(actors[name].update.remote(number, **planted.get(name, {})))
            time.sleep(0.2)

    with ThreadPoolExecutor(len(actors) + 1) as threads:
        kills = threads.submit(kill_again_and_again)
        list(threads.map(use, actors))
        kills.result()
    ray.wait([actor.__ray_terminate__.remote() for actor in actors.values()], num_returns=len(actors))


def main(root: Path) -> None:
    with contextlib.closing(Nodes(root, ("a", "b"), forks=True)):
        kv.start(members=1, data_dir="$NODE_DATA", record_dir=str(root / "runs"))
        work()
        kv.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
