"""Keeps the copy-on-write of pandas working after a load.

After `df["open"] = df["price"]` the two columns share one array, and so they do after a load (views.py). pandas keeps
columns in blocks. Each block or index has a reference tracker, which lists all blocks and indexes that share its array,
and pandas copies the array before a write if there are others. The pickles of pandas leave the trackers out, so after a
load a write to `price` would change `open` too.

So this file pickles each block or index (`holder` in the code) together with a list that stands for its tracker (the
values of `Groups`). The pickler writes each list once, so the blocks and indexes that had one tracker load with the
same list, and `fill_holder` gives them one tracker again.

The pickles of release 1.1.0 have no such lists. So a load first connects all blocks and indexes whose memory belongs to
the same object. That is wrong only for frames that `copy=False` has made of one array, and a saved list then takes
precedence.

This file and kv/pickling/stored_names.py read private attributes of pandas.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raft_actors.kv.durable_actors.state.objects.kinds import imported
from raft_actors.kv.pickling.stored_names import fill_holder, references_of

Groups: TypeAlias = dict[int, list[Any]]

HOLDER_MAKERS: Final = (
    "_unpickle_block",
    "SingleBlockManager",
    "_new_Index",
    "_new_DatetimeIndex",
    "_new_IntervalIndex",
)
"""The names by which the pickles of pandas create blocks and indexes."""


def holder_classes() -> tuple[type, ...]:
    """A series does not pickle its block, so the series' block manager stands for that block."""
    return imported("pandas.Index", "pandas._libs.internals.Block", "pandas.core.internals.managers.SingleBlockManager")


def reduce_holder(groups: Groups, copies: dict[int, Any], holder: Any) -> Any:
    """Reduces a block or index. `groups`: this pickler's lists, by the tracker's id. `copies`: see `ViewReducer`."""
    if (references := references_of(holder)[1]) is None:
        return NotImplemented
    make, arguments, *rest = holder.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if hasattr(holder, "refs") and hasattr(holder.values, "base") and arguments[0] is not holder.values:
        # pandas pickles a copy of an array that is not contiguous, and would hide what the array shares.
        copies[id(holder.values)], arguments = arguments[0], (holder.values, *arguments[1:])
    return make, arguments, (rest[0] if rest else None, groups.setdefault(id(references), [])), None, None, fill_holder


def grouping(make: Any, groups: Groups, owner_of: Callable[[Any], Any]) -> Any:
    """Returns what a load calls in place of one of `HOLDER_MAKERS`. `groups`: the load's lists, by the id of the
    object that owns the memory."""

    def join(made: Any) -> Any:
        holder, references = references_of(made)
        if references is not None:
            fill_holder(holder, (None, groups.setdefault(id(owner_of(_arrays(holder)[0])), [])))
        elif hasattr(holder, "mgr_locs"):  # a block of a pandas that keeps its trackers elsewhere
            holder.values = holder.values.copy()
        return made

    def set_state(manager: Any, state: Any) -> None:
        manager.__class__ = make  # the subclass only serves to get this call
        manager.__setstate__(state)
        join(manager)

    if isinstance(make, type):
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
