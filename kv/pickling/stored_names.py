"""The functions that pickles call when a rule has written them. raft_actors/_stored_names.py lists them.

For example, a subclass of `Counter` is pickled as a call of `new_object` and a call of `fill_container`, and every
later release has to find both. The rules are in type_rules.py.
"""

from __future__ import annotations

import sys
from random import Random
from types import MemberDescriptorType
from typing import Any

from raft_actors.kv.errors import ValueUnreadable


def new_object(cls: Any, base: Any, *arguments: Any) -> Any:
    """Creates an instance of `cls` as `base(*arguments)` would, without the constructor of `cls`."""
    obj = base.__new__(cls, *arguments)
    if base.__init__ is not object.__init__ and base is not Random:  # whose `__init__` calls the `seed` of `cls`
        base.__init__(obj, *arguments)
    return obj


def member_named(enum: Any, name: str) -> Any:
    """Is `enum[name]`, without the `__getitem__` of the enum's metaclass."""
    return enum.__members__[name]


def new_record(cls: Any, fields: dict[str, Any]) -> Any:
    """Creates and fills a record in one step, so the fields must not lead back to the record."""
    return fill_record(object.__new__(cls), fields)


def fill_record(record: Any, fields: dict[str, Any]) -> Any:
    """Fills and returns a frozen dataclass with slots. A field that the class no longer has is left out."""
    cls = type(record)
    set_attributes(record, {name: x for name, x in fields.items() if cls.__dictoffset__ or hasattr(cls, name)})
    return record


def set_attributes(obj: Any, attributes: dict[str, Any]) -> None:
    """Runs no `__setattr__`, `__setstate__` or property."""
    for name, value in attributes.items():
        if name == "__dict__" or type(getattr(type(obj), name, None)) is MemberDescriptorType:
            object.__setattr__(obj, name, value)
        else:
            vars(obj)[name] = value


def fill_object(obj: Any, saved: tuple[Any, dict[str, Any]]) -> None:
    """`saved`: the argument of `__setstate__` or None, and the attributes which that argument lacks."""
    state, attributes = saved
    set_attributes(obj, attributes)
    if state is not None:
        obj.__setstate__(state)


def fill_container(container: Any, saved: tuple[Any, list[Any], Any]) -> None:
    """`saved`: the standard class whose methods insert the items, the items, and the container's own state.

    The items of a dict are its keys and values in turn."""
    base, items, state = saved
    if issubclass(base, dict):
        for key, value in zip(items[::2], items[1::2], strict=True):
            base.__setitem__(container, key, value)
    else:
        (base.update if base is set else base.extend)(container, items)
    if state is not None:
        getattr(type(container), "__setstate__", set_attributes)(container, state)


# -- NumPy, buffers and pandas ----------------------------------------------------------------------------------------


def fill_array(array: Any, saved: tuple[Any, bool]) -> None:
    """`saved`: the state in NumPy's own pickle, and whether the array is writable."""
    (copy := type(array)(0)).__setstate__(saved[0])
    array[...] = copy
    array.setflags(saved[1])


def new_array_view(cls: Any, is_writable: bool, shape: Any, dtype: Any, root: Any, *place: Any) -> Any:
    """Returns an array in the memory of `root`. `place`: the offset in bytes, and the strides."""
    numpy = sys.modules["numpy"]
    if not isinstance(root, numpy.ndarray):
        root = numpy.frombuffer(root, "B")  # unlike `ndarray`, this keeps a bytearray from being resized
    was_writable = root.flags.writeable
    root.setflags(was_writable or is_writable)  # a view that is older than the root's flag can still write
    view = numpy.ndarray.__new__(cls, shape, dtype, numpy.asarray(root).ravel("K"), *place)
    view.setflags(is_writable)
    root.setflags(was_writable)
    return view


