"""Pickles `itertools.count` and `itertools.cycle`, as Python itself did up to 3.13, and rejects the others."""

from __future__ import annotations

import itertools
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.pickling import older_pythons
from raft_actors.kv.pickling.library_types import Rejected

OTHERS: Final = " ".join(
    name for name, each in vars(itertools).items() if hasattr(each, "__next__") and name not in ("count", "cycle")
)


def reduce_count(count: Any) -> Any:
    return (itertools.count, cpython.count_position(count)) if type(count) is itertools.count else NotImplemented


def reduce_cycle(cycle: Any) -> Any:
    if type(cycle) not in (itertools.cycle, older_pythons.Cycle):
        return NotImplemented
    source, seen = cpython.cycle_parts(cycle)
    if source is None:  # a full round shows the order of the next items, and ends where it began
        source, seen = iter(list(itertools.islice(cycle, len(seen)))), []
    return load_cycle, (source, list(seen))


def load_cycle(source: Any, seen: list[Any]) -> Any:
    """`seen`: the items that the cycle has already taken from its source."""
    cycle = itertools.cycle(source)
    cpython.cycle_parts(cycle)[1].extend(seen)
    return cycle


def reject_iterator(iterator: Any) -> Any:
    if type(iterator).__module__ != "itertools":  # a subclass may pickle itself
        return NotImplemented
    raise Rejected(
        f"it holds an itertools.{type(iterator).__name__}, which Python cannot pickle since 3.14",
        "keep a list of its items, or its position, instead",
    )
