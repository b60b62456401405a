"""Pickles, or rejects, the objects of other libraries whose own pickles leave something out.

For example, PyTorch pickles a parameter without its gradient, and `reduce_tensor` adds the gradient. Each function
returns what `__reduce__` would, or `NotImplemented` if the library's own pickle is complete. type_rules.py says which
class has which function. This file imports none of the libraries.

A function that ends in `_rule` is asked once for each class, and returns such a function, or None for a class that
needs none. A result `make, arguments, state, None, None, fill` means: the load calls `make(*arguments)`, and then
`fill(obj, state)`. stored_names.py has those functions.

In a durable state, a MuJoCo environment of Gymnasium continues its episode, and an environment whose simulation cannot
be pickled is rejected. So is an `rtree.Index`, which would come back empty, and a writable view of a mapped file,
because the file is not part of the commit. A read-only map is saved as a copy.
"""

from __future__ import annotations

import mmap
import operator
import pickle
import sys
from annotationlib import Format, ForwardRef
from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from raft_actors.kv.pickling.stored_names import (
    fill_object,
    fill_tensor,
    memory_of,
    new_hook_holder,
    new_object,
    new_storage,
    raise_graph_lost,
    set_attributes,
    step_for_scheduler,
    typed_storage,
    untyped_storage,
)
from raft_actors.kv.pickling.subclasses import PICKLE_METHODS, attributes_of, overridden


class Rejected(Exception):
    """A rule forbids a value. The message continues "the value cannot be saved:", and never quotes the value."""

    def __init__(self, reason: str, advice: str | None = None) -> None:
        """`advice`: what a durable actor's error recommends instead of `transient=`."""
        super().__init__(reason)
        self.advice = advice


# -- annotations ------------------------------------------------------------------------------------------------------


def reduce_forward_reference(reference: Any) -> Any:
    """Keeps only the text of an annotation that was not defined yet, as a dataclass's field `next: Node` is inside
    `Node`. Its own pickle would hold every global variable of the script."""
    if reference.__globals__ is None:  # an annotation in quotes
        return NotImplemented
    make = partial(ForwardRef, module=reference.__forward_module__, is_class=reference.__forward_is_class__)
    return make, (reference.evaluate(format=Format.STRING),)


# -- ctypes and NumPy -------------------------------------------------------------------------------------------------


def reduce_array_class(cls: Any) -> Any:
    """Stores a ctypes class such as `c_int * 4` as that multiplication. The class is in no module, and cloudpickle's
    definition of it cannot be loaded."""
    if hasattr(cls, "_length_") and cls is cls._type_ * cls._length_:
        return operator.mul, (cls._type_, cls._length_)
    return NotImplemented


def reject_mapped_array(array: Any) -> Any:
    """Raises `Rejected` for a writable array or `memoryview` in a mapped file or in shared memory. A loaded one would
    be a copy, whose changes no longer reach the file or the other process."""
    owner = array if (not array.readonly if type(array) is memoryview else array.flags.writeable) else None
    while owner is not None:
        if type(owner).__name__ == "memmap" and owner.mode == "c":  # copy on write: no change reaches the file anyway
            break
        if isinstance(owner, mmap.mmap):
            raise Rejected(
                "it holds a writable array in a mapped file or in shared memory, and a restart would write to a copy",
                'open the file with mode="r", or keep numpy.array(...) of the array',
            )
        owner = owner.obj if type(owner) is memoryview else getattr(owner, "base", None)
    return NotImplemented


# -- PyTorch ----------------------------------------------------------------------------------------------------------

_TENSOR_HOOKS: Final = ("_backward_hooks", "_post_accumulate_grad_hooks")


def reduce_tensor(tensor: Any) -> Any:
    """Adds the gradient and the hooks. An autograd graph cannot be saved, so a hook raises if the graph is needed."""
    gradient = tensor.grad if tensor.is_leaf or tensor.retains_grad else None
    hooks = {name: by_id for name in _TENSOR_HOOKS if (by_id := getattr(tensor, name, None))}
    if not tensor.is_leaf:
        hooks = {"_backward_hooks": OrderedDict({-1: raise_graph_lost})}
    if gradient is None and not hooks:
        return NotImplemented
    if tensor._backward_hooks and type(twin := tensor.detach()) is type(tensor):
        vars(twin).update(vars(tensor))
        tensor = twin.requires_grad_(tensor.requires_grad)  # for the original, PyTorch would warn of lost hooks
    make, arguments, *rest = tensor.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if any(each is not None for each in rest):  # a subclass that pickles itself in another way
        return NotImplemented
    return new_hook_holder, (_last_hook_id(hooks), make, *arguments), (gradient, hooks), None, None, fill_tensor


