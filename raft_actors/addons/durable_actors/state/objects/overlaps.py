"""Finds the arrays, buffers and tensors in a pickle that show the same memory, so that views.py can keep them together.

For example, `self.raw` is a `bytearray`, and `self.header = memoryview(self.raw)[:4]`. A write to `self.raw` changes
`self.header` too. Pickle does not know that, and would load two separate copies.

- A *buffer* is an object with a block of memory: a NumPy array, a `bytearray`, a `memoryview`, an array of `array` or
  `ctypes`, or the storage of a PyTorch tensor.
- A *borrower* is a buffer that may show another object's memory, as `self.header` does.
- The *owner* is the object to which the memory belongs, here `self.raw`.

`overlapping` serves views.py. `changing_together` and `overlapping_between` serve state/changes/aliases.py, which
rejects memory that two separate pickles share, such as an attribute and a table's entry.

NumPy and PyTorch are optional, so this file uses them only if the program has imported them.
"""

from __future__ import annotations

import pickle
import sys
from collections import Counter
from collections.abc import Buffer, Collection
from functools import lru_cache
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeGuard

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.objects import pandas_blocks
from raft_actors.addons.durable_actors.state.objects.kinds import CLASSES_MAX, imported

if TYPE_CHECKING:
    from numpy.typing import NDArray

COMPARED_MAX: Final = 32
"""Up to this many arrays with interleaved addresses are compared item by item. More count as overlapping."""


class _Device(Protocol):
    type: str


class TensorStorage(Protocol):
    """What this file uses of `torch.UntypedStorage`."""

    device: _Device

    def data_ptr(self) -> int: ...
    def nbytes(self) -> int: ...
    def resizable(self) -> bool: ...


class Extent(NamedTuple):
    """The addresses of a buffer's memory, from `start` up to but not including `end`."""

    start: int
    end: int
    address: int
    """The address of the first item. In a reversed view, such as `a[::-1]`, that item is not at the start."""
    buffer: object


# -- one buffer -------------------------------------------------------------------------------------------------------


def is_array(obj: object) -> TypeGuard[NDArray[Any]]:
    """Whether the object is a NumPy array, also of a subclass."""
    return isinstance(obj, getattr(sys.modules.get("numpy"), "ndarray", ()))


def is_tensor_storage(buffer: object) -> TypeGuard[TensorStorage]:
    return hasattr(buffer, "data_ptr")


@lru_cache(CLASSES_MAX)
def is_buffer(cls: type) -> bool:
    library_classes = imported("numpy.ndarray", "torch.UntypedStorage", "array.array", "ctypes.Array")
    return issubclass(cls, (memoryview, bytearray, *library_classes))


def buffers_among(objects: Collection[object]) -> list[Any]:
    # A state has many objects but few classes, so each class is tested only once.
    classes = set(map(type, objects))
    buffer_classes = set(filter(is_buffer, classes))
    if not buffer_classes:
        return []
    return [obj for obj in objects if type(obj) in buffer_classes]


def may_borrow_memory(buffer: object) -> bool:
    """Whether a buffer may show memory that it does not own, and that can change."""
    if is_tensor_storage(buffer):
        # PyTorch forbids resizing a storage that it shares with NumPy.
        return buffer.device.type == "cpu" and not buffer.resizable()
    if not is_array(buffer):
        return type(buffer) is memoryview
    if buffer.base is None:
        return False
    if buffer.flags.writeable:
        return True
    if type(buffer.base) is type(buffer) and buffer.base.flags.writeable:
        return True
    # Nothing writes to `bytes`, or to Ray's object store, which holds the arrays among a call's arguments.
    owner_class = type(owner_of(buffer))
    is_immutable = owner_class is bytes or owner_class.__module__.startswith("ray.")
    return not is_immutable


def owner_of(buffer: object) -> object:
    """Follows a chain of views to the object that owns the memory, which may be the buffer itself."""
    owner = buffer
    while True:
        base = owner.obj if type(owner) is memoryview else getattr(owner, "base", None)
        if base is None:
            break
        owner = base
    # Two arrays from `tensor.numpy()` have different tensors as their bases, but those tensors have one storage.
    if hasattr(owner, "untyped_storage"):
        return owner.untyped_storage()
    return owner


def extent_of(buffer: object) -> Extent:
    if is_tensor_storage(buffer):
        address = buffer.data_ptr()
        return Extent(address, address + buffer.nbytes(), address, buffer)

    view: NDArray[Any] | memoryview
    if is_array(buffer):
        view = buffer
        address = buffer.ctypes.data
    else:
        assert isinstance(buffer, Buffer)
        view = memoryview(buffer)
        address = cpython.address_of(buffer)

    start = address
    end = address + view.itemsize
    for length, stride in zip(view.shape or (), view.strides or (), strict=True):
        offset_of_last_item = (length - 1) * stride
        if offset_of_last_item < 0:
            start += offset_of_last_item
        else:
            end += offset_of_last_item
    if view.nbytes == 0:
        end = start
    return Extent(start, end, address, buffer)


