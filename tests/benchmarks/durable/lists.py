"""Compares a `kv.List` with a saved plain list or deque, by the CPU time of a call on the in-memory store."""

from __future__ import annotations

import itertools
import logging
import random
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any, Final, NamedTuple

import numpy as np

from raft_actors import kv
from raft_actors.kv.testing import memory_store
from tests.benchmarks.against import reached
from tests.benchmarks.figures import median_ratio
from tests.benchmarks.shapes.table import Target

CALLS_MIN: Final = 3
"""The fewest calls of a turn."""
MESSAGES, FEW_MESSAGES, READ_MESSAGES, STEPS = 32_000, 100, 1000, 10_000
_NUMBERS: Final = itertools.count(MESSAGES)


def message(number: int) -> dict[str, Any]:
    """Returns a dict literal, as users write. Literals share their keys, which a plain list pickles only once."""
    return {"role": "user" if number % 2 else "assistant", "content": f"message {number} " * 12, "number": number}


def step(number: int) -> dict[str, Any]:
    observation = np.full(16, number, dtype=np.float32)
    return {"observation": observation, "action": number % 4, "reward": number / 2, "next": observation + 1}


@kv.durable(key=lambda key, *_: key)
class Subject:
    def __init__(self, key: str, container: Callable[[Any], Any], make: Callable[[int], Any], count: int) -> None:
        self.items = container(map(make, range(count)))

    def read_ten(self) -> int:
        self._add(message)
        return sum(len(each["content"]) for each in self.items[-10:])

    def read_all(self) -> int:
        self._add(message)
        return sum(len(each["content"]) for each in self.items)

    def sample(self) -> float:
        self._add(step)
        batch = random.sample(self.items, 32)
        return float(np.stack([each["observation"] for each in batch]).sum())

    def trim(self, count: int) -> None:
        while len(self.items) > count:
            self.items.pop()

    def _add(self, make: Callable[[int], Any]) -> None:
        self.items.append(make(next(_NUMBERS)))


class Row(NamedTuple):
    shape: str
    method: str
    ours: str
    theirs: str
    must: float
    aim: float


STATES: Final[dict[str, tuple[Callable[[Any], Any], Callable[[int], Any], int]]] = {
    "a long kv.List": (kv.List, message, MESSAGES),
    "a saved plain list": (list, message, MESSAGES),
    "a kv.List of 100": (kv.List, message, FEW_MESSAGES),
    "a full kv.List": (partial(kv.List, maxlen=STEPS), step, STEPS),
    "a saved deque": (partial(deque, maxlen=STEPS), step, STEPS),
    "a kv.List of 1,000": (kv.List, message, READ_MESSAGES),
    "a saved plain list of 1,000": (list, message, READ_MESSAGES),
}
"""The container, the function that makes an item, and the length."""
ROWS: Final = (
    Row("append a dict to 32,000, read the last ten", "read_ten", "a long kv.List", "a saved plain list", 25, 50),
    Row("append a dict to 32,000, read the last ten", "read_ten", "a long kv.List", "a kv.List of 100", 0.7, 1),
    Row("add a step to a full buffer of 10,000, sample 32", "sample", "a full kv.List", "a saved deque", 8, 20),
    Row("append, read all of 1,000", "read_all", "a kv.List of 1,000", "a saved plain list of 1,000", 0.45, 1),
)


def list_rows(turns: int = 7, seconds: float = 0.3, say: Callable[[str], object] = print) -> list[dict[str, str]]:
    """Returns rows like `comparison.target_rows`. `seconds`: the CPU time of one contender in one turn."""
    rows = []
    logging.disable(logging.WARNING)  # the plain containers are slow on purpose
    try:
        for number, row in enumerate(ROWS, start=1):
            ours, theirs = _measure(row, turns, seconds)
            say(f"{number} of {len(ROWS)}, {row.shape}: {median(ours):.2f} ms, {row.theirs} {median(theirs):.2f} ms")
            times = median_ratio(theirs, ours)
            cells = {"shape": row.shape, "measure": f"speed / {row.theirs}", "value": f"{times:.2f}"}
            verdict = reached(Target("per_s", row.must, row.aim), times)
            rows.append(cells | {"must": f"{row.must:g}", "aim": f"{row.aim:g}", "reached": verdict})
    finally:
        logging.disable(logging.NOTSET)
    return rows


def _measure(row: Row, turns: int, seconds: float) -> tuple[list[float], list[float]]:
    """Returns the milliseconds of a call in each turn, for both contenders. A first turn warms up."""
    with memory_store():
        actors = {name: Subject(name, *STATES[name]) for name in (row.ours, row.theirs)}
        measured: dict[str, list[float]] = {name: [] for name in actors}
        for turn in range(1 + turns):
            for name in sorted(actors, reverse=bool(turn % 2)):
                measured[name].append(_call_ms(getattr(actors[name], row.method), seconds))
                actors[name].trim(STATES[name][2])
    return measured[row.ours][1:], measured[row.theirs][1:]


def _call_ms(method: Callable[[], object], seconds: float) -> float:
    began_s, calls = time.process_time(), 0
    while calls < CALLS_MIN or time.process_time() - began_s < seconds:
        method()
        calls += 1
    return 1000 * (time.process_time() - began_s) / calls
