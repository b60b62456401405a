"""Loads the events, locks and queues of threads into the objects that `__init__` has made.

For example, `__init__` starts a thread that waits in `self.jobs.get()`. If the load replaced the queue, the thread
would wait for ever. So such an object, if it is directly in an attribute, is pickled as `load_in_place("jobs", copy)`.
In the load after a restart, that function returns `__init__`'s queue, and the start later moves the copy's contents
into that queue.

`InPlaceReducer` writes such pickles. `InPlaceLoad` reads them, and calls the object of `__init__` the *original*. A
start calls `resolve` for each object during the load, `fill` when it installs the attributes, and `wake` at its end.

An item that a thread had already taken from a queue is lost in a crash. If the restart creates threads, the queue's
`join()` does not wait for that item.
"""

from __future__ import annotations

import copy
import queue
import threading
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.primitives import PrimitiveReducer
from raft_actors.addons.durable_actors.stored_names import load_in_place
from raft_actors.common.process import start_daemon

_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()), threading.Condition)


def _by_name(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the attributes that are loaded in place: the locks, conditions, events and queues of threads. The lock
    inside a condition "ready" is listed too, as "ready.lock"."""
    found = {}
    inner_locks = {}
    for name, value in attributes.items():
        if type(value) in _LOCKS or kind_of(value) is TypeKind.THREAD_SIGNAL:
            found[name] = value
        if type(value) is threading.Condition:
            inner_locks[f"{name}.lock"] = cpython.lock_of(value)
    return found | inner_locks


class InPlaceReducer:
    """Reduces, for one pickler, the events, locks and queues that are directly in an attribute."""

    def __init__(self, attributes: Mapping[str, Any], primitives: PrimitiveReducer) -> None:
        # An item may refer back to its queue. The pickler then meets the same `_Copy` again, and does not recurse.
        # `reversed`: if one object is in several attributes, the first name wins.
        self._arguments = {
            id(primitive): (name, _Copy(primitive, primitives))
            for name, primitive in reversed(_by_name(attributes).items())
        }

    def reduce(self, value: Any) -> tuple[Any, ...] | None:
        """Returns None if the value is not loaded in place."""
        if id(value) not in self._arguments:
            return None
        return load_in_place, self._arguments[id(value)]


class _Copy:
    """Is unpickled as a copy of an event, lock or queue. The object itself cannot be the argument of `load_in_place`,
    because the pickler would reduce it to `load_in_place` again."""

    def __init__(self, original: Any, primitives: PrimitiveReducer) -> None:
        self._original = original
        self._primitives = primitives

    def __reduce__(self) -> Any:
        original = self._original
        if type(original) in _LOCKS:
            return self._primitives.reduce(original)
        # From protocol 2 on, pickle would reject a reduction that creates another class than `_Copy`.
        make, arguments, *rest = original.__reduce_ex__(1)
        state = rest[0] if rest else None
        if isinstance(original, queue.Queue) and type(state) is dict and "queue" in state:
            with original.mutex:  # pickle a snapshot, because a thread may take an item during the pickling
                rest[0] = state | {"queue": copy.copy(state["queue"])}
        return make, arguments, *rest


class InPlaceLoad:
    """Loads saved events, locks and queues into the originals, during one start. A start may load several times, as for
    a trial whose result is dropped. No original changes before `fill`, so such a load simply does not call `fill`."""

    def __init__(self, created: Mapping[str, Any]) -> None:
        """`created`: the attributes after `__init__`, without the transient ones."""
        self.originals: Final = _by_name(created)
        self._loaded: dict[str, Any] = {}
        """The loaded copies for which `resolve` has returned the original, by name."""
        self._initial = {name: _contents(primitive) for name, primitive in self.originals.items()}
        """What each original held after `__init__`."""
        self._abandoned: list[tuple[queue.Queue[Any], int]] = []
        """How many items the earlier process had taken from each queue, without a `task_done`."""

    def begin(self) -> None:
        """Starts a load, and forgets any earlier load."""
        self._loaded.clear()

    def resolve(self, name: str, loaded: Any) -> Any:
        """Returns `__init__`'s object of this name if that can stand for the loaded one, and else the loaded one."""
        original = self.originals.get(name)
        # `__init__` may have put one object under two names, whereas the saved state has two objects there.
        is_taken = any(self.originals[other] is original for other in self._loaded if other != name)
        if type(original) is not type(loaded) or is_taken:
            return loaded
        self._loaded[name] = loaded
        return original

    def fill(self) -> None:
        """Gives the originals the saved contents. A thread of this process may have used an original since
        `__init__` returned, and its changes are kept: an event stays set, and an item stays in its queue. Threads that
        wait on an original sleep until `wake`.

        For example, the saved queue has [a, b], and a new thread has put c into the original. Then c is added to the
        loaded copy, and the original takes over the copy's attributes, [a, b, c]. The original keeps only its own
        lock and conditions, because threads are waiting on those."""
        for name, loaded in self._loaded.items():
            original = self.originals[name]
            if type(original) in _LOCKS:
                continue
            with _conditions(original)[0]:  # acquires the original's one lock
                added = _added_items(_contents(original), self._initial[name])
                if isinstance(original, queue.Queue):
                    # An item is in progress from its `get` until its `task_done`. `wake` decides about those of the
                    # earlier process. Those of this process stay unfinished, because their `task_done` is yet to come.
                    self._abandoned.append((original, cpython.items_in_progress(loaded)))
                    loaded.unfinished_tasks += max(0, cpython.items_in_progress(original))
                    cpython.put_beyond_maxsize(loaded, added)
                elif added:  # an event, which a new thread has set
                    loaded.set()
                vars(original).update({key: value for key, value in vars(loaded).items() if type(value) not in _LOCKS})

    def wake(self, *, has_threads: bool) -> None:
        """Wakes the threads that wait on an original, so that they see its saved contents.

        `has_threads`: whether the actor has threads. If so, threads are taken to be the consumers of the queues. The
        items that the earlier process had taken then count as done, so that `join` does not wait for them. Without
        threads these items stay unfinished, because a later call may report one with `task_done`."""
        if has_threads:
            for original_queue, count in self._abandoned:
                with original_queue.mutex:
                    done_count = min(count, cpython.items_in_progress(original_queue))
                    original_queue.unfinished_tasks -= max(0, done_count)
        for name in self._loaded:
            original = self.originals[name]
            # Notify a condition in a new thread, because the thread that has its lock may wait for the start's end.
            if type(original) is threading.Condition:
                start_daemon("kv-durable-wake", _notify, original)
            elif isinstance(original, queue.Queue) or (isinstance(original, threading.Event) and original.is_set()):
                for condition in _conditions(original):
                    _notify(condition)


def _contents(primitive: Any) -> list[Any]:
    """Returns the items of a queue, and one item for an event that is set."""
    if isinstance(primitive, threading.Event):
        return [True] if primitive.is_set() else []
    return list(getattr(primitive, "queue", ()))


def _added_items(present: list[Any], initial: list[Any]) -> list[Any]:
    """Returns the present items that are not among the initial items, by identity and counting repeats."""
    expected = Counter(map(id, initial))
    added = []
    for item in present:
        expected[id(item)] -= 1
        if expected[id(item)] < 0:
            added.append(item)
    return added


def _conditions(signal: Any) -> list[threading.Condition]:
    """Returns the conditions inside an event or a queue. All of them share one lock."""
    return [value for value in vars(signal).values() if type(value) is threading.Condition]


def _notify(condition: threading.Condition) -> None:
    with condition:
        condition.notify_all()
