"""The actor classes of the `durable-*` benchmark workloads. Each runs both as a plain and as a durable actor."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import ray

ENTRIES: Final = 100_000
FILLED_AT_ONCE: Final = 5_000
TASKS: Final = 2_000


@dataclass
class Task:
    name: str
    state: str
    tries: int


class Counter:
    def __init__(self, table: Callable[[], Any] | None) -> None:
        if table is not None:
            self.count = 0

    def fill(self, first: int, end: int) -> None:
        pass

    def call(self, key: str) -> Any:
        self.count += 1
        return self.count


class Entries:
    def __init__(self, table: Callable[[], Any] | None) -> None:
        if table is not None:
            self.entries = table()

    def fill(self, first: int, end: int) -> None:
        self.entries.update({f"bench/{number}": 0 for number in range(first, end)})

    def call(self, key: str) -> Any:
        self.entries[key] += 1


class Report:
    def __init__(self, table: Callable[[], Any] | None) -> None:
        if table is not None:
            self.entries: dict[str, Task] = {}

    def fill(self, first: int, end: int) -> None:
        self.entries.update({f"task-{each}": Task(f"task-{each}", "waiting", each) for each in range(first, end)})

    def call(self, key: str) -> Any:
        return list(self.entries.values())


OPERATIONS: Final = {"count": (Counter, 0), "entry": (Entries, ENTRIES), "report": (Report, TASKS)}
"""The class of each operation, and how many entries it gets."""


def actor_call(operation: str, store: str | None) -> Callable[[str, str], object]:
    """Starts and fills an actor, which is plain if there is no store. Returns its call."""
    cls, size = OPERATIONS[operation]
    table: Any = dict
    if store is not None:
        from raft_actors import kv  # not before: a first contact measures this import

        table, fields = getattr(kv, "Table", None), {}
        if table is None:  # the base is a commit whose classes declare their fields, and must not assign them
            fields = {"count": kv.persisted(0)} if cls is Counter else {"entries": kv.persisted(dict)}
        cls = kv.durable(store=store, key=operation)(type(cls.__name__, (cls,), fields))
    actor = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(cls).remote(table)
    for first in range(0, size, FILLED_AT_ONCE):
        ray.get(actor.fill.remote(first, min(size, first + FILLED_AT_ONCE)))
    return lambda key, _: ray.get(actor.call.remote(key))
