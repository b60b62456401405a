"""Keeps the copy-on-write of pandas working after a load.

After `df["open"] = df["price"]` the two columns share one array, and so they do after a load (views.py). pandas keeps
columns in blocks. Each block or index has a reference tracker, which lists all blocks and indexes that share its array,
and pandas copies the array before a write if there are others. The pickles of pandas leave the trackers out, so after a
load a write to `price` would change `open` too.

So this file pickles each block or index (`holder` in the code) together with a list that stands for its tracker (the
values of `Groups`). The pickler writes each list once, so the blocks and indexes that had one tracker load with the
same list, and `fill_holder` gives them one tracker again.

The pickles of release 1.1.0 have no such lists. So every load first guesses (`grouping`): it gives one tracker to all
blocks and indexes whose memory belongs to the same object. The guess is wrong only for frames that the user has built
from one array with `copy=False`. If the pickle does have the lists, they replace the guess.

`groups_by_array` and `arrays_of_indexes` serve overlaps.py, which must know the arrays that pandas protects from
writes.

This file and kv/pickling/stored_names.py read private attributes of pandas.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raft_actors.kv.durable_actors.state.objects.kinds import imported
from raft_actors.kv.pickling.stored_names import fill_holder, references_of

Groups: TypeAlias = dict[int, list[Any]]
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


def reduce_holder(groups: Groups, copies: dict[int, Any], holder: Any) -> Any:
    """Returns pandas' own reduction of a block or index, with the list for its tracker added to the state.

    `groups`: this pickler's lists, by the tracker's id. `copies`: gets each copy that pandas would have pickled instead
    of a block's array, by the array's id. views.py writes that copy if the array turns out to share nothing."""
    if (references := references_of(holder)[1]) is None:
        return NotImplemented
    make, arguments, *rest = holder.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if hasattr(holder, "refs") and hasattr(holder.values, "base") and arguments[0] is not holder.values:
        # pandas pickles a copy of an array that is not contiguous, and would hide what the array shares.
        copies[id(holder.values)], arguments = arguments[0], (holder.values, *arguments[1:])
    # The sixth element of a reduction is the function that a load calls with the new object and its state.
    return make, arguments, (rest[0] if rest else None, groups.setdefault(id(references), [])), None, None, fill_holder


def grouping(make: Any, groups: Groups, owner_of: Callable[[Any], Any]) -> Any:
    """Wraps `make`, one of `HOLDER_MAKERS`, for a load. The wrapper gives each new block or index the same tracker as
    the earlier ones whose memory has the same owner. `groups`: the load's lists, by the id of the object that owns the
    memory."""

    def join(made: Any) -> Any:
        holder, references = references_of(made)
        if references is not None:
            fill_holder(holder, (None, groups.setdefault(id(owner_of(_arrays(holder)[0])), [])))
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


def groups_by_array(saved: list[Any]) -> dict[int, int]:
    """For the blocks and indexes among these objects, maps the id of each array to the id of its reference tracker."""
    classes = holder_classes()
    holders = [references_of(each) for each in saved if issubclass(type(each), classes)]
    return {id(array): id(group) for holder, group in holders if group is not None for array in _arrays(holder)}


def arrays_of_indexes(saved: list[Any]) -> list[Any]:
    classes = imported("pandas.Index")
    return [array for each in saved if issubclass(type(each), classes) for array in _arrays(each)]


def _arrays(obj: Any) -> list[Any]:
    """Returns the arrays in a block or index. An extension type, such as `Int64`, may have two. An Arrow array is
    returned as it is."""
    names = ("values",) if hasattr(obj, "refs") else ("_ndarray", "_data", "_mask", "_left", "_right")
    return [array for name in names if hasattr(obj, name) for array in _arrays(getattr(obj, name))] or [obj]
