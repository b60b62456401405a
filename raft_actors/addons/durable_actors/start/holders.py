"""Checks that nothing still uses an object which the load of a durable actor's state has replaced.

For example, `__init__` creates a model, and gives its parameters to an optimizer that is not saved (`transient=`). Then
the load replaces the model. The optimizer would continue to train the old one, without any error. The same happens to a
list that `__init__` has handed to a task, a thread or a callback. Each of those is a *holder*. The first start replaces
nothing, and runs the check all the same, so that the user learns of a holder before the first crash.

A *part* of an attribute is its value, or any object that is saved with that value. `HolderSearch.find` lists the parts
of the replaced attributes, and walks from each possible holder to see whether it reaches a mutable part. The unsaved
attributes, the tasks and the threads can simply be listed. A callback could be anywhere, so `_parts_held_by_callbacks`
first compares reference counts, and searches the whole process only if a part has a reference from outside the state.

installing.py runs the check, at the first start and after a load. The walk is `reachable(roots, actor)`, which yields
all that the roots refer to. It never enters the actor, because a holder that goes through `self` sees the loaded state.
It does not enter the ids in `skipped` or the classes in `leaves` either.

The check misses sharing that pickle does not see, and a transient `numpy()` of a saved tensor. At a restart, a thread
that holds a replaced object causes only a warning, because whether it still does so depends on timing.
"""

from __future__ import annotations

import inspect
import sys
import threading
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from functools import partial
from types import BuiltinMethodType, CellType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.objects.kinds import FROZEN, RESOURCES, TypeKind, imported, kind_of
from raft_actors.addons.durable_actors.state.objects.parts import NO_STATE, reachable, saved_parts
from raft_actors.addons.durable_actors.store import attributes_of
from raft_actors.kv.errors import DurableActorError

_CALLBACKS: Final = frozenset({MethodType, BuiltinMethodType, MethodWrapperType, CellType, FunctionType, partial})
_HARMLESS: Final = (*NO_STATE, *FROZEN, *RESOURCES, TypeKind.FUTURE)
"""The kinds of objects for which it does no harm if a holder keeps the object of `__init__` after a load, such as
immutable values (`can_be_replaced`)."""
# The first words of a holder's description, by which `require_none` recognises the kind of holder.
_THREAD: Final = "the thread"
_RESOURCE: Final = "the resource in"
_CALLBACK: Final = "a callback"
SLOW_SEARCH_S: Final = 0.1
"""The CPU time from which a host warns of a search for callbacks."""
COLLECTION_TIMEOUT_S: Final = 10.0
_SEARCH_MUTEX: Final = threading.RLock()
"""Lets one search run at a time. A search holds all callbacks of the process, also those that another thread has only
used for a moment. That thread's own search would take them for holders."""


