"""Each class of classes.py with what a test needs: its plain and its durable form, and the calls that it takes."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from raft_actors import kv
from tests.support.addons.differential import classes, values
from tests.support.addons.differential.fingerprint import PlainList, PlainTable, state_of

VALUES: Final[Mapping[str, list[Any]]] = {
    "key": ["a", "b", "c"],
    "n": [1, 2, 3, 0],
    "num_items": [1, 2],
    "delay": [1, 2],
    "timeout": [None, 1],
    "item": [1, "text", [1, {2: (3,)}]],
    "items": [[1], [[2], 3]],
    "cell": [2, 1, (0, 1), "1", None],
    "number": [1, 1.0, True, 0.0, -0.0],
    "name": ["1", 1, -1, (1,), ("a", 1), "", "a/b"],
}
"""The values of a parameter, by its name."""
SPECIAL_METHODS: Final = ("__iadd__", "__enter__", "__contains__", "__len__", "__ray_shutdown__")
"""Those that the classes define and that a handle can call."""


@dataclass(frozen=True)
class Subject:
    cls: type
    arguments: tuple[Any, ...] = ()
    transient: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    """Saved attributes that the fingerprint leaves out, because a method reports on them."""
    exclusive: tuple[str, ...] = ()
    """The async methods with `kv.exclusive`."""
    once: tuple[str, ...] = ()
    """The methods with `kv.once`. The id is their only argument."""
    is_large: bool = field(default=False, kw_only=True)

    def __repr__(self) -> str:
        return self.cls.__name__

    @cached_property
    def methods(self) -> dict[str, list[list[Any]]]:
        """The values of each parameter of each method that a caller can call."""
        functions = inspect.getmembers(self.cls, inspect.isfunction)
        return {
            name: [VALUES[parameter] for parameter in _parameters(function)]
            for name, function in functions
            if not name.startswith("_") or name in SPECIAL_METHODS
        }

    @cached_property
    def is_async(self) -> bool:
        return bool(inspect.getmembers(self.cls, inspect.iscoroutinefunction))

    def constructor_arguments(self, *, is_durable: bool) -> tuple[Any, ...]:
        containers = {"table": kv.Table if is_durable else PlainTable, "sequence": kv.List if is_durable else PlainList}
        return (*(containers[x] for x in inspect.signature(self.cls).parameters if x in containers), *self.arguments)

    @cached_property
    def plain(self) -> type:
        return self._copy()

    def durable(self, store: str = "default", **settings: Any) -> type:
        return kv.durable(store=store, transient=self.transient, **settings)(self._copy())

    def _copy(self) -> type:
        """The class with one more method, `describe`. It is a subclass only where a copy would not work."""
        ignored, members = self.transient + self.ignored, dict(vars(self.cls))
        if "__slots__" in members:
            bases, members = (self.cls,), {"__slots__": ()}
        elif any(
            "__class__" in each.__code__.co_freevars for each in members.values() if inspect.isfunction(each)
        ) or cached_property in map(type, members.values()):
            bases, members = (self.cls,), {}
        else:
            bases = self.cls.__bases__
            members = {name: each for name, each in members.items() if name not in ("__dict__", "__weakref__")}

        def describe(actor: object) -> str:
            return repr(state_of(actor, ignored))

        return type(self.cls.__name__, bases, members | {"describe": describe})


def _parameters(function: Any) -> list[str]:
    """`ray.remote` adds a parameter of its own to the signatures of a class's functions."""
    return [name for name in inspect.signature(function).parameters if name not in ("self", "_ray_trace_ctx")]


SUBJECTS: Final = {
    repr(subject): subject
    for subject in (
        Subject(classes.Tally, (7,)),
        Subject(classes.Operators),
        Subject(classes.AsyncOperators),
        Subject(classes.Aliases),
        Subject(classes.Tree),
        Subject(classes.Dispatcher),
        Subject(classes.LruCache),
        Subject(classes.Grid),
        Subject(classes.ReplayBuffer),
        Subject(classes.Crawler),
        Subject(classes.Scheduler),
        Subject(classes.Trainer),
        Subject(classes.FlatParameters),
        Subject(classes.Overlaps),
        Subject(classes.Prices),
        Subject(classes.Buffers),
        Subject(classes.Experience),
        Subject(classes.WordCounts),
        Subject(classes.Index),
        Subject(classes.Packed),
        Subject(classes.Slotted),
        Subject(classes.Savings),
        Subject(classes.Dynamic),
        Subject(classes.Settings),
        Subject(classes.Breaker),
        Subject(classes.Exporter),
        Subject(classes.Consumer),
        Subject(classes.Mailbox),
        Subject(classes.Predictor, transient=("model",)),
        Subject(classes.Payments, once=("pay",)),
        Subject(classes.Registry),
        Subject(classes.TwoTables),
        Subject(classes.Conversation),
        Subject(classes.Backlog),
        Subject(values.Board, (values.HASHABLE,), transient=("cache",)),
        Subject(classes.Window),
        Subject(classes.Blobs, is_large=True),
        Subject(classes.Bulk, is_large=True),
        Subject(classes.RayQueue, (2,)),
        Subject(classes.Racy),
        Subject(classes.Fetcher),
        Subject(classes.Ledger),
        Subject(classes.HelpedLedger, transient=("gate",)),
        Subject(classes.Rendezvous),
        Subject(classes.Signals),
        Subject(classes.Throttle, ignored=("slots",)),
        Subject(classes.Tokens),
        Subject(classes.LockService),
        Subject(classes.WorkList),
        Subject(classes.FanOut),
        Subject(classes.Pipeline, transient=("worker",)),
        Subject(classes.Jobs),
        Subject(classes.Bank, exclusive=("transfer",)),
    )
}
