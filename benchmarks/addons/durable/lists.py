"""Compares a `kv.List` with a saved plain list or deque, by the CPU time of a call on the in-memory store."""

from __future__ import annotations

import itertools
import logging
import random
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from benchmarks.addons.durable.actors import DURABLE
from benchmarks.addons.durable.table import Goal
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Size, in_turn
from raft_actors import kv
from raft_actors.kv.testing import memory_store

CALLS_MIN: Final = 3
"""The fewest calls of a turn."""
TURN_SHARE: Final = 0.3
"""The share of a usual turn that gives a steady CPU time."""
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


class ListShape(NamedTuple):
    """A method of `Subject`, measured with the state `ours` and with the state that the goal names."""

    method: str
    ours: str
    goal: Goal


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
LIST_SHAPES: Final = {
    "history": ListShape("read_ten", "a long kv.List", Goal("a saved plain list", 25, 50)),
    "history-growth": ListShape("read_ten", "a long kv.List", Goal("a kv.List of 100", 0.7, 1)),
    "buffer-sample": ListShape("sample", "a full kv.List", Goal("a saved deque", 8, 20)),
    "history-read-all": ListShape("read_all", "a kv.List of 1,000", Goal("a saved plain list of 1,000", 0.45, 1)),
}


def measure_list(shape: ListShape, size: Size) -> dict[str, list[Turn]]:
    """The calls per second of CPU time in each turn, by contender. A first turn warms up, and does not count."""
    states = {DURABLE: shape.ours, shape.goal.against: shape.goal.against}
    measured: dict[str, list[Turn]] = {label: [] for label in states}
    logging.disable(logging.WARNING)  # the plain containers are slow on purpose
    try:
        with memory_store():
            actors = {label: Subject(state, *STATES[state]) for label, state in states.items()}
            for number in range(1 + size.turns):
                for label in in_turn(list(states), number):
                    measured[label].append(_turn(getattr(actors[label], shape.method), TURN_SHARE * size.seconds))
                    actors[label].trim(STATES[states[label]][2])
    finally:
        logging.disable(logging.NOTSET)
    return {label: turns[1:] for label, turns in measured.items()}


def _turn(method: Callable[[], object], seconds: float) -> Turn:
    began_s, calls = time.process_time(), 0
    while calls < CALLS_MIN or time.process_time() - began_s < seconds:
        method()
        calls += 1
    return {"per_s": calls / (time.process_time() - began_s)}