class HolderSearch:
    """Looks for the holders of one object's parts."""

    def __init__(self, live: LiveObject, threads: list[threading.Thread], arguments: Iterable[Any]) -> None:
        """`threads`: those that `__init__` has started. `arguments`: those of `__init__`."""
        self._live = live
        self._threads = threads
        self._arguments = [*arguments, *_values_in_init_closures(type(live.actor))]

    def require_none(
        self,
        replaced: dict[str, Any],
        saved: Container[str],
        in_place_ids: set[int],
        state: Iterable[Any] = (),
        *,
        is_restart: bool,
    ) -> None:
        """Raises `DurableActorError` if a holder has a mutable part of the `replaced` attributes.

        Args:
            replaced: The values from `__init__` that a load replaces, by attribute, as in {"model": the old model}.
            saved: The names of the saved attributes. Only the other attributes can be holders.
            in_place_ids: The ids of the objects that the load fills instead of replacing them, such as a queue.
            state: The attributes' present values. A part that is also in these is still in use, and may be held.
            is_restart: False at the start that creates the state.
        """
        actor = self._live.actor
        found = list(self.find(replaced, saved, in_place_ids))
        current = parts_of(state, actor) if found else {}
        reported = set[str]()
        for holder, part in found:
            # A part that is saved by name, such as a logger, loads as that very object, so the holder stays connected.
            if holder in reported or id(part) in current or self._live.codec.is_saved_by_name(part):
                continue
            reported.add(holder)
            name = _attribute_with(part, replaced, actor)
            problem = (
                f"{type(actor).__name__}.__init__ lets {holder} share a {type(part).__name__} with the saved attribute "
                f"{name}, but a restart replaces {name} by its saved value, and {holder} would keep the old object: "
                "connect the two in __setstate__, let a task or thread reach the attribute through self, or make both "
                "attributes saved"
            )
            # If `__init__` has started threads, what they hold depends on their timing, so the first start may have
            # missed this holder. A committed state must still load, so a restart then only warns.
            only_warns = is_restart and self._threads and holder.startswith((_THREAD, _RESOURCE, _CALLBACK))
            if not only_warns:
                raise DurableActorError(problem)
            warn_once("%s", problem)

    def find(
        self, replaced: dict[str, Any], saved: Container[str], in_place_ids: set[int]
    ) -> Iterator[tuple[str, Any]]:
        """Yields the description of each holder of a mutable part of the `replaced` attributes, with that part. `saved`
        and `in_place_ids` are as in `require_none`."""
        actor = self._live.actor
        parts = parts_of(replaced.values(), actor)
        if not any(map(can_be_replaced, parts.values())):
            return
        # This compares reference counts, so it comes before anything that adds references to the parts.
        in_callbacks = self._parts_held_by_callbacks(replaced, parts, in_place_ids)
        for holder, objects in [*self._known_holders(saved), (_CALLBACK, in_callbacks)]:
            for part in reachable(objects, actor, skipped=in_place_ids):
                if id(part) in parts and can_be_replaced(part):
                    yield holder, part

    def _parts_held_by_callbacks(
        self, created: dict[str, Any], parts: Mapping[int, Any], in_place_ids: set[int]
    ) -> list[Any]:
        """Returns the `parts` that a callback anywhere in the process holds. `created`: the attributes with the parts.

        Only a *shared* part, to which something outside the state refers, can have such a holder. Usually there is
        none. But after `self.limits = DEFAULTS` every entity has one, and a search visits all entities of the host. The
        result cannot be kept for the class, because `__init__` may register a callback for only some ids."""
        actor = self._live.actor
        shared_ids = _shared_ids(actor, created, parts, self._arguments) - in_place_ids
        if not shared_ids:
            return []
        began_s = time.thread_time()
        with _SEARCH_MUTEX:
            held_parts = _search_process(actor, created, parts, self._arguments, shared_ids)
        if self._live.has_neighbours and time.thread_time() - began_s >= SLOW_SEARCH_S:
            _warn_of_slow_search(actor, created, shared_ids)
        return held_parts

    def _known_holders(self, saved: Container[str]) -> list[tuple[str, list[object]]]:
        """Returns the unsaved attributes, the tasks and the threads: for each, a description and the objects to walk
        from."""
        holders: list[tuple[str, list[object]]] = []
        for name, value in attributes_of(self._live.actor).items():
            if name in saved:
                continue
            if name in self._live.resource_attributes.names:  # the attribute holds only resources, such as an executor
                holders.append((f"{_RESOURCE} {name}", [value]))
            else:
                holders.append((f"the attribute {name}", [value]))
        for coroutine in self._live.scheduler.coroutines():
            holders.append((f"the task {getattr(coroutine, '__qualname__', '')}", [coroutine]))
        for thread in self._threads:
            holders.append((f"{_THREAD} {thread.name!r}", [thread, *cpython.variables_of_thread(thread)]))
        return holders


def _attribute_with(part: object, attributes: dict[str, Any], actor: object) -> str:
    """Returns the name of the first attribute that has this part, for a message."""
    for name, value in attributes.items():
        if id(part) in parts_of([value], actor):
            return name
    return "the state"


def can_be_replaced(part: object) -> bool:
    """Whether it would matter if a holder kept this object while the state got a copy of it. The objects inside this
    one are not considered."""
    return kind_of(part) not in _HARMLESS and type(part) is not CellType


