"""Pickles a view of an array or dict as a view of that object. Python's own rules would make it an independent copy.

For example, `self.weights = self.parameters[:10]` must still follow `self.parameters` after a load, and
`self.by_name.keys()` its dict. An array is saved in one of three ways:

- An array that owns its memory is saved with its data, and owns its memory again after a load.
- A view of a known array is saved as an offset into that array. An array is known if the pickler has already written
  it. In the attributes, unlike in a table's entry, the base of a writable view counts as known too, and is saved with
  the view.
- Any other view is a *borrower* of memory, and so are a `memoryview` and a tensor's memory that NumPy may share. A
  borrower is saved as a copy, so that a table's entry does not hold a whole array for one row.

Copies will not do for borrowers that overlap. Suppose that a table's entry is `[big[0:3], big[2:5]]`:

1. The first pickle has two copies, and notes both views in `ViewReducer.borrowers`.
2. `find_covers` finds that the views overlap (overlaps.py). Their *cover* is the memory of `big[0:5]`.
3. pickling.py pickles the entry again. The second pickle has the cover once, and each view as an offset into it.

An `Extent` (overlaps.py) is a buffer with the addresses at which its memory starts and ends. The functions from
stored_names.py, such as `new_array_view`, run in a load.

This file imports NumPy only for a `memoryview` that Python alone cannot build.

reductions.py calls the `reduce_` functions. Each returns a *reduction*, as `__reduce__` does, or `NotImplemented` to
leave the object to its own pickle.
"""

from __future__ import annotations

import ctypes
import pickle
import sys
from dataclasses import dataclass, field
from functools import cache
from operator import getitem
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.overlaps import (
    Extent,
    extent_of,
    is_array,
    is_tensor_storage,
    may_borrow_memory,
    overlapping,
    owner_of,
)
from raft_actors.addons.durable_actors.store import (
    IN_DEFINITION,
    Rejected,
    attributes_of,
    fill_array,
    new_array_view,
    new_buffer_view,
    reject_mapped_array,
    set_attributes,
)

Covers: TypeAlias = dict[tuple[int, int], tuple[Any, int]]
"""The buffer that covers a borrower, and that buffer's address, by the object's start and end. The key is the pair
of addresses and not the object's `id()`, because a `__getstate__` may make new view objects for the second pickler."""

_DICT_VIEWS: Final[dict[type, Any]] = {type(method({})): method for method in (dict.keys, dict.values, dict.items)}
_NATIVE_FORMATS: Final = frozenset("cbB?hHiIlLqQnNfd")
"""The item formats that `memoryview.cast` accepts."""
_NUMBER_KINDS: Final = "biufc"
"""The values of `dtype.kind` for booleans and numbers."""


def with_whole_base(value: Any) -> tuple[Any, ...]:
    """Returns the value, and its base too if the value is an array that shows all of its base.

    For example, after `m = flat.reshape(2, 3)`, the base of `m[0]` is `flat` and not `m`. So a caller that looks for
    views of `m` must look for views of `flat` too."""
    is_whole_view = kind_of(value) is TypeKind.ARRAY and _stays_a_view(value) and value.nbytes == value.base.nbytes
    return (value, value.base) if is_whole_view else (value,)


def _stays_a_view(array: Any) -> bool:
    """Whether the array is a writable view of a contiguous array of plain data. NumPy's flag `forc` means
    "contiguous in Fortran or C order"."""
    base = array.base
    if not (type(base) is type(array) and array.size and array.flags.writeable and base.flags.forc):
        return False
    return not (array.dtype.hasobject or base.dtype.hasobject)  # their bytes are addresses


def reduce_dict_view(view: Any) -> Any:
    """Reduces `d.keys()` to the call `dict.keys(d)`, and likewise values and items. The view's one referent is `d`."""
    return _DICT_VIEWS[type(view)], tuple(cpython.referents(view))


def reduce_wrapper(view: Any) -> Any:
    """Reduces a `MappingProxyType`, or one row of a structured array. Their own pickles hold a copy of what they
    show."""
    if type(view) is not MappingProxyType:
        # `asarray` gives a view without dimensions of the row's memory, and indexing that with `()` gives the row.
        return getitem, (sys.modules["numpy"].asarray(view), ())
    [mapping] = cpython.referents(view)
    return (MappingProxyType, (mapping,)) if isinstance(mapping, dict) else NotImplemented


