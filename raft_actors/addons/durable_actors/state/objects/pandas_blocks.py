"""Keeps the copy-on-write of pandas working after a load.

After `df["open"] = df["price"]` the two columns share one array, and so they do after a load (views.py). pandas keeps
columns in blocks. Each block or index has a reference tracker, which lists all blocks and indexes that share its array,
and pandas copies the array before a write if there are others. The pickles of pandas 3.1 leave the trackers out, so
after a load a write to `price` would change `open` too.

So this file pickles each *holder* of an array, a block or an index, together with a list that stands for its tracker:

1. The blocks of `open` and `price` have one tracker, so `reduce_holder` adds the same empty list to both.
2. The pickler writes that list once, so both blocks load with one list.
3. The load calls `fill_holder` for each block, which gives the blocks of one list one tracker again.

The pickles of release 1.1.0 have no such lists. So every load first guesses (`guessing_trackers`): it gives one tracker
to all blocks and indexes whose memory belongs to the same object. The guess is wrong only for frames that the user has
built from one array with `copy=False`. If the pickle does have the lists, they replace the guess.

`trackers_by_array` and `arrays_of_indexes` serve overlaps.py, which must know the arrays that pandas protects from
writes. `arrays_written_in_place` serves parts.py.

This file and kv/pickling/stored_names.py read private attributes of pandas.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raft_actors.addons.durable_actors.state.objects.kinds import imported
from raft_actors.addons.durable_actors.store import fill_holder, references_of

TrackerLists: TypeAlias = dict[int, list[Any]]
"""One list for each group of blocks and indexes that share an array. The key is an `id()` that identifies the group."""

HOLDER_MAKERS: Final = (
    "_unpickle_block",
    "SingleBlockManager",
    "_new_Index",
    "_new_DatetimeIndex",
    "_new_IntervalIndex",
)
"""The names by which the pickles of pandas create blocks and indexes."""


def holder_classes() -> tuple[type, ...]:
    """Returns the classes of pandas' indexes and blocks, if pandas is imported. A series does not pickle its block as
    an object, so the series' block manager stands for that block."""
    return imported("pandas.Index", "pandas._libs.internals.Block", "pandas.core.internals.managers.SingleBlockManager")


def reduce_holder(tracker_lists: TrackerLists, copies: dict[int, Any], holder: Any) -> Any:
    """Returns pandas' own `__reduce__` result for a block or index, with the list for its tracker added to the state.

    `tracker_lists`: this pickler's lists, by the tracker's id. `copies`: gets each copy that pandas would have pickled
    instead of a block's array, by the array's id. views.py writes that copy if the array turns out to share nothing."""
    # `references_of` returns the block or index, and its tracker. Without a tracker, pandas' own pickle will do.
    _, tracker = references_of(holder)
    if tracker is None:
        return NotImplemented
    make, arguments, *rest = holder.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    is_numpy_block = hasattr(holder, "refs") and hasattr(holder.values, "base")
    if is_numpy_block and arguments[0] is not holder.values:
        # pandas pickles a copy of an array that is not contiguous, and would hide what the array shares.
        copies[id(holder.values)] = arguments[0]
        arguments = (holder.values, *arguments[1:])
    own_state = rest[0] if rest else None
    tracker_list = tracker_lists.setdefault(id(tracker), [])
    # The sixth element of a reduction is the function that a load calls with the new object and its state.
    return make, arguments, (own_state, tracker_list), None, None, fill_holder


def guessing_trackers(make: Any, tracker_lists: TrackerLists, owner_of: Callable[[Any], Any]) -> Any:
    """Wraps `make`, one of `HOLDER_MAKERS`, for a load. The wrapper gives each new block or index the same tracker as
    the earlier ones whose memory has the same owner. `tracker_lists`: the load's lists, by the id of the object that
    owns the memory.

    New pickles replace the guess, so this function looks unused. It must stay for the frames that release 1.1.0 saved:
    without it, a write to one of their columns would change every column that shares its array."""

    def join(made: Any) -> Any:
        holder, tracker = references_of(made)
        if tracker is not None:
            owner = owner_of(_arrays(holder)[0])
            tracker_list = tracker_lists.setdefault(id(owner), [])
            fill_holder(holder, (None, tracker_list))
        elif hasattr(holder, "mgr_locs"):  # a block without a tracker, in another version of pandas: share nothing
            holder.values = holder.values.copy()
        return made

    def set_state(manager: Any, state: Any) -> None:
        manager.__class__ = make  # the subclass only serves to get this call
        manager.__setstate__(state)
        join(manager)

    if isinstance(make, type):  # a block manager, which has no block until its `__setstate__` has run
        return type(make.__name__, (make,), {"__slots__": (), "__setstate__": set_state})
    return lambda *arguments: join(make(*arguments))


def trackers_by_array(saved: list[Any]) -> dict[int, int]:
    """For the blocks and indexes among these objects, maps the id of each array to the id of its reference tracker.

    Empty without copy-on-write: pandas 2 keeps trackers then too, but writes to shared arrays in place."""
    if not _copies_on_write():
        return {}
    classes = holder_classes()
    holders = [references_of(obj) for obj in saved if issubclass(type(obj), classes)]
    trackers = {}
    for holder, tracker in holders:
        if tracker is not None:
            for array in _arrays(holder):
                trackers[id(array)] = id(tracker)
    return trackers


def arrays_written_in_place(frame: Any) -> list[Any] | None:
    """Returns the NumPy arrays of a frame or series, unless copy-on-write keeps its writes from reaching others."""
    if _copies_on_write():
        return None
    return [array for block in frame._mgr.blocks for array in _arrays(block) if hasattr(array, "flags")]


def _copies_on_write() -> bool:
    """Whether pandas is imported, and copies a shared array before a write. pandas 2 does so only on request."""
    if (pandas := sys.modules.get("pandas")) is None:
        return False
    return not pandas.__version__.startswith("2.") or pandas.get_option("mode.copy_on_write") is True


def arrays_of_indexes(saved: list[Any]) -> list[Any]:
    """Returns the arrays inside the indexes among these objects."""
    classes = imported("pandas.Index")
    indexes = [obj for obj in saved if issubclass(type(obj), classes)]
    return [array for index in indexes for array in _arrays(index)]


def _arrays(obj: Any) -> list[Any]:
    """Returns the arrays in a block or index. An extension type, such as `Int64`, may have two. An Arrow array is
    returned as it is."""
    is_block = hasattr(obj, "refs")
    names = ("values",) if is_block else ("_ndarray", "_data", "_mask", "_left", "_right")
    arrays = []
    for name in names:
        if hasattr(obj, name):
            arrays += _arrays(getattr(obj, name))
    if not arrays:  # the object wraps no array, so it is one itself
        return [obj]
    return arrays