def parts_of(values: Iterable[Any], actor: object) -> dict[int, Any]:
    """Returns the objects that are saved with these values, by id. That includes the arrays inside data frames, of
    which a holder may have a view."""
    parts = saved_parts(list(values), skipped=[actor])
    frames = _frames_among(parts)
    if not frames:
        return parts
    inner_parts = saved_parts([frame.__getstate__() for frame in frames], skipped=[actor])
    # What all frames share, and no code changes: the class's list of attribute names, dtypes, and compiled functions.
    name_list_ids = {id(type(frame)._metadata) for frame in frames}
    constants = (slice, *imported("pandas.api.extensions.ExtensionDtype"))
    return parts | {
        part_id: part
        for part_id, part in inner_parts.items()
        if not (part_id in name_list_ids or isinstance(part, constants) or inspect.ismethoddescriptor(part))
    }


def _frames_among(parts: Mapping[int, Any]) -> list[Any]:
    return [part for part in parts.values() if kind_of(part) is TypeKind.DATA_FRAME]


def _values_in_init_closures(cls: type) -> list[Any]:
    """Returns the values in the closures of the class's `__init__` methods. Like the arguments, those values existed
    before `__init__`, so references to them from outside the state are expected."""
    cells: list[CellType] = []
    for base in cls.__mro__:
        if "__init__" in vars(base):
            constructor = inspect.unwrap(vars(base)["__init__"])
            cells.extend(getattr(constructor, "__closure__", None) or ())
    return cpython.referents(*cells)


def _shared_ids(actor: object, created: dict[str, Any], parts: Mapping[int, Any], arguments: list[Any]) -> set[int]:
    """Returns the ids of the parts that have references from outside the state, unless the `arguments` of `__init__`
    explain those references."""
    attribute_ids = set(map(id, created.values()))
    referenced_ids = _ids_referenced_from_outside(actor, created, parts) - set(map(id, arguments))
    # An object inside an argument has references from outside anyway, so it counts only if it is itself an attribute.
    if referenced_ids - attribute_ids:
        ids_in_arguments = set(map(id, reachable(arguments, leaves=_CALLBACKS)))
        referenced_ids -= ids_in_arguments - attribute_ids
    return referenced_ids


def _warn_of_slow_search(actor: object, created: dict[str, Any], shared_ids: set[int]) -> None:
    for name, value in created.items():
        if not shared_ids.isdisjoint(parts_of([value], actor)):
            warn_once(
                "%s makes each load of an entity slow, because the value from __init__ shares objects with a global or "
                "a library, so the load searches the host's whole memory for callbacks: let __init__ take a "
                "copy.deepcopy of a global's plain data, or set the attribute to None and create the value in a method",
                f"{type(actor).__name__}.{name}",
            )


def _search_process(
    actor: object, created: dict[str, Any], parts: Mapping[int, Any], arguments: list[Any], shared_ids: set[int]
) -> list[Any]:
    """Returns the shared parts that a callback holds.

    1. Search the whole process for callbacks that hold a shared part.
    2. Drop the callbacks that belong to the attributes themselves, and so are replaced with them. The rule for that
       depends on whether the held part is an attribute's value, such as `self.items`, or is deeper inside the value.

    For example, after `atexit.register(self.items.clear)` the list has a reference that the state does not explain.
    Step 1 finds the bound method `clear`. No attribute reaches that method, so the list is returned."""
    attribute_ids = set(map(id, created.values()))
    argument_ids = set(map(id, arguments))
    if not _find_callbacks(shared_ids, parts):
        return []
    cpython.collect_garbage(COLLECTION_TIMEOUT_S)  # a function that `__init__` has only used may be waiting in a cycle
    # Step 2. The rule for a deeper part: a callback is harmless if the attributes reach it, like a callback that a
    # library keeps inside its own object. If the part is a module's global, such as a random generator, every callback
    # is harmless.
    reached_ids = set(map(id, reachable(created.values(), actor)))
    global_ids = _ids_of_globals()
    # The rule for an attribute's value is stricter: the attributes must reach the callback without passing through an
    # argument of `__init__` or a global. Those existed before `__init__`, and would keep the callback after the load.
    # For example, `__init__(self, bus)` sets `self.bus = bus`, and calls `bus.subscribe(self.items.append)`. The
    # attributes reach that callback only through `bus`, which would continue to append to the old list.
    owned_ids = set(map(id, reachable(created.values(), actor, skipped=global_ids | argument_ids)))
    held_parts = []
    for callback_id, part_id in _find_callbacks(shared_ids, parts):
        if part_id in attribute_ids:
            is_harmless = callback_id in owned_ids
        else:
            is_harmless = callback_id in reached_ids or part_id in global_ids
        if not is_harmless:
            held_parts.append(parts[part_id])
    return held_parts