@dataclass(slots=True)
class ViewReducer:
    """Reduces the arrays and buffers of one pickler."""

    saves_bases: bool
    """Whether a writable view is saved with its base: True in the attributes, and False in a table's entry."""
    covers: Covers = field(default_factory=dict)
    """Empty in a value's first pickle. If the value is pickled again, the result of the first one's `find_covers`."""
    borrowers: list[Any] = field(default_factory=list)
    """The borrowers that the pickler has met. If there are any, pickling.py calls `find_covers` after the dump."""
    tracker_lists: dict[int, list[Any]] = field(default_factory=dict)
    """Kept here for pandas_blocks.py, which notes which blocks and indexes of pandas share their arrays."""
    pandas_copies: dict[int, Any] = field(default_factory=dict)
    """By the id of a view in a frame, the copy that pandas would pickle. The base of such a view is not saved."""
    _written: set[int] = field(default_factory=set)
    """The ids of the written arrays that own their memory."""

    def reduce_array(self, array: Any) -> Any:
        """Returns the reduction of a plain NumPy array, in one of the three ways at the head of this file.

        This skips the rules of kv/pickling/type_rules.py. A state may have thousands of small arrays, and looking up a
        rule takes longer than pickling such an array."""
        base = array.base
        if base is None:  # it owns its memory
            self._written.add(id(array))
        elif self.saves_bases and _stays_a_view(array) and id(array) not in self.pandas_copies and base.flags.writeable:
            # A view that brings its base into the pickle.
            return type(array), (array.shape, array.dtype, base, _offset(array, base), array.strides)
        elif id(base) in self._written and not base.dtype.hasobject:  # a view whose base is in the pickle already
            return _reduce_array_view(array, base, _offset(array, base))
        elif (reduction := self.reduce_buffer(array)) is not NotImplemented:  # a borrower with a cover
            return reduction
        else:  # saved as a copy
            array = self.pandas_copies.get(id(array), array)

        # The array is saved with its data.
        # NumPy returns the same reduction, but imports two modules for each array, which takes three times as long.
        dtype = array.dtype
        if dtype.kind in _NUMBER_KINDS and dtype.isnative and array.flags.c_contiguous:
            return _from_buffer(), (pickle.PickleBuffer(array), dtype, array.shape, "C")
        reduction = array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if len(reduction) == 2:  # a function and its arguments, without a separate state
            return reduction
        # NumPy's other pickle, as for dates and objects, loses the flags. It also gives the array its memory only after
        # the items, and an item may be a view of the array. So a load first creates the array with its memory, and then
        # calls `fill_array` with the state. The two Nones are a reduction's unused list items and dict items.
        keeps_strides = array.nbytes > 0 and (base is None or array.flags.forc)
        strides = array.strides if keeps_strides else None
        arguments = array.shape, array.dtype, None, 0, strides  # no buffer, and no offset
        numpy_state = reduction[2]
        return type(array), arguments, (numpy_state, array.flags.writeable), None, None, fill_array

    def reduce_buffer(self, obj: Any) -> Any:
        """Reduces an object that may be a borrower. `NotImplemented`: the object's own pickle is the copy."""
        # `IN_DEFINITION`: the object belongs to a pickled class's code, such as a global variable, and not to the
        # state.
        if not may_borrow_memory(obj) or IN_DEFINITION.get():
            return NotImplemented
        if type(obj) is memoryview or is_array(obj):
            reject_mapped_array(obj)  # raises for a writable mapped file, which a loaded copy would not reach
        if type(obj) is memoryview and _needs_numpy(obj):
            import numpy as np  # noqa: PLC0415 - only for such a view

            return memoryview, (np.asarray(obj),)
        self.borrowers.append(obj)
        if self.covers:
            extent = extent_of(obj)
            cover, cover_address = self.covers.get((extent.start, extent.end), (obj, 0))
            if cover is not obj:  # otherwise the object has no cover, or is the cover itself
                return _reduce_as_view_of(cover, cover_address, extent)
        # No overlap is known, as always in the first pickle, so the object is saved as a copy.
        if type(obj) is memoryview:
            copy = bytes(obj) if obj.readonly else bytearray(obj)
            return new_buffer_view, (copy, 0, obj.nbytes, memoryview, obj.format)
        return NotImplemented

    def find_covers(self, pickler: pickle.Pickler) -> Covers:
        """Returns the covers of the borrowers that overlap."""
        covers: Covers = {}
        for extents in overlapping(self.borrowers, cpython.written_by(pickler)):
            cover = _cover_of(extents)
            for extent in extents:
                covers[extent.start, extent.end] = cover
        return covers


