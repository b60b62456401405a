"""Puts a durable actor's saved attributes into the object that `__init__` has just built.

For example, `__init__` sets `self.items = []`. At the first start, the object keeps that list (`keep_created`). At a
restart, the saved list replaces it (`install_saved`), directly or through the class's `__setstate__`.

If `__init__` has also given the list to a thread, the thread would continue to use the old list. Such a thread is a
*holder*, and both methods raise an error if they find one (holders.py), so the mistake shows before the first crash.
The queues, events and locks of threads are not replaced, but filled in place (state/objects/in_place.py).

A *part* of an attribute is its value, or any object that is saved with that value. A *primitive* is a queue, event or
lock of threads. An *original* is a primitive that `__init__` has put directly into an attribute, as in `self.jobs =
queue.Queue()`. A thread may already be waiting on an original, so the load keeps that very object.

`StateInstaller` also copies the arguments of `__init__` that have become part of the state (`arguments_for_next_init`),
replaces saved handles of dead actors (`with_live_handles`), and warns of an entity's placement groups and of tasks that
nothing restarts.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Collection, Iterable
from typing import Any, Final

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.process.advice import RESTART_THE_WORK, warn_once
from raft_actors.addons.durable_actors.scheduling.copies import pickled_copy
from raft_actors.addons.durable_actors.start.holders import HolderSearch, can_be_replaced, parts_of
from raft_actors.addons.durable_actors.start.versions import CreatedState
from raft_actors.addons.durable_actors.state.changes.attributes import set_attributes
from raft_actors.addons.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.addons.durable_actors.state.objects.discarding import releases_something
from raft_actors.addons.durable_actors.state.objects.in_place import InPlaceLoad
from raft_actors.addons.durable_actors.state.objects.kinds import (
    RESOURCES,
    TypeKind,
    is_constant,
    is_read_only,
    kind_of,
)
from raft_actors.addons.durable_actors.state.objects.parts import reachable, saved_among
from raft_actors.addons.durable_actors.state.objects.ray_handles import replace_dead
from raft_actors.addons.durable_actors.state.objects.resources import ResourceAttributes
from raft_actors.addons.durable_actors.store import MISSING, attributes_of
from raft_actors.addons.durable_actors.stored_names import EndedTask

SEARCHED_OBJECTS_MAX: Final = 1000
"""The most objects of one attribute that each load of an entity searches for a placement group."""
_NEVER_COPIED: Final = (*RESOURCES, TypeKind.FUTURE, TypeKind.REFERENCE, TypeKind.HANDLE)
"""The kinds of objects that `_copy` passes through uncopied, because a copy would not work, as with a thread."""


class StateInstaller:
    """Gives its state to one object, whose `__init__` has just returned. starting.py creates one for each such object.

    `live.actor` is the user's object, and `live.attributes()` returns the attributes that a commit would save now. A
    `ChangeTracker` pickles attributes (`dirty_check`) and loads them (`load`). One that is created with `{}` knows no
    earlier pickles, so its dirty check returns the whole state."""

    def __init__(
        self, live: LiveObject, transient: Collection[str], threads: list[threading.Thread], arguments: Iterable[Any]
    ) -> None:
        """`threads`: those that `__init__` has started. `arguments`: those of `__init__`. Raises `TypeMismatch` if the
        state that `__init__` has created cannot be saved."""
        self._live = live
        self._class_name = type(live.actor).__name__
        self._has_setstate = hasattr(type(live.actor), "__setstate__")
        self.in_place: Final = InPlaceLoad(_without(attributes_of(live.actor), transient))
        """Has the `originals` by name. Its `resolve` pairs a loaded primitive with an original, and its `fill` then
        gives each paired original the loaded contents."""
        # The attributes that hold only resources, such as threads. They are not saved: each `__init__` makes them
        # again.
        live.resource_attributes = ResourceAttributes(self._class_name, live.attributes())
        # Pickle the attributes once, only to raise now if one of them cannot be saved.
        trial = ChangeTracker(self._class_name, live.codec, {})
        # An entity loads often, and the values that it keeps are checked for losses at its creation or its first call.
        trial.dirty_check(live.attributes(), is_trial=True, checks_losses=not live.has_neighbours)
        self.created: Final = CreatedState.of(
            live.attributes(), live.resource_attributes, trial.places, live.codec.own_store
        )
        """Has the saved `attributes` with the values that `__init__` has given them."""
        self._holders = HolderSearch(live, threads, arguments)
        if live.has_neighbours:  # the object is an entity
            self._warn_of_placement_groups()

    def _warn_of_placement_groups(self) -> None:
        """For an entity. A durable actor removes the groups of its previous `__init__` (process/placement_groups.py).
        An entity removes none, because the other entities in its process may share a group."""
        for name, value in self.created.attributes.items():
            parts = reachable([value], self._live.actor, SEARCHED_OBJECTS_MAX)
            if any(kind_of(part) is TypeKind.PLACEMENT_GROUP for part in parts):
                warn_once(
                    "%s holds a placement group of __init__, which runs again each time that the entity is loaded. The "
                    "saved one then replaces the new one, whose resources stay reserved: list the attribute in "
                    "transient=, and call ray.util.remove_placement_group in __ray_shutdown__, unless other entities "
                    "share that placement group",
                    f"{self._class_name}.{name}",
                )

    # -- the first start ----------------------------------------------------------------------------------------------

    def keep_created(self) -> None:
        """Keeps the attributes of `__init__`, and checks that a restart could replace them. Calls `__setstate__` if the
        class has one. Raises `DurableActorError` if a restart would fail, and whatever `__setstate__` raises."""
        created = dict(self.created.attributes)
        # The ids of the objects that a restart would fill in place. A holder may keep those.
        in_place_ids = _ids_with_members(self.in_place.originals.values())
        if not self._has_setstate:
            self._holders.require_none(replaced=created, saved=created, in_place_ids=in_place_ids, is_restart=False)
            return
        # Suppose that a transient optimizer holds `self.model`, and `__setstate__` is meant to build a new optimizer.
        # To see whether it does, give it a copy of the model, as a restart would. Nothing may then hold the old model.
        held = {id(part) for _, part in self._holders.find(replaced=created, saved=created, in_place_ids=in_place_ids)}
        replaced = self._attributes_to_copy(held, in_place_ids) if held else {}
        if not replaced:  # no copy is needed, so `__setstate__` gets the very objects of `__init__`
            self._assign(dict(self._live.attributes()))
            return
        self._assign(self._live.attributes() | self._copy(replaced))
        self._require_no_holder(replaced, self._live.attributes(), is_restart=False)

    def arguments_for_next_init(self, arguments: Iterable[Any]) -> list[Any]:
        """Returns the arguments of `__init__`, with a copy in place of each one that shares a mutable part with the
        state.

        After `self.items = items`, calls change the argument itself. If a commit fails, `__init__` runs again in this
        process, and must get the argument as it was at first."""
        actor = self._live.actor
        arguments = list(arguments)
        if is_constant(tuple(arguments)):
            return arguments
        parts = parts_of(self.created.attributes.values(), actor)
        mutable_ids = {id(part) for part in parts.values() if can_be_replaced(part) and not is_read_only(part)}
        detached = []
        for argument in arguments:
            if mutable_ids.isdisjoint(map(id, reachable([argument], actor))):
                detached.append(argument)
            else:
                detached.append(pickled_copy(argument))
        return detached

    def _attributes_to_copy(self, ids: set[int], in_place_ids: set[int]) -> dict[str, Any]:
        """Returns the attributes that have a part with one of these `ids`, and all attributes that share a mutable part
        with those, directly or through others. These attributes must be copied together, to keep what they share.

        For example, a holder has the list `self.a`, and `self.b = {"jobs": self.a}`. Both attributes are returned."""
        # The ids of the mutable parts of each attribute that is not selected yet.
        unselected = {name: self._mutable_ids(value) - in_place_ids for name, value in self.created.attributes.items()}
        selected_ids = set(ids)
        while True:
            sharing = [name for name, part_ids in unselected.items() if part_ids & selected_ids]
            if not sharing:
                return _without(self.created.attributes, unselected)
            for name in sharing:
                selected_ids |= unselected.pop(name)

    def _mutable_ids(self, value: object) -> set[int]:
        """Returns the ids of the parts for which it would matter if a holder kept the part while the state got a
        copy."""
        parts = parts_of([value], self._live.actor)
        return {part_id for part_id, part in parts.items() if can_be_replaced(part)}

    def _copy(self, attributes: dict[str, Any]) -> dict[str, Any]:
        """Copies the attributes by pickling and loading them, as a restart would. Parts whose copies would not work,
        such as threads and actor handles, are passed through uncopied."""
        codec = self._live.codec
        copies: dict[str, Any] = {}
        parts = parts_of(attributes.values(), self._live.actor).values()
        # `releases_something`: freeing the part or its copy runs code, which may delete a temporary folder.
        shared = [part for part in parts if kind_of(part) in _NEVER_COPIED or releases_something(part)]
        # A queue with mutable items is not passed through, because a restart would replace those items by copies.
        shared += [original for original in self.in_place.originals.values() if not _has_mutable_items(original)]
        with codec.sharing(shared):
            stored = ChangeTracker(self._class_name, codec, {}).dirty_check(attributes, is_trial=True)
            tracker = ChangeTracker(self._class_name, codec, stored)
            tracker.load(copies, in_place=self.in_place)
            for entries in tracker.tables():
                list(entries.table.values())  # an entry is loaded on its first use, which must be inside this block
        return copies

    # -- any other start ----------------------------------------------------------------------------------------------

    def try_saved(self, attributes: dict[str, Any], tracker: ChangeTracker) -> None:
        """Raises what `install_saved` would, and changes nothing. `__setstate__` is not tried: it may start work. A
        start calls this before it takes the state from another actor or class version."""
        if not self._has_setstate:
            attributes = self._with_originals(attributes, tracker)
            tracker.dirty_check(attributes)  # only to raise if the attributes cannot be saved again
            kept = self._names_kept_from_init(attributes)
            self._require_no_holder(
                _without(self.created.attributes, kept), _without(attributes, kept), is_restart=True
            )

    def with_live_handles(self, attributes: dict[str, Any]) -> dict[str, Any]:
        """Returns the saved attributes, with each handle of a dead actor replaced by the live handle that `__init__`
        has put in the same place. The same is done for placement groups.

        Only a new actor's first load calls this. At a restart, `__init__` gets its old arguments again. If a method has
        since stored the handle of another actor, taking the handle of `__init__` would undo that change."""
        return {name: replace_dead(value, self.created.attributes.get(name)) for name, value in attributes.items()}

    def install_saved(self, attributes: dict[str, Any], tracker: ChangeTracker) -> None:
        """Gives the object the saved attributes, which `tracker` has loaded. Raises `DurableActorError`, and whatever
        `__setstate__` raises."""
        live = self._live
        created = self.created.attributes
        # `__init__` has started its tasks again. Cancel those that an earlier process had cancelled.
        live.resource_attributes.tasks.restore_cancellations(attributes, tracker.cancelled)
        # Freeing these replaced objects could kill a child actor or delete a temporary folder.
        live.kept_alive = [
            part
            for part in parts_of(created.values(), live.actor).values()
            if kind_of(part) is TypeKind.HANDLE or releases_something(part)
        ]
        attributes = self._with_originals(attributes, tracker)
        kept = self._names_kept_from_init(attributes)
        self._assign(attributes)
        self._require_no_holder(_without(created, kept), _without(live.attributes(), kept), is_restart=True)
        if not self._has_setstate:
            self._warn_of_ended_work(_without(attributes, kept))

    def _warn_of_ended_work(self, loaded: dict[str, Any]) -> None:
        """Warns of each attribute that held a task or a thread, which a load gives back as ended.

        The attribute is not None then, so code such as `if self.task is None:` would never start the work again.
        calls/watchdog.py warns of such work while it runs, but the crash may have come before that warning."""
        for name, value in loaded.items():
            if issubclass(type(value), threading.Thread) or (type(value) is EndedTask and value.cancelled()):
                warn_once(
                    "%s was loaded as an ended task or thread, and nothing restarts it. If it was still running, "
                    + RESTART_THE_WORK,
                    f"{self._class_name}.{name}",
                )

    def _with_originals(self, attributes: dict[str, Any], tracker: ChangeTracker) -> dict[str, Any]:
        """Returns the attributes, with the original in place of each loaded primitive where that is safe.

        Usually the load has done that already. But a migration, or a pickle of release 1.0.0, gives a new queue where
        `__init__`'s queue should stay. `__init__`'s queue can then stay only if no other attribute refers to the new
        one."""
        attributes = dict(attributes)
        actor = self._live.actor
        table_ids = {id(entries.table) for entries in tracker.tables()}
        originals = self.in_place.originals
        for name in originals.keys() & attributes.keys():
            value = attributes[name]
            is_original = id(value) in map(id, originals.values())
            if is_original or type(value) is not type(originals[name]):
                continue
            # Another attribute may share a condition's lock, so for a condition all its parts are looked for.
            ids = set(parts_of([value], actor)) if type(value) is threading.Condition else {id(value)}
            other_values = list(_without(attributes, [name]).values())
            is_shared = saved_among(ids, other_values, skipped=[actor], separate_tables=table_ids)
            if not is_shared:
                attributes[name] = self.in_place.resolve(name, value)
        return attributes

    def _names_kept_from_init(self, attributes: dict[str, Any]) -> set[str]:
        """Returns the names of the attributes that still have their value from `__init__`, because none was saved. An
        original does not count, since the load fills it with saved contents."""
        same = {name for name, value in attributes.items() if self.created.attributes.get(name, MISSING) is value}
        return same - self.in_place.originals.keys()

    # -- both ---------------------------------------------------------------------------------------------------------

    def _assign(self, attributes: dict[str, Any]) -> None:
        """Sets the object's attributes, through `__setstate__` if there is one, and fills the originals."""
        actor = self._live.actor
        if self._has_setstate:  # the method may read a queue, and may replace the whole `__dict__`
            self.in_place.fill()
            resource_names = self._live.resource_attributes.names
            resources = {name: value for name, value in attributes_of(actor).items() if name in resource_names}
            set_attributes(actor, resources | attributes, self.created.attributes)
        else:  # a thread that polls a queue must find the other attributes loaded
            set_attributes(actor, attributes, self.created.attributes)
            self.in_place.fill()

    def _require_no_holder(self, replaced: dict[str, Any], state: dict[str, Any], *, is_restart: bool) -> None:
        """Raises `DurableActorError` if a holder still has a part of the `replaced` attributes. `state`: the new
        ones."""
        in_state = {id(value) for value in state.values()}
        in_place_ids = _ids_with_members(
            original for original in self.in_place.originals.values() if id(original) in in_state
        )
        self._holders.require_none(replaced, {*replaced, *state}, in_place_ids, state.values(), is_restart=is_restart)


def _ids_with_members(primitives: Iterable[Any]) -> set[int]:
    """Returns the ids of the primitives, and of the objects inside them: their locks, their conditions, and a queue's
    container. A thread that waits on a primitive refers to those too, and must not count as a holder."""
    ids: set[int] = set()
    pending = list(primitives)
    while pending:
        primitive = pending.pop()
        ids.add(id(primitive))
        members = getattr(primitive, "__dict__", None)
        if members is None:
            continue
        ids.add(id(members))
        ids.add(id(members.get("queue")))
        for member in members.values():
            if kind_of(member) is TypeKind.PRIMITIVE and id(member) not in ids:
                pending.append(member)
    return ids


def _has_mutable_items(primitive: object) -> bool:
    return isinstance(primitive, queue.Queue) and not is_constant(tuple(getattr(primitive, "queue", ())))


def _without(attributes: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if name not in names}
