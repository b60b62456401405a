"""Benchmarks `assert_survives_crashes` against the starts of plain actors, and the CPU time of an actor's start."""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import mean, median
from typing import Any, Final

import ray

from raft_actors import kv
from tests.benchmarks.figures import Figure
from tests.support.kv.crash_subjects import Tracker, five_calls

DURABLE_STARTS: Final = 3


def _clock_class() -> type:
    """The class is pickled by value, so that a plain actor imports nothing of ours."""

    class Clock:
        def cpu_s(self) -> float:
            return time.process_time()

    return Clock


def _start(cls: type) -> tuple[float, float]:
    """Returns the seconds until a new actor has answered, and the CPU seconds that its process has taken."""
    began_s = time.monotonic()
    actor: Any = ray.remote(cls).remote()
    ray.get(actor.cpu_s.remote())
    took_s = time.monotonic() - began_s
    cpu_s = ray.get(actor.cpu_s.remote())  # Ray imports NumPy and Arrow only when it sends the first answer
    ray.kill(actor)
    return took_s, cpu_s


def run_crash_test(max_crashes: int | None, say: Callable[[str], None]) -> list[Figure]:
    """A plain actor starts after each run, so that both sides meet the same load of the machine."""
    plain: list[tuple[float, float]] = []
    steps_s: list[float] = []
    began_s = 0.0

    def after_step(line: str) -> None:
        nonlocal began_s
        if began_s:
            steps_s.append(time.monotonic() - began_s)
            plain.append(_start(_clock_class()))
        say(line)
        began_s = time.monotonic()

    crashes = len(
        kv.testing.assert_survives_crashes(
            Tracker, five_calls, args=(5,), max_crashes=max_crashes, on_progress=after_step
        )
    )
    runs_s = steps_s[1:]  # the first step starts the store
    actors, plain_s = len(runs_s) + crashes, mean(took_s for took_s, _ in plain)
    with kv.testing.ray_store("starts", members=1):
        pairs = [(_start(kv.durable("starts")(_clock_class())), _start(_clock_class())) for _ in range(DURABLE_STARTS)]
    return [
        Figure(name="five calls, without the store's start and end", value=sum(runs_s), unit="s"),
        Figure(name="processes of actors and drivers", value=actors + len(runs_s)),
        Figure(name="start of a plain actor", value=plain_s, unit="s"),
        Figure(name="test / as many plain starts", value=sum(runs_s) / plain_s / (actors + len(runs_s)), at_most=3),
        Figure(name="the same, not counting the drivers", value=sum(runs_s) / plain_s / actors, at_most=3),
        Figure(name="CPU of a start, durable / plain", value=median(one[1] / other[1] for one, other in pairs)),
    ]