def reduce_storage(storage: Any) -> Any:
    """Keeps `weights` and `weights[:10]` in one memory.

    Each tensor pickles a new `TypedStorage`, which would write its own copy of the data. The `UntypedStorage` inside is
    the same object for both tensors, so a pickler writes that object once."""
    torch = sys.modules["torch"]
    if type(storage) is torch.TypedStorage:
        return typed_storage, (torch.TypedStorage, storage._untyped_storage, storage.dtype)
    if type(storage) is torch.UntypedStorage:
        if storage.device.type == "cpu" and storage.nbytes() and storage.data_ptr():
            # PyTorch's own pickle copies the memory twice, and holds an address that differs in each process.
            return new_storage, (torch.UntypedStorage, pickle.PickleBuffer(memory_of(storage)))
        return untyped_storage, typed_storage(torch.TypedStorage, storage, torch.uint8).__reduce__()
    return NotImplemented


def reduce_module(module: Any) -> Any:
    """Keeps the ids of a module's hooks from being given out again after a load. The hooks are in the pickle anyway."""
    if (last_hook_id := _last_hook_id(vars(module))) < 0:
        return NotImplemented
    make, arguments, *rest = module.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return new_hook_holder, (last_hook_id, make, *arguments), *rest


def optimizer_rule(cls: type, base: type) -> Callable[[Any], Any] | None:
    """An optimizer's pickle has three attributes. The rule adds the others: the hooks, and those of a subclass."""
    return None if overridden(cls, base) & (PICKLE_METHODS - {"__setstate__"}) else _reduce_optimizer


def _reduce_optimizer(optimizer: Any) -> Any:
    state = optimizer.__getstate__()
    others = {name: value for name, value in vars(optimizer).items() if name not in state}
    if hasattr(others.get("step"), "_wrapped_by_lr_sched"):  # its weak reference cannot be pickled
        others["step"] = partial(step_for_scheduler, optimizer)
        others["step"]._wrapped_by_lr_sched = True
    arguments = _last_hook_id(others), new_object, type(optimizer), object
    return new_hook_holder, arguments, (state, others), None, None, fill_object


def _last_hook_id(attributes: Mapping[str, Any]) -> int:
    """Returns the highest id among the hooks in these attributes; -1 if there are none."""
    hooks = [value for name, value in attributes.items() if type(value) is OrderedDict and name.endswith("_hooks")]
    return max((key for by_id in hooks for key in by_id if type(key) is int), default=-1)


# -- Gymnasium and Rtree ----------------------------------------------------------------------------------------------


def environment_rule(cls: type, base: type) -> Callable[[Any], Any] | None:
    """`EzPickle` saves only the constructor's arguments, and the rule saves the attributes.

    MuJoCo's simulation can be pickled. A simulation that cannot raises an error, instead of silently starting a new
    episode after a restart."""
    return None if overridden(cls, base) & PICKLE_METHODS else _reduce_to_attributes


def reduce_renderer(renderer: Any) -> Any:
    """Leaves out the windows and graphics contexts, which the next `render()` opens again."""
    return _reduce_to_attributes(renderer, viewer=None, _viewers={})


def _reduce_to_attributes(obj: Any, **replaced: Any) -> Any:
    return new_object, (type(obj), object), attributes_of(obj) | replaced, None, None, set_attributes


def index_rule(cls: type, base: type) -> Callable[[Any], Any] | None:
    """The pickle of an R-tree has the tree's settings, and not its items."""
    return None if overridden(cls, base) & PICKLE_METHODS else _reject_index


def _reject_index(_index: Any) -> Any:
    raise Rejected(
        "it holds an rtree Index, whose pickle has none of its items",
        "keep the items in a list, and build the index from that list",
    )
