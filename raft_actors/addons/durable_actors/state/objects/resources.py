"""Decides what is saved of an object that ends with the process, such as a thread, a task or an executor.

Such an object is a *resource*. What happens to a resource depends on where it is:

    self.pool = ThreadPoolExecutor()  # in `__init__`: not saved, because a restart's `__init__` makes it again
    self.jobs["a"].thread = Thread()  # anywhere else, a thread or task is saved as ended (ended.py)
    self.jobs["a"].pool = ThreadPoolExecutor()  # and any other resource is an error

The table of types (kinds.py) says which classes are resources. A child actor, which this actor has created without a
name, is a resource too, because Ray ends it with this actor's process. Other handles are saved (ray_handles.py).

`ResourceAttributes` handles the first line of the example, and `rejection` the last.

The resources are threads, `asyncio` tasks, executors, event loops, `threading.local`s, the metrics of
`ray.util.metrics`, child actors, and the placement groups of `__init__`. An attribute of `__init__` is rebuilt if it
holds a resource, or a plain list, tuple, set or dict of them, even after `del self.pool`. While it holds anything else,
such as None, it is saved.

A saved thread keeps the attributes that its subclass has added. It cannot be cancelled, so dropping one logs a warning.
A task or future keeps its outcome if a commit has saved that, and otherwise loads as cancelled.

A crash ends the children whose handles callers have. Suppose that an actor lends children from a list: a restart fills
the list again, and a caller may then give a dead child back.

Because `__init__` makes the pool again, a restart undoes a method's `self.pool = ThreadPoolExecutor(8)`.

- **A child actor starts empty** after its parent's restart, unless it is durable with a `key=`. A *child* is an
  unnamed, undetached actor that the durable actor created. To remember one child of a list, save its index, because
  `self.best = self.workers[2]` raises `TypeMismatch`.
- **A named actor that `__init__` creates** ends with its creator too, unless it is detached. Create a detached one with
  `get_if_exists=True`, or the restart fails.
"""

from __future__ import annotations

import io
from collections.abc import Collection, Mapping
from typing import Any, Final

from raft_actors.addons.durable_actors.process import ray_objects
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.changes.attributes import WHOLE
from raft_actors.addons.durable_actors.state.objects.init_tasks import InitTasks, can_be_cancelled
from raft_actors.addons.durable_actors.state.objects.kinds import RESOURCES, TypeKind, is_constant, kind_of
from raft_actors.addons.durable_actors.store import Rejected

_SAVE_A_POSITION: Final = (
    "keep the generator in an attribute of its own, listed in transient=, keep its position in a saved attribute, and "
    "in __setstate__ create the generator again at that position"
)
"""With `transient=` alone, a restart would repeat the generator's items without any error."""


def holds_only_resources(value: Any) -> bool:
    """Whether the value is a resource, or a plain container of resources. Raises `HeadUnreachable`."""
    members = _members(value)
    if not members or not all(kind_of(member) in RESOURCES or _is_child(member) for member in members):
        return False
    if type(value) is dict:
        return all(is_constant(key) for key in list(value))
    return True


def _members(value: Any) -> Collection[Any]:
    """Returns the items of a plain container, or else the value alone."""
    if type(value) is dict:
        return list(value.values())
    return list(value) if type(value) in (list, tuple, set, frozenset) else [value]


def _is_child(value: Any) -> bool:
    """Whether the value is the handle of a child actor: one without a name, which ends with this actor's process."""
    if kind_of(value) is not TypeKind.HANDLE:
        return False
    actor = ray_objects.identify(value)
    return actor.is_owned and not actor.name


class ResourceAttributes:
    """The attributes that `__init__` has filled only with resources."""

    def __init__(self, class_name: str, created: Mapping[str, Any]) -> None:
        """`created`: the attributes after `__init__`. The name `WHOLE` is no real attribute: it stands for the result
        of a `__getstate__` that returns no dict of attributes."""
        resources = {name: value for name, value in created.items() if name != WHOLE and holds_only_resources(value)}
        self.names: Final = frozenset(resources.keys())
        self.tasks: Final = InitTasks(class_name, resources)
        """Notes which tasks of `__init__` were cancelled, so that a restart cancels them again
        (start/installing.py)."""
        self._class_name = class_name
        self._initial_keys = {name: set(created[name]) for name in self.names if _has_threads_or_tasks(created[name])}
        """The keys that `__init__` has put into each dict of threads or tasks."""
        self._with_threads: set[str] = set()
        """The attributes with a thread of `__init__`, other than a `threading.Timer`, which can be cancelled."""
        self._with_children: set[str] = set()
        """The attributes with child actors."""
        for name, value in resources.items():
            for member in _members(value):
                if kind_of(member) is TypeKind.THREAD and not can_be_cancelled(member):
                    self._with_threads.add(name)
                if _is_child(member):
                    self._with_children.add(name)
        for name in sorted(self._with_children):
            warn_once(
                "%s holds child actors, which end with this actor's process, so after a crash the attribute "
                "returns to what __init__ makes: if the children have state, make them durable too, each with its "
                "own key=; listing the attribute in transient= silences this warning",
                f"{class_name}.{name}",
            )

    def is_unsaved(self, name: str, value: Any) -> bool:
        """Whether the attribute, with its present value, is left out of the state, so that a restart keeps what its own
        `__init__` makes. That holds while the attribute has only resources. It also holds for a container of child
        actors from which methods have taken every child: saved as empty, it would hide the restart's new children."""
        has_no_child_left = name in self._with_children and not _members(value)
        return name in self.names and (has_no_child_left or holds_only_resources(value))

    def leave_out(self, attributes: dict[str, Any]) -> None:
        """Removes from `attributes` each of `names` that is not to be saved. commit/live.py calls this when it collects
        the attributes to save. Warns of two changes that a restart would undo: a new key in a dict of threads or
        tasks, and the removal of a thread of `__init__`."""
        for name in self.names:
            value = attributes.get(name)
            if self.is_unsaved(name, value):
                del attributes[name]
                initial_keys = self._initial_keys.get(name)
                if initial_keys is not None and type(value) is dict and not initial_keys.issuperset(value):
                    warn_once(
                        "%s has got a new key, but after a crash the attribute returns to the threads or tasks that "
                        "__init__ makes: keep those that methods start in another dict, which __init__ leaves empty",
                        f"{self._class_name}.{name}",
                    )
            elif name in self._with_threads:
                warn_once(
                    "%s no longer holds the thread that __init__ has put there, but after a crash __init__ starts "
                    "that thread again, and nothing can cancel it: start the thread in __setstate__ instead, and only "
                    "if a saved attribute says that it should run",
                    f"{self._class_name}.{name}",
                )


def _has_threads_or_tasks(value: Any) -> bool:
    if type(value) is not dict:
        return False
    return any(kind_of(member) in (TypeKind.THREAD, TypeKind.TASK) for member in _members(value))


def rejection(value: Any) -> Rejected:
    """Returns the error for an object that cannot outlive its process."""
    if isinstance(value, io.IOBase):
        return Rejected("it holds a closed file" if value.closed else "it holds an open file")
    if kind_of(value) is TypeKind.GENERATOR:
        return Rejected("it holds a generator", _SAVE_A_POSITION)
    if kind_of(value) is TypeKind.EVENT_LOOP:
        return Rejected("it holds an event loop")
    name = f"{type(value).__module__}.{type(value).__name__}".replace("_thread._local", "threading.local")
    return Rejected(f"it holds a {name}")
