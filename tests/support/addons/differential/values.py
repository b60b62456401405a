"""Generates value classes, and an actor class that keeps their objects in a table and in aliases at once.

Every generated value has a counter that `increment` changes in place, however constant the class looks from outside.
"""

from __future__ import annotations

import dataclasses
import functools
from collections import OrderedDict, deque
from typing import Any

from hypothesis import strategies as st

BASES = (object, list, dict, set, deque, OrderedDict, bytearray, tuple, frozenset, str, int, float)


@functools.cache
def value_class(base: type, *, has_hash: bool, has_eq: bool, has_slots: bool, is_frozen: bool) -> type:
    """Returns a class whose objects have a `counter`, which is a list with one number. Its hash ignores the counter."""
    name = f"Value_{base.__name__}_hash{has_hash:d}_eq{has_eq:d}_slots{has_slots:d}_frozen{is_frozen:d}"
    members: dict[str, Any] = {"__module__": __name__, "__annotations__": {"counter": list}}
    if has_hash:
        members["__hash__"] = lambda _: 7
    if has_eq:
        members["__eq__"] = lambda self, other: type(self) is type(other)
    has_slots &= base not in (tuple, int)  # Python permits no slots there
    if is_frozen and base is object:
        cls = dataclasses.dataclass(frozen=True, eq=has_eq, slots=has_slots, init=False)(type(name, (), members))
    else:
        cls = type(name, (base,), members | ({"__slots__": ("counter",)} if has_slots else {}))
    globals()[name] = cls  # so that a pickle can name the class
    return cls


HASHABLE = value_class(object, has_hash=True, has_eq=True, has_slots=False, is_frozen=False)
VALUE_CLASSES = st.builds(
    value_class,
    st.just(object) | st.sampled_from(BASES),
    has_hash=st.booleans(),
    has_eq=st.booleans(),
    has_slots=st.booleans(),
    is_frozen=st.booleans(),
)


def new_value(cls: type) -> Any:
    value = cls()
    object.__setattr__(value, "counter", [0])
    return value


def increment(value: Any) -> int:
    value.counter[0] += 1
    return value.counter[0]


class Board:
    """Changes the entries of its table through the table, an attribute, a list, and the transient `cache`."""

    def __init__(self, table: type, cls: type) -> None:
        self.cls, self.jobs = cls, table({key: new_value(cls) for key in "ab"})
        self.current, self.recent = self.jobs["a"], []
        self.cache: dict[str, Any] = {}

    def replace(self, key: str) -> None:
        self.cache.pop(key, None)
        self.jobs[key] = new_value(self.cls)

    def remove(self, key: str) -> None:
        self.cache.pop(key, None)
        del self.jobs[key]

    def select(self, key: str) -> None:
        self.recent = [*self.recent[-1:], self.current]
        self.current = self.jobs[key]

    def begin(self, key: str) -> None:
        self.replace(key)
        self.select(key)

    def step_current(self) -> int:
        return increment(self.current)

    def step_recent(self) -> list[int]:
        return list(map(increment, self.recent))

    def step_entry(self, key: str) -> int:
        return increment(self.jobs[key])

    def step_cached(self) -> int:
        if "b" not in self.cache:
            self.cache["b"] = self.jobs["b"]
        return increment(self.cache["b"])