def _ids_of_globals() -> set[int]:
    ids: set[int] = set()
    for module in sys.modules.copy().values():
        if type(module) is ModuleType:
            ids.update(map(id, vars(module).copy().values()))
    return ids


def _ids_referenced_from_outside(actor: object, created: dict[str, Any], parts: Mapping[int, Any]) -> set[int]:
    """Returns the ids of the mutable parts to which something outside the state refers: the parts whose reference count
    is higher than the number of references that the state explains.

    A local variable that held a part would count as such a reference. So this function has no `for` statement."""
    explained = _references_from_inside(actor, created, parts)
    # Two more places refer to each attribute's value: `CreatedState.attributes` (versions.py), from which the dict
    # `created` was selected, and the actor itself.
    explained.update(map(id, created.values()))
    explained.update(id(value) for name, value in attributes_of(actor).items() if name in created)
    # `outside_references` counts all references to a part, except that of the dict `parts`.
    return {
        part_id
        for part_id in parts
        if cpython.outside_references(parts, part_id) > explained[part_id] and can_be_replaced(parts[part_id])
    }


def _references_from_inside(actor: object, created: dict[str, Any], parts: Mapping[int, Any]) -> Counter[int]:
    """Counts, by id, the references that come from `created`, from the parts, and from two kinds of objects that are
    inside the state without being parts:

    - If an object's `__getstate__` returns a copy of its `__dict__`, the real `__dict__` is no part.
    - A frame's pickle has its arrays and labels, but not the objects in which pandas keeps them."""
    inner_dicts = [inner for inner in cpython.referents(*parts.values()) if type(inner) is dict]
    reached = reachable(_frames_among(parts), actor, leaves=_CALLBACKS)
    in_frames = [obj for obj in reached if type(obj) not in _CALLBACKS]
    inside: dict[int, Any] = {id(obj): obj for obj in (created, *parts.values(), *inner_dicts, *in_frames)}
    counts = Counter(map(id, cpython.referents(*inside.values())))
    for obj in inside.values():
        if kind_of(obj) is not TypeKind.ARRAY:
            continue
        # The garbage collector does not see what an array refers to.
        if obj.base is not None:
            counts[id(obj.base)] += 1
        elif obj.dtype == object:
            counts.update(map(id, obj.flat))
    return counts


def _find_callbacks(shared: Container[int], parts: Container[int]) -> list[tuple[int, int]]:
    """Returns a pair of ids, (callback, part), for each unsaved callback that holds one of the `shared` parts."""
    callbacks = [obj for obj in cpython.objects_of(_CALLBACKS) if id(obj) not in parts]
    pairs = []
    for callback in callbacks:
        for held in _held_by(callback):
            if id(held) in shared:
                pairs.append((id(callback), id(held)))
    return pairs


def _held_by(callback: Any) -> Iterable[Any]:
    """Returns the objects that a callback holds directly. For a function, those are only its default arguments, because
    the cells of its closure count as callbacks of their own."""
    if type(callback) is partial:
        return *callback.args, *callback.keywords.values()
    if type(callback) is not FunctionType:
        return cpython.referents(callback)
    if "__init__.<locals>" not in callback.__qualname__:  # not defined in `__init__`, so its defaults are older
        return ()
    defaults = callback.__defaults__ or ()
    keyword_defaults = callback.__kwdefaults__ or {}
    return *defaults, *keyword_defaults.values()
