"""A value as plain data that shows what `==` hides: types, order, aliases and cycles. It does not use pickle."""

from __future__ import annotations

import array
import asyncio
import enum
import functools
import queue
import random
import threading
import zlib
from collections import deque
from collections.abc import Collection
from datetime import datetime
from decimal import Decimal
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors import kv
from raft_actors.addons.durable_actors.table import UnreadEntry

LOCKS: Final = (asyncio.Lock, type(threading.Lock()), type(threading.RLock()))


class PlainTable(dict):
    """Stands for `kv.Table` in the plain class."""


class PlainList(list):
    """Stands for `kv.List` in the plain class."""


TABLES: Final = (PlainTable, kv.Table, PlainList, kv.List)
"""A list counts as a table whose keys are the positions."""


def fingerprint(value: object, actor: object = None) -> Any:
    walk = _Walk(actor)
    described = walk.visit(value)
    return (described, aliases) if (aliases := walk.aliases_of_entries()) else described


def state_of(actor: object, ignored: Collection[str]) -> Any:
    """What has to survive a crash: the result of `__getstate__`, or else the attributes that are not ignored."""
    if type(actor).__getstate__ is not object.__getstate__:
        return fingerprint(actor.__getstate__(), actor)
    return fingerprint({name: each for name, each in _attributes(actor).items() if name not in ignored}, actor)


def _entries(table: Any) -> dict[Any, Any]:
    """Bypasses `kv.Table.__getitem__`, which would make the next dirty check compare the entry, and so hide a bug."""
    if isinstance(table, PlainTable | PlainList):
        return table if isinstance(table, PlainTable) else dict(enumerate(table))
    if isinstance(table, kv.List):
        return dict(enumerate(map(_entries(table._table).get, table._order.numbers())))
    return {key: each.read(key) if type(each) is UnreadEntry else each for key, each in table._entries.items()}


def _attributes(value: object) -> dict[str, Any]:
    members = [item for base in type(value).__mro__ for item in vars(base).items()]
    slots = [name for name, each in members if isinstance(each, MemberDescriptorType) and hasattr(value, name)]
    found = {name: getattr(value, name) for name in slots} | getattr(value, "__dict__", {})
    return {name: each for name, each in found.items() if not name.startswith("_kv_")}


def handed_over(semaphore: asyncio.Semaphore) -> int:
    """The permits that waiters have received and not yet taken."""
    return sum(waiter.done() and not waiter.cancelled() for waiter in semaphore._waiters or ())


class _Walk:
    def __init__(self, actor: object) -> None:
        self._actor = actor
        self._seen: dict[int, tuple[int, object]] = {}

    def aliases_of_entries(self) -> list[tuple[int, str, int]]:
        """For each entry that the walk has also met outside its table: the table's number, the key, and its number."""
        return sorted(
            (number, repr(key), self._seen[id(entry)][0])
            for number, table in self._seen.values()
            if isinstance(table, TABLES)
            for key, entry in _entries(table).items()
            if id(entry) in self._seen
        )

    def visit(self, value: Any) -> Any:
        if type(value) is int or value is None:
            return value
        if isinstance(value, str | bytes) and len(value) > 100:
            return type(value).__name__, len(value), zlib.crc32(value.encode() if isinstance(value, str) else value)
        if type(value) in (str, bytes, bool, float) or isinstance(value, Decimal | datetime | enum.Enum | np.generic):
            return repr(value)
        if value is self._actor:
            return "the actor"
        if isinstance(value, type | FunctionType):
            return value.__name__
        if not isinstance(value, tuple | frozenset | MethodType) or hasattr(value, "counter"):
            if id(value) in self._seen:
                return "alias of", self._seen[id(value)][0]
            self._seen[id(value)] = len(self._seen), value
        name = "Table" if isinstance(value, TABLES) else type(value).__name__
        return name, *self._parts(value)

    def _parts(self, value: Any) -> list[Any]:
        match value:
            case object(counter=list() as counter):  # a class of values.py, whatever its base class
                return [self.visit(counter)]
            case _ if isinstance(value, TABLES):  # these promise neither a dict's order nor aliases between entries
                entries = sorted((repr(key), fingerprint(each)) for key, each in _entries(value).items())
                return entries if len(entries) < 100 else [len(entries), zlib.crc32(repr(entries).encode())]
            case set() | frozenset():
                return sorted(map(fingerprint, value), key=repr)
            case dict():
                factory = [self.visit(value.default_factory)] if hasattr(value, "default_factory") else []
                return factory + [(self.visit(key), self.visit(each)) for key, each in value.items()]
            case deque():
                return [value.maxlen, *map(self.visit, value)]
            case list() | tuple():
                return list(map(self.visit, value))
            case np.ndarray():
                return [str(value.dtype), value.shape, value.flags.c_contiguous, zlib.crc32(value.tobytes())]
            case pd.DataFrame():
                return [list(value.columns), list(value.index), value.to_numpy().tolist()]
            case pd.Series() | pd.Index() | memoryview():
                return [value.tolist()]
            case array.array() | bytearray():
                return [repr(value)]
            case random.Random():
                return [hash(value.getstate()[1])]
            case BaseException():
                return [self.visit(value.args)]
            case MethodType():
                return [value.__name__, self.visit(value.__self__)]
            case functools.partial():
                return [self.visit(value.func), self.visit(value.args)]
            case asyncio.Event():
                return [value.is_set()]
            case asyncio.Condition():
                return [self.visit(value._lock)]
            case asyncio.Semaphore():
                return [value._value + handed_over(value)]
            case asyncio.Queue():
                return [value.maxsize, value._unfinished_tasks, self.visit(value._queue)]
            case queue.Queue():
                return [value.maxsize, value.unfinished_tasks, self.visit(value.queue)]
        if isinstance(value, LOCKS):
            return []
        attributes = _attributes(value)
        assert attributes or hasattr(value, "__slots__"), f"no fingerprint for a {type(value).__name__}"
        return [(name, self.visit(each)) for name, each in attributes.items()]