def _needs_numpy(view: memoryview) -> bool:
    """Whether a load has to build this view from a NumPy array."""
    return view.ndim != 1 or view.format not in _NATIVE_FORMATS or is_array(view.obj)


def _reduce_as_view_of(cover: object, cover_address: int, extent: Extent) -> Any:
    """Reduces the extent's buffer to a view of `cover`, the buffer that covers it."""
    buffer: Any = extent.buffer
    if is_array(buffer):
        return _reduce_array_view(buffer, cover, extent.address - cover_address)
    arguments = cover, extent.start - cover_address, extent.end - cover_address, type(buffer)
    if hasattr(buffer, "format"):  # a `memoryview`, and not a tensor's storage
        step = buffer.strides[0] // buffer.itemsize
        return new_buffer_view, (*arguments, buffer.format, step, buffer.readonly)
    return new_buffer_view, arguments


@cache
def _from_buffer() -> Any:
    """Returns the function by which NumPy's pickles create an array. A load wraps it in `load_as_owner`."""
    return sys.modules["numpy"].empty(1).__reduce_ex__(pickle.HIGHEST_PROTOCOL)[0]


def _cover_of(extents: list[Extent]) -> tuple[Any, int]:
    """Returns a buffer that covers these extents, and its address. That buffer is the saved object that owns their
    memory, or else just the memory between their ends."""
    start = extents[0].start
    end = max(extent.end for extent in extents)
    for extent in extents:
        if owner_of(extent.buffer) is extent.buffer and not is_tensor_storage(extent.buffer):
            return extent.buffer, extent.start
    owner = owner_of(extents[0].buffer)
    if is_array(owner) and owner.dtype.hasobject:  # its bytes are pointers, so the cover has to be a slice of its items
        items = owner.ravel("K")
        first = (start - items.ctypes.data) // items.itemsize
        last = (end - 1 - items.ctypes.data) // items.itemsize
        cover = items[first : last + 1]
        return cover, cover.ctypes.data
    memory = (ctypes.c_ubyte * (end - start)).from_address(start)
    return pickle.PickleBuffer(memory), start  # a load turns this buffer into a bytearray


def _offset(array: Any, base: Any) -> Any:
    """Returns how many bytes the view's first item is from the start of its base."""
    is_whole = array.nbytes == base.nbytes and array.flags.forc  # a shortcut, because `array.ctypes` is slow
    return 0 if is_whole or not array.size else array.ctypes.data - base.ctypes.data


def _reduce_array_view(array: Any, cover: Any, offset: int) -> Any:
    # With `hasobject`, the array's bytes are pointers, which mean nothing in another process. A load rebuilds them only
    # if the cover is an array of Python objects, and not for raw memory or `StringDType` (kind "T").
    if array.dtype.hasobject and (array.dtype.kind == "T" or not is_array(cover)):
        raise Rejected(f"it holds overlapping arrays of {array.dtype}", "give one of the arrays a copy()")
    arguments = type(array), array.flags.writeable, array.shape, array.dtype, cover, offset, array.strides
    if kind_of(array) is TypeKind.ARRAY:
        return new_array_view, arguments
    # A subclass has attributes, such as the mask of a masked array.
    return new_array_view, arguments, attributes_of(array), None, None, set_attributes


def load_as_owner(from_buffer: Any, *arguments: Any) -> Any:
    """Takes the place of NumPy's `_frombuffer` in a load. That function returns a view, which cannot be resized."""
    view = from_buffer(*arguments)
    array = view.copy("K")
    array.setflags(view.flags.writeable)
    return array
