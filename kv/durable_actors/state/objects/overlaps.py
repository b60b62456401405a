"""Finds the arrays, buffers and tensors in a pickle that show the same memory, so that views.py can keep them together.

For example, `self.raw` is a `bytearray`, and `self.header = memoryview(self.raw)[:4]`. The view is *loose*: it may show
another object's memory. Here `self.raw` owns that memory, as `owner_of` finds out.

Addresses are slow to get, so only the objects whose memory has the same owner are compared. The exception is a tensor
that `torch.from_numpy` may have made: such a tensor hides its owner, and is compared with every array and buffer.

`overlapping` serves views.py. `changing_together` and `overlapping_between` serve state/changes/aliases.py, which
rejects memory that two separate pickles share, such as an attribute and a table's entry.

In the code, `hasattr(x, "data_ptr")` recognises the storage of a PyTorch tensor without importing PyTorch.
"""

from __future__ import annotations

import pickle
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from functools import lru_cache
from itertools import combinations
from typing import Any, Final, NamedTuple

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.state.objects import frames
from raft_actors.kv.durable_actors.state.objects.kinds import CLASSES_MAX, imported

COMPARED_MAX: Final = 32
"""Up to this many arrays with interleaved addresses are compared item by item. More count as overlapping."""


class Extent(NamedTuple):
    """The addresses of an object's memory."""

    start: int
    end: int
    address: int
    """The address of the first item, which is not at the start if a stride is negative."""
    shown: Any
    """The object."""


def is_array(obj: Any) -> bool:
    """Unlike `TypeKind.ARRAY`, this includes subclasses."""
    return isinstance(obj, getattr(sys.modules.get("numpy"), "ndarray", ()))


@lru_cache(CLASSES_MAX)
def is_buffer(cls: Any) -> bool:
    others = imported("numpy.ndarray", "torch.UntypedStorage", "array.array", "ctypes.Array")
    return issubclass(cls, (memoryview, bytearray, *others))


def buffers_among(objects: Collection[Any]) -> list[Any]:
    classes = set(filter(is_buffer, set(map(type, objects))))
    return [each for each in objects if type(each) in classes] if classes else []


def is_loose(buffer: Any) -> bool:
    """Whether a buffer may show memory that it does not own."""
    if hasattr(buffer, "data_ptr"):  # PyTorch forbids resizing a storage that it shares with NumPy
        return bool(buffer.device.type == "cpu" and not buffer.resizable())
    if not is_array(buffer) or buffer.base is None:
        return type(buffer) is memoryview
    if buffer.flags.writeable or (type(buffer.base) is type(buffer) and buffer.base.flags.writeable):
        return True
    # Nothing writes to `bytes`, or to Ray's object store, which holds the arrays among a call's arguments.
    return not ((cls := type(owner_of(buffer))) is bytes or cls.__module__.startswith("ray."))


def owner_of(obj: Any) -> Any:
    """Follows a chain of views to the object that owns the memory, which may be `obj` itself."""
    while (inner := obj.obj if type(obj) is memoryview else getattr(obj, "base", None)) is not None:
        obj = inner
    return obj.untyped_storage() if hasattr(obj, "untyped_storage") else obj  # each `numpy()` has a tensor of its own


def extent_of(obj: Any) -> Extent:
    if hasattr(obj, "data_ptr"):
        return Extent(obj.data_ptr(), obj.data_ptr() + obj.nbytes(), obj.data_ptr(), obj)
    view: Any = obj if is_array(obj) else memoryview(obj)
    address = obj.ctypes.data if is_array(obj) else cpython.address_of(obj)
    # For each axis, the bytes from the first item to the last one. An empty view ends where it starts.
    reaches = [(length - 1) * stride for length, stride in zip(view.shape, view.strides, strict=True)]
    start = address + sum(each for each in reaches if each < 0)
    return Extent(start, start + (view.nbytes and sum(map(abs, reaches)) + view.itemsize), address, obj)


def overlapping(loose: list[Any], saved: list[Any]) -> Iterator[list[Extent]]:
    """Yields the groups of objects in which a write to one object reaches another, each sorted by address.

    `loose`: the pickle's objects that may show another object's memory. `saved`: all objects of the pickle."""
    # First choose the `members`: the saved owners of loose objects, and the loose objects whose owner is saved or
    # shared.
    owners = list(map(owner_of, loose))
    counts, compares_all = Counter(map(id, owners)), any(hasattr(cls, "data_ptr") for cls in set(map(type, loose)))
    members = buffers_among(saved if compares_all else [each for each in saved if id(each) in counts])
    counts.update(map(id, members))
    members += [each for each, owner in zip(loose, owners, strict=True) if counts[id(owner)] > 1]
    # Then go through the members by address, and begin a new group after each gap.
    groups, end = list[list[Extent]](), 0
    for extent in sorted(map(extent_of, {id(each): each for each in members}.values()), key=lambda x: x.start):
        if extent.start < extent.end:
            groups += [[]] if extent.start >= end else []
            groups[-1].append(extent)
            end = max(end, extent.end)
    groups = [group for group in groups if len(group) > 1 and _can_write_to_another([each.shown for each in group])]
    # Drop a group whose arrays all have the same reference tracker of pandas: pandas copies those before it writes.
    separated = frames.groups_by_array(saved) if groups else {}
    return (group for group in groups if len({separated.get(id(x.shown), id(x.shown)) for x in group}) > 1)


def _can_write_to_another(objects: list[Any]) -> bool:
    """Whether a write to one of these objects can change another one. Overlapping addresses do not prove that: `a[::2]`
    and `a[1::2]` have no item in common."""
    # A read-only array that owns its memory counts as writable, because its flag can be set again.
    if not any(_is_writable(each) or (is_array(each) and each.base is None) for each in objects):
        return False
    if len(objects) > COMPARED_MAX or not all(map(is_array, objects)):
        return True
    return any(sys.modules["numpy"].shares_memory(*pair) for pair in combinations(objects, 2))


def _is_writable(buffer: Any) -> Any:
    return buffer.flags.writeable if is_array(buffer) else not getattr(buffer, "readonly", False)


def changing_together(loose: list[Any], saved: list[Any]) -> list[list[Any]]:
    """Like `overlapping`, for objects in separate pickles, which a load would separate. The user gets an error for such
    a group, so this test is stricter: the group must have an object that code can write to now. A read-only array does
    not count, and neither does the array of a pandas index."""
    groups = [[each.shown for each in group] for group in overlapping(loose, saved)] if loose else []
    fixed = {id(x) for array in frames.arrays_of_indexes(saved) for x in (array, owner_of(array))} if groups else ()
    return [group for group in groups if any(_is_writable(each) and id(each) not in fixed for each in group)]


def overlapping_between(pickler: pickle.Pickler, loose: list[Any], others: list[Any]) -> list[Any]:
    """Returns the pickler's objects that overlap with one of `others` which the pickler has not written.

    `loose`: the pickler's loose objects."""
    if not (buffers := buffers_among(others)) or not (loose := [*loose, *filter(is_loose, buffers)]):
        return []
    foreign = set(map(id, buffers)).difference(map(id, written := cpython.written_by(pickler)))
    mixed = [group for group in changing_together(loose, written + others) if not foreign.isdisjoint(map(id, group))]
    return [each for group in mixed for each in group if id(each) not in foreign]
