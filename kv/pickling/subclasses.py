"""Pickles the subclasses of standard types with their attributes, and without running their methods at the load.

Python loads a subclass of `Counter` by calling the subclass with the counts. So the attributes are gone, and an
`__init__(self, name)` takes the counts for the name. A subclass of `dict` gets its items through its own `__setitem__`,
which converts or counts them a second time. type_rules.py lists the base classes.

`container_rule` and `value_rule` are asked once for each subclass. Each returns a function that does the work of
`__reduce__`, or None if the subclass has pickle methods of its own. The load then creates the object with `new_object`,
and fills it with `fill_container` or `fill_object` (stored_names.py).
"""

from __future__ import annotations

import copyreg
import pickle
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from types import BuiltinFunctionType
from typing import Any, Final

from raft_actors.kv.pickling.stored_names import fill_container, fill_object, new_object

_STATE_METHODS: Final = frozenset({"__getstate__", "__setstate__"})
PICKLE_METHODS: Final = _STATE_METHODS | {"__reduce__", "__reduce_ex__", "__getnewargs__", "__getnewargs_ex__"}


def attributes_of(obj: Any) -> dict[str, Any]:
    """Returns the object's `__dict__` and slots, whatever its `__getstate__` says."""
    return _merged(object.__getstate__(obj))


def _merged(state: Any) -> dict[str, Any]:
    """The state of an object with slots is a pair: its `__dict__`, and its slots."""
    return {**(state[0] or {}), **state[1]} if type(state) is tuple else dict(state or {})


def overridden(cls: type, base: type) -> set[str]:
    """Returns the names that `cls` and its ancestors define, apart from `base`, the ancestors of `base`, and `Counter`.

    An extension type counts as defining `__reduce__`, because the methods of `base` cannot build one."""
    added = [vars(each) for each in cls.__mro__ if each not in base.__mro__ and each is not Counter]
    is_extension = any(type(each.get("__new__")) is BuiltinFunctionType for each in added)
    return set().union(*added, ["__reduce__"] if is_extension else [])


def container_rule(cls: type, base: type) -> Callable[[Any], Any] | None:
    """The rule for a subclass of a mutable container."""
    own = overridden(cls, base)
    ignores_state = issubclass(cls, Counter | defaultdict)  # their pickles do not even call `__getstate__`
    effective_methods = PICKLE_METHODS - _STATE_METHODS if ignores_state else PICKLE_METHODS
    if cls is base or own & effective_methods:
        return None
    runs_own_code = bool(
        own & {"__new__", "__init__", "__iter__", "__setitem__", "append", "extend", "items", "update"}
    )
    return partial(_reduce_container, base, runs_own_code)


def _reduce_container(base: Any, runs_own_code: bool, container: Any) -> Any:
    """`runs_own_code`: whether Python's own pickle could call a method of the subclass."""
    cls: Any = type(container)
    state = cls.__getstate__(container)
    if state is None and not runs_own_code:
        return NotImplemented
    if cls.__dictoffset__ and vars(container) is container:  # `self.__dict__ = self` makes the keys attributes
        state = {"__dict__": container}
    elif not hasattr(cls, "__setstate__"):
        state = _merged(state)
        if base is defaultdict:  # part of the state, because the factory may be a method of the container
            state["default_factory"] = container.default_factory
    arguments: tuple[Any, ...] = ()
    if base is deque:
        arguments = (), container.maxlen
    elif base is defaultdict and hasattr(cls, "__setstate__"):
        arguments = (container.default_factory,)
    items = list(chain.from_iterable(base.items(container)) if issubclass(base, dict) else base.__iter__(container))
    return new_object, (cls, base, *arguments), (base, items, state), None, None, fill_container


def value_rule(cls: type, base: type) -> Callable[[Any], Any] | None:
    """The rule for a subclass of a type whose own pickle describes the value, as that of a date does."""
    own = overridden(cls, base)
    if cls is base or own & PICKLE_METHODS:
        return None
    return partial(_reduce_value, base, bool(own & {"__new__", "__init__"}))


def _reduce_value(base: Any, has_constructor: bool, obj: Any) -> Any:
    """Keeps the base's own reduction, but avoids the subclass's constructor, and adds the subclass's attributes."""
    slots = {name for each in base.__mro__ for name in vars(each).get("__slots__", ())}
    attributes = {name: value for name, value in attributes_of(obj).items() if name not in slots}
    if not attributes and not has_constructor:
        return NotImplemented
    cls = type(obj)
    make, arguments, *rest = obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    state = rest[0] if rest else None
    if make is cls:
        make, arguments = new_object, (cls, base, *arguments)
    elif make is copyreg.__newobj__:  # type: ignore[attr-defined]
        make, arguments = new_object, (cls, object if base.__new__ is object.__new__ else base, *arguments[1:])
    return make, arguments, (state if hasattr(base, "__setstate__") else None, attributes), None, None, fill_object