def new_buffer_view(
    root: Any, start: int, end: int, cls: Any, item: Any = "B", step: int = 1, is_read_only: bool = False
) -> Any:
    """Returns a `memoryview` or an `UntypedStorage` of these bytes of `root`. `item`: the format of an item."""
    if hasattr(root, "dtype"):
        root = new_array_view(sys.modules["numpy"].ndarray, not is_read_only, root.nbytes, "B", root)
    view = memoryview(root).cast("B")[start:end].cast(item)[::step]
    if cls is memoryview:
        return view.toreadonly() if is_read_only else view
    return sys.modules["torch"].frombuffer(view, dtype=sys.modules["torch"].uint8).untyped_storage()


def references_of(holder: Any) -> tuple[Any, Any]:
    """Returns the block or index, and the object in which pandas lists who shares its array; None if there is none."""
    holder = holder.blocks[0] if hasattr(holder, "blocks") else holder
    return holder, holder.refs if hasattr(holder, "refs") else getattr(holder, "__dict__", {}).get("_references")


def fill_holder(holder: Any, saved: tuple[Any, list[Any]]) -> None:
    """`saved`: the state in the pickle of pandas, and a list in which the first holder puts the common references."""
    state, group = saved
    if state is not None:
        getattr(type(holder), "__setstate__", set_attributes)(holder, state)
    holder, own = references_of(holder)
    if own is not None:
        group[:] = group or [type(own)()]
        is_block = hasattr(holder, "refs")
        setattr(holder, "refs" if is_block else "_references", group[0])
        (group[0].add_reference if is_block else group[0].add_index_reference)(holder)


# -- PyTorch ----------------------------------------------------------------------------------------------------------


def fill_tensor(tensor: Any, saved: tuple[Any, dict[str, Any]]) -> None:
    """`saved`: the gradient, and the dicts of hooks by attribute."""
    tensor.grad, hooks = saved
    for name, by_id in hooks.items():
        setattr(tensor, name, by_id)


def typed_storage(cls: Any, memory: Any, dtype: Any) -> Any:
    """Wraps an `UntypedStorage` in a `TypedStorage`, without the warning that the latter is deprecated."""
    return cls(wrap_storage=memory, dtype=dtype, _internal=True)


def untyped_storage(make: Any, arguments: tuple[Any, ...]) -> Any:
    """Returns the memory of the `TypedStorage` that `make(*arguments)` loads."""
    return make(*arguments)._untyped_storage


def new_storage(cls: Any, data: bytearray) -> Any:
    """Returns an `UntypedStorage` with a copy of the data. A storage around the data itself could not be resized."""
    storage = cls(len(data), device="cpu")
    memory_of(storage)[:] = data
    return storage


def memory_of(storage: Any) -> memoryview:
    """Returns the memory of an `UntypedStorage` on the CPU. `Tensor.numpy()` would forbid every later `resize_()`."""
    import ctypes  # noqa: PLC0415 - only for tensors

    memory: Any = (ctypes.c_ubyte * storage.nbytes()).from_address(storage.data_ptr())
    memory.owner = storage
    return memoryview(memory).cast("B")


def new_hook_holder(last_hook_id: int, make: Any, *arguments: Any) -> Any:
    """Returns `make(*arguments)`, and moves PyTorch's counter of hook ids beyond `last_hook_id`. Each process numbers
    its hooks from 0, so a new hook would otherwise replace a loaded one."""
    handle = sys.modules["torch"].utils.hooks.RemovableHandle
    handle.next_id = max(handle.next_id, last_hook_id + 1)
    return make(*arguments)


def step_for_scheduler(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    """The `step` of a loaded optimizer that has a scheduler. The scheduler warns unless it learns of the step."""
    optimizer._opt_called = True
    return type(optimizer).step(optimizer, *args, **kwargs)


def raise_graph_lost(_gradient: Any) -> None:
    """The backward hook of a loaded tensor that was part of an autograd graph."""
    raise ValueUnreadable(
        "backward() has reached a tensor from before the actor's restart, whose autograd graph could not be saved: "
        "keep the inputs in the attribute, and run the forward pass in the call that runs backward()"
    )
