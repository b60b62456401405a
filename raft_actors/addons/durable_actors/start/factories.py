"""Gives a saved `defaultdict` the factory from `__init__`, if another version of Python has saved its own.

For example, `__init__` sets `self.counts = defaultdict(lambda: 0)`. The saved lambda cannot run after an upgrade of
Python (kv/pickling/bytecode.py), but the new `__init__` has just put a working one in the same place. A factory
that a method has assigned may do something else, so it stays, and raises, unless it resembles that of `__init__`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from functools import cache
from types import FunctionType
from typing import Any

from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.parts import reachable
from raft_actors.addons.durable_actors.store import attributes_of, has_loaded_foreign_code, is_foreign, vocabulary


def renew_factories(saved: dict[str, Any], created: dict[str, Any], actor: object) -> None:
    """Changes the `saved` attributes in place. `created`: those of `__init__`. Raises whatever a factory raises."""
    pending = list(_pairs(saved, created, actor)) if has_loaded_foreign_code() else []
    seen = {id(actor)}
    made = cache(lambda: [each.default_factory for each in reachable([created], actor) if type(each) is defaultdict])
    while pending:
        old, new = pending.pop()
        if id(old) in seen or old is new or type(old) is not type(new):
            continue
        seen.add(id(old))
        if _needs_factory(old) and _may_replace(old.default_factory, new.default_factory, made()):
            old.default_factory = _with_variables_of(old.default_factory, new.default_factory)
        pending += _pairs(old, new, actor)


def _needs_factory(value: object) -> bool:
    return issubclass(type(value), defaultdict) and is_foreign(value.default_factory)  # type: ignore[attr-defined]


def _may_replace(old: Any, new: Any, made: list[Any]) -> bool:
    """Whether `new`, which is in the place of the saved factory, stands for it. `made`: all factories of `__init__`."""
    words, origin = vocabulary(old.__code__), old.__code__.co_qualname
    alike = [each for each in (new, *made) if type(each) is FunctionType and vocabulary(each.__code__) == words]
    if words and alike:  # `lambda: []` and `lambda: {}` have no words, by which they could be told apart
        return alike[0] is new  # as if a `reset` method repeats a line of `__init__`; or else two dicts were swapped
    return new is not None and ("__init__" in origin.split(".") or origin == getattr(new, "__qualname__", None))


def _pairs(old: Any, new: Any, actor: object) -> Iterator[tuple[Any, Any]]:
    """Yields each member of `old` with the member in the same place of `new`. A `defaultdict` of `__init__` is usually
    empty, so its factory makes an example of its values."""
    if isinstance(old, list | tuple | deque):
        yield from zip(old, new, strict=False)
    elif isinstance(old, dict):
        yield from ((value, new[key]) for key, value in old.items() if key in new)
        others = [value for key, value in old.items() if key not in new] if isinstance(new, defaultdict) else []
        if others and new.default_factory and any(map(_needs_factory, reachable(others, actor))):
            example = new.default_factory()
            yield from ((value, example) for value in others)
    if kind_of(old) in (TypeKind.MUTABLE, TypeKind.FROZEN_STRUCT):
        yield from _pairs(attributes_of(old), attributes_of(new), actor)


def _with_variables_of(old: Any, new: Any) -> Any:
    """Returns the new factory with the saved one's closure variables and defaults. Those may be parts of the state, as
    `ids` is in `ids = defaultdict(lambda: len(ids))`, and the new factory's would be parts that the load has replaced.
    """
    if type(new) is not FunctionType or not (new.__closure__ or new.__defaults__ or new.__kwdefaults__):
        return new
    cells = dict(zip(old.__code__.co_freevars, old.__closure__ or (), strict=True))
    closure = tuple(map(cells.get, new.__code__.co_freevars, new.__closure__ or (), strict=True))
    defaults = old.__defaults__ if len(old.__defaults__ or ()) == len(new.__defaults__ or ()) else new.__defaults__
    keywords = (new.__kwdefaults__ or {}) | (old.__kwdefaults__ or {})
    return FunctionType(new.__code__, new.__globals__, None, defaults, closure, keywords)
