"""The check that nothing still uses an object which a load has replaced (hazards.md#durable-constructor).

`__init__` creates a model, and gives its parameters to an optimizer that is transient. Then the load replaces the
model. The optimizer would continue to train the old one, without any error. The same happens to a queue that `__init__`
has handed to a task, a thread or a callback.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import logging
import sys
import threading
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from contextvars import Context
from itertools import islice
from types import BuiltinMethodType, CellType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from raft_actors.kv.durable_actors.arguments import IMMUTABLE, is_constant
from raft_actors.kv.durable_actors.attributes import all_attributes
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.pickling import StateCodec
from raft_actors.kv.durable_actors.table import Table
from raft_actors.kv.durable_actors.views import is_array

OBJECTS_MAX: Final = 100_000
"""The most objects that the walk from one holder visits."""
_LEAD_EVERYWHERE: Final = (type, ModuleType, FrameType, Context, logging.Logger, asyncio.AbstractEventLoop)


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
        if id(part) in parts and type(part) not in (tuple, FunctionType) and not is_constant(part)
    ]
    current = _parts(codec, saved.values()) if suspects else {}
    for holder, part in suspects:
        if id(part) not in current:
            name = next((name for name, value in created.items() if id(part) in _parts(codec, [value])), "the state")
            raise DurableActorError(
                f"{type(actor).__name__}.__init__ lets {holder} share a {type(part).__name__} with the saved attribute "
                f"{name}, but each start replaces {name} by its saved value, and {holder} would keep the old object: "
                "connect the two in __setstate__, let a task reach the attribute through self, or make both "
                "attributes saved or both transient"
            )


def _parts(codec: StateCodec, values: Iterable[Any]) -> dict[int, Any]:
    """Returns the objects that a snapshot of these values would save, by id."""
    parts: dict[int, Any] = {}
    codec.dump(values, lambda _: 0, memo=parts)
    return parts


def reachable(roots: Iterable[Any], actor: object = None, limit: int = OBJECTS_MAX) -> Iterator[Any]:
    """Yields the objects that the roots refer to, nearest first. It does not walk through the actor, whose attributes
    are the current ones, nor into the program's globals."""
    pending, seen = deque(roots), {id(actor)}
    while pending and len(seen) < limit:
        if type(each := pending.popleft()) in IMMUTABLE or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        if _is_boundary(each):
            continue
        if type(each) is FunctionType:
            pending += (each.__closure__, each.__defaults__, each.__kwdefaults__)
        elif is_array(type(each)):
            pending.append(each.base)
        else:
            pending += islice(gc.get_referents(each), limit)


def _is_boundary(obj: object) -> bool:
    kind = type(obj)
    return issubclass(kind, _LEAD_EVERYWHERE) or (kind is not Table and str(kind.__module__).startswith(__package__))


def used_by(thread: threading.Thread) -> list[Any]:
    """Returns the variables of all functions that the thread is in."""
    variables, frame = [thread], sys._current_frames().get(thread.ident or 0)
    while frame is not None:
        variables += frame.f_locals.values()
        frame = frame.f_back
    return variables


def _enclosed(cls: type) -> list[Any]:
    """Returns what the constructors take from an enclosing function. Like an argument, it has a holder already."""
    constructors = [inspect.unwrap(vars(base)["__init__"]) for base in cls.__mro__ if "__init__" in vars(base)]
    return gc.get_referents(*(cell for each in constructors for cell in getattr(each, "__closure__", None) or ()))


def _callbacks(created: dict[str, Any], parts: Mapping[int, Any], arguments: Iterable[Any]) -> list[Any]:
    """Returns the bound methods and closures, anywhere in the process, that hold one of the created values. That search
    takes some milliseconds, so it runs only for a value with references that the state itself does not explain."""
    explained = Counter(map(id, gc.get_referents(created, parts, *parts.values())))
    given = set(map(id, arguments))
    shared = [
        name
        for name in created
        if id(created[name]) in parts
        and id(created[name]) not in given
        and sys.getrefcount(created[name]) - 1 > explained[id(created[name])]
        and not is_constant(created[name])
    ]
    referrers = gc.get_referrers(*(created[name] for name in shared)) if shared else []
    return [
        each for each in referrers if type(each) in (MethodType, BuiltinMethodType, CellType) and id(each) not in parts
    ]
