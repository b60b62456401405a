"""The check that nothing still uses an object which a load has replaced (hazards.md#durable-constructor).

`__init__` creates a model, and gives its parameters to an optimizer that is transient. Then the load replaces the
model. The optimizer would continue to train the old one, without any error. The same happens to a queue that `__init__`
has handed to a task, a thread or a callback.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any, Final

from raft_actors import cpython
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.state.attributes import all_attributes
from raft_actors.kv.durable_actors.state.kinds import SCALARS, is_constant
from raft_actors.kv.durable_actors.state.parts import reachable
from raft_actors.kv.durable_actors.state.pickling import StateCodec
from raft_actors.kv.durable_actors.table import Table, UnreadEntry

_CALLBACKS: Final = frozenset({MethodType, BuiltinMethodType, MethodWrapperType, CellType, FunctionType, partial})


def require_released(
    actor: object,
    codec: StateCodec,
    created: dict[str, Any],
    saved: Mapping[str, Any],
    holders: Mapping[str, list[Any]],
    arguments: Iterable[Any],
) -> None:
    """Raises `DurableActorError` if something still holds a mutable part of `created` that is not part of `saved`.

    `created`: the state that `__init__` had created. `saved`: the state after the load. `holders`: what the tasks and
    threads refer to, by their description. `arguments`: those of `__init__`."""
    parts = _parts(codec, created.values())
    unsaved = {f"the attribute {name}": [value] for name, value in all_attributes(actor).items() if name not in saved}
    roots = {**unsaved, **holders, "a callback": _callbacks(created, parts, [*arguments, *_enclosed(type(actor))])}
    suspects = [
        (holder, part)
        for holder, objects in roots.items()
        for part in reachable(objects, actor)
        if id(part) in parts and type(part) not in (tuple, FunctionType, MethodType) and not is_constant(part)
    ]
    current = _parts(codec, saved.values()) if suspects else {}
    for holder, part in suspects:
        if id(part) not in current and not codec.is_saved_by_name(part):
            name = next((name for name, value in created.items() if id(part) in _parts(codec, [value])), "the state")
            raise DurableActorError(
                f"{type(actor).__name__}.__init__ lets {holder} share a {type(part).__name__} with the saved attribute "
                f"{name}, but each start replaces {name} by its saved value, and {holder} would keep the old object: "
                "connect the two in __setstate__, let a task reach the attribute through self, or make both "
                "attributes saved or both transient"
            )


def _parts(codec: StateCodec, values: Iterable[Any]) -> dict[int, Any]:
    """Returns the objects that a snapshot of these values would save, by id."""
    pending = list(values)

    def add_entries(table: Table[Any, Any]) -> int:
        pending.append([value for value in table._entries.values() if type(value) is not UnreadEntry])
        return 0

    return {key: part for key, (_, part) in cpython.memo_of(codec.dump(pending, add_entries).pickler).items()}


def _enclosed(cls: type) -> list[Any]:
    """Returns what the constructors take from an enclosing function. Like an argument, it has a holder already."""
    constructors = [inspect.unwrap(vars(base)["__init__"]) for base in cls.__mro__ if "__init__" in vars(base)]
    return cpython.referents(*(cell for each in constructors for cell in getattr(each, "__closure__", None) or ()))


def _callbacks(created: dict[str, Any], parts: Mapping[int, Any], arguments: list[Any]) -> list[Any]:
    """Returns the parts that a callback anywhere in the process holds. That search takes some milliseconds, so it runs
    only for parts with references that the state itself does not explain."""
    attributes = set(map(id, created.values()))
    shared = _unexplained(created, parts) - set(map(id, arguments))
    if shared - attributes:
        shared -= set(map(id, reachable(arguments, leaves=_CALLBACKS))) - attributes
    if not shared or not _find_callbacks(shared, parts):
        return []
    gc.collect()  # a function that `__init__` has only used may be waiting in a cycle
    # Deep in an attribute, a library's object may keep callbacks to its own parts, or use a global random generator.
    internal = set(map(id, reachable(created.values())))
    modules = [module for module in sys.modules.copy().values() if type(module) is ModuleType]
    variables = {id(value) for module in modules for value in vars(module).copy().values()}
    return [
        parts[part]
        for callback, part in _find_callbacks(shared, parts)
        if part in attributes or (callback not in internal and part not in variables)
    ]


def _unexplained(created: dict[str, Any], parts: Mapping[int, Any]) -> set[int]:
    """Returns the ids of the mutable parts to which something outside the state refers."""
    unpickled = [  # such as the `__dict__` of an object whose pickle has a copy of it
        each for each in cpython.referents(*parts.values()) if type(each) is dict and id(each) not in parts
    ]
    holders = {id(each): each for each in unpickled}
    explained = Counter(map(id, cpython.referents(created, *parts.values(), *holders.values())))
    explained.update(map(id, created.values()))  # `created` is a selection from `CreatedState.attributes`
    return {
        key
        for key in parts
        if type(parts[key]) not in SCALARS
        and cpython.outside_references(parts, key) > explained[key]
        and not is_constant(parts[key])
    }


def _find_callbacks(shared: Container[int], parts: Container[int]) -> list[tuple[int, int]]:
    """Returns the ids of each unsaved callback and of the shared part that it holds."""
    callbacks = [each for each in cpython.all_objects() if type(each) in _CALLBACKS and id(each) not in parts]
    return [(id(each), id(held)) for each in callbacks for held in _held_by(each) if id(held) in shared]


def _held_by(callback: Any) -> Iterable[Any]:
    if type(callback) is partial:
        return *callback.args, *callback.keywords.values()
    if type(callback) is not FunctionType:
        return cpython.referents(callback)
    if "__init__.<locals>" not in callback.__qualname__:  # its defaults are older than the state
        return ()
    return *(callback.__defaults__ or ()), *(callback.__kwdefaults__ or {}).values()
