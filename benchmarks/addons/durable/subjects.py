"""The actor classes of the benchmark. Each runs plain, with hand-written checkpoints, and durable."""

from __future__ import annotations

import os
import pickle
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

ITEMS: Final = 100_000
STRIDE: Final = 7919
"""A prime, which scatters the changes over a container."""
CHECKPOINT_EVERY_S: Final = 1.0


class Counter:
    """A counter, and the base of the other classes. `fill` builds the state, and `call` is what is measured."""

    def __init__(self) -> None:
        self.count = 0
        self.data: Any = None

    def fill(self, table: Callable[[Any], Any]) -> None:
        """`table`: `kv.Table` in a durable actor, otherwise `dict`."""

    def call(self) -> Any:
        self.count += 1
        return self.count

    def get(self) -> int:
        return self.count

    def pid(self) -> int:
        return os.getpid()


class EntityCounter(Counter):
    """An entity's constructor gets its id. The plain actor that it is compared with has none."""

    def __init__(self, _: str = "") -> None:
        super().__init__()


class Checkpoints:
    """What a user writes instead of the decorator: the actor pickles itself to a synced file on its own node."""

    def call_and_save(self: Any) -> Any:
        result = self.call()
        self._save()
        return result

    def call_and_save_if_due(self: Any) -> Any:
        result = self.call()
        if time.monotonic() >= self.saved_at_s + CHECKPOINT_EVERY_S:
            self._save()
        return result

    def make_checkpoint_due(self) -> None:
        self.saved_at_s = 0.0

    def _save(self) -> None:
        self.saved_at_s = time.monotonic()
        with Path("checkpoint.new").open("wb") as file:
            pickle.dump(vars(self), file, pickle.HIGHEST_PROTOCOL)
            file.flush()
            os.fsync(file.fileno())
        Path("checkpoint.new").replace("checkpoint")
        directory = os.open(".", os.O_RDONLY)
        os.fsync(directory)  # or a power cut could undo the rename
        os.close(directory)


class AsyncCounter(Counter):
    async def call(self) -> Any:
        self.count += 1
        return self.count


class CounterWithTasks(Counter):
    """Has about 100 kB of mutable objects, which every dirty check pickles."""

    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = {str(number): [number, "waiting"] for number in range(5_000)}


@dataclass
class ReportedTask:
    name: str
    state: str
    tries: int


class TaskReport(Counter):
    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = {f"task-{each}": ReportedTask(f"task-{each}", "waiting", each) for each in range(2_000)}

    def call(self) -> Any:
        return list(self.data.values())


class DictValue(Counter):
    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = {f"item-{number}": number for number in range(ITEMS)}

    def call(self) -> Any:
        self.count += 1
        self.data[f"item-{self.count * STRIDE % ITEMS}"] += 1


class TableEntry(DictValue):
    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = table({f"item-{number}": number for number in range(ITEMS)})


class DictEviction(DictValue):
    def call(self) -> Any:
        del self.data[next(iter(self.data))]
        self.data[f"item-{ITEMS + self.count}"] = self.count
        self.count += 1


class ListPop(Counter):
    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = [f"item-{number}" for number in range(ITEMS)]

    def call(self) -> Any:
        self.data.append(f"item-{ITEMS + self.count}")  # so that the list keeps its size
        self.count += 1
        return self.data.pop(0)


class SetAdd(Counter):
    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = {f"item-{number}" for number in range(ITEMS)}

    def call(self) -> Any:
        self.data.add(f"item-{ITEMS + self.count}")
        self.count += 1


class ArrayCell(Counter):
    BYTES = 10_000_000

    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = _random_array(0, self.BYTES)

    def call(self) -> Any:
        self.count += 1
        self.data[self.count * STRIDE % len(self.data)] += 1


class LargeArrayCell(ArrayCell):
    BYTES = 100_000_000


class ArrayBesidePath(ArrayCell):
    """Loading a path runs Python code, which must not make each commit load the array on trial."""

    def fill(self, table: Callable[[Any], Any]) -> None:
        super().fill(table)
        self.folder = Path("results")


class FrameCell(Counter):
    def fill(self, table: Callable[[Any], Any]) -> None:
        import pandas as pd  # not before, like NumPy

        self.data = pd.DataFrame({f"column-{seed}": _random_array(seed, 8 * ITEMS) for seed in range(10)})
        self.data["open"] = self.data["column-9"]

    def call(self) -> Any:
        self.count += 1
        self.data.iloc[self.count * STRIDE % ITEMS, 0] += 1


class SmallArrays(Counter):
    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = [row.copy() for row in _random_array(0, 32 * ITEMS).reshape(ITEMS, -1)]

    def call(self) -> Any:
        self.count += 1
        self.data[self.count * STRIDE % ITEMS][0] += 1


class ReplayBuffer(Counter):
    LENGTH, BYTES = 1_000, 10_000

    def fill(self, table: Callable[[Any], Any]) -> None:
        self.data = deque((_random_array(seed, self.BYTES) for seed in range(self.LENGTH)), maxlen=self.LENGTH)

    def call(self) -> Any:
        self.data.append(_random_array(self.LENGTH + self.count, self.BYTES))
        self.count += 1


def _random_array(seed: int, size_bytes: int) -> Any:
    """The content is random, because equal chunks would be stored only once."""
    import numpy as np  # not before: the restart of a class without arrays would include this import

    return np.random.default_rng(seed).random(size_bytes // 8)