def _is_writable(buffer: object) -> bool:
    if is_array(buffer):
        return buffer.flags.writeable
    return not getattr(buffer, "readonly", False)


# -- the buffers of one pickle ----------------------------------------------------------------------------------------


def overlapping(borrowers: list[object], saved: list[object]) -> list[list[Extent]]:
    """Returns the groups of buffers in which a write to one buffer changes another. Each group is sorted by address.

    `borrowers`: the pickle's borrowers. `saved`: all objects of the pickle."""
    groups = [group for group in _group_by_address(_candidates(borrowers, saved)) if _can_write_to_another(group)]
    if not groups:
        return []
    trackers = pandas_blocks.trackers_by_array(saved)
    return [group for group in groups if not _is_copied_on_write(group, trackers)]


def _candidates(borrowers: list[object], saved: list[object]) -> list[object]:
    """Returns the buffers whose addresses need comparing. Addresses are slow to get, so a buffer is a candidate only if
    another buffer has the same owner."""
    owners = [owner_of(buffer) for buffer in borrowers]
    buffer_count_by_owner = Counter(map(id, owners))
    borrower_classes = set(map(type, borrowers))
    if any(hasattr(cls, "data_ptr") for cls in borrower_classes):
        # A tensor from `torch.from_numpy` hides its owner, which may be any buffer.
        candidates = buffers_among(saved)
    else:
        candidates = buffers_among([obj for obj in saved if id(obj) in buffer_count_by_owner])
    buffer_count_by_owner.update(map(id, candidates))  # a saved owner shows its memory too

    for buffer, owner in zip(borrowers, owners, strict=True):
        if buffer_count_by_owner[id(owner)] > 1:
            candidates.append(buffer)
    without_repeats = {id(buffer): buffer for buffer in candidates}
    return list(without_repeats.values())


def _group_by_address(buffers: list[object]) -> list[list[Extent]]:
    """Goes through the buffers by address, and begins a new group after each gap. Leaves out empty buffers."""
    groups: list[list[Extent]] = []
    end_of_group = 0
    for extent in sorted(map(extent_of, buffers), key=lambda extent: extent.start):
        if extent.start == extent.end:
            continue
        if extent.start >= end_of_group:
            groups.append([])
        groups[-1].append(extent)
        end_of_group = max(end_of_group, extent.end)
    return groups


def _can_write_to_another(group: list[Extent]) -> bool:
    """Whether a write to one of these buffers can change another one. Overlapping addresses do not prove that: `a[::2]`
    and `a[1::2]` have no item in common."""
    buffers = [extent.buffer for extent in group]
    if len(buffers) < 2 or not any(map(_can_become_writable, buffers)):
        return False
    if len(buffers) > COMPARED_MAX or not all(map(is_array, buffers)):
        return True
    numpy = sys.modules["numpy"]
    return any(numpy.shares_memory(first, second) for first, second in combinations(buffers, 2))


def _can_become_writable(buffer: object) -> bool:
    """A program can set the flag `writeable` of an array that owns its memory."""
    return _is_writable(buffer) or (is_array(buffer) and buffer.base is None)


def _is_copied_on_write(group: list[Extent], trackers: dict[int, int]) -> bool:
    """Whether pandas knows that all these arrays share memory, and so copies an array before it writes to it.

    `trackers`: by the id of an array, the id of the object in which pandas lists the users of the array's memory."""
    found = {trackers.get(id(extent.buffer)) for extent in group}
    return len(found) == 1 and None not in found


# -- the buffers of separate pickles ----------------------------------------------------------------------------------


def changing_together(borrowers: list[object], saved: list[object]) -> list[list[object]]:
    """Like `overlapping`, for buffers in separate pickles, which a load would separate.

    The user gets an error for such a group, so this test is stricter: the group must have a buffer that code can write
    to now. A read-only array does not count, and neither does the array of a pandas index."""
    groups = overlapping(borrowers, saved) if borrowers else []
    if not groups:
        return []
    index_ids = set()
    for array in pandas_blocks.arrays_of_indexes(saved):
        index_ids.add(id(array))
        index_ids.add(id(owner_of(array)))

    changing = []
    for group in groups:
        buffers = [extent.buffer for extent in group]
        if any(_is_writable(buffer) and id(buffer) not in index_ids for buffer in buffers):
            changing.append(buffers)
    return changing


def overlapping_between(pickler: pickle.Pickler, borrowers: list[object], others: list[object]) -> list[object]:
    """Returns the pickler's buffers that overlap with a buffer outside its pickle.

    `borrowers`: the pickler's borrowers. `others`: the objects of other pickles."""
    other_buffers = buffers_among(others)
    if not other_buffers:
        return []
    all_borrowers = [*borrowers, *filter(may_borrow_memory, other_buffers)]
    if not all_borrowers:
        return []
    written = cpython.written_by(pickler)
    outside_ids = set(map(id, other_buffers)).difference(map(id, written))

    found = []
    for group in changing_together(all_borrowers, written + others):
        if any(id(buffer) in outside_ids for buffer in group):
            found += [buffer for buffer in group if id(buffer) not in outside_ids]
    return found
