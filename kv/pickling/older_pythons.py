"""Loads the objects of the standard library whose pickles have changed since Python 3.11, and stored code
that names a module of ours that is gone.

pickles.py asks `find` for each name in a pickle. bytecode.py deals with an older Python's code, and new_fields.py with
the attributes that a standard class has gained.
"""

from __future__ import annotations

import annotationlib
import dataclasses
import itertools
import pickle
import sys
from collections.abc import Callable, Iterable
from functools import partial
from operator import length_hint
from typing import Any, Final, NoReturn

from raft_actors._renamed import current_module
from raft_actors.kv import cpython
from raft_actors.kv.errors import PythonMismatch


class Cycle(itertools.cycle):  # type: ignore[type-arg]
    """Has the `__setstate__` that `itertools.cycle` has lost."""

    def __setstate__(self, state: tuple[list[Any], bool]) -> None:
        seen, has_seen_all = state
        source, own = cpython.cycle_parts(self)
        # If the cycle has seen all items, the source has the rest of this round, which the cycle will add again.
        own.extend(seen[: len(seen) - length_hint(source)] if has_seen_all else seen)


class _ForwardRef:
    """Becomes today's `ForwardRef`, an annotation in quotes, which has other slots and allows no subclass."""

    __slots__ = annotationlib.ForwardRef.__slots__

    def __setstate__(self: Any, state: tuple[None, dict[str, Any]]) -> None:
        self.__class__ = annotationlib.ForwardRef
        self.__init__(state[1]["__forward_arg__"], module=state[1]["__forward_module__"])


def _class_of(marker: object) -> type:
    """Stands for the private class of a marker of `dataclasses`, which Python 3.15 has dropped."""
    return type("Marker", (), {"__new__": lambda _: marker})


_REPLACED: Final = {
    ("itertools", "cycle"): Cycle,
    ("typing", "ForwardRef"): _ForwardRef,
    ("dataclasses", "_MISSING_TYPE"): _class_of(dataclasses.MISSING),
    ("dataclasses", "_KW_ONLY_TYPE"): _class_of(dataclasses.KW_ONLY),
}


def find(module: str, name: str, import_: Callable[[str, str], Any]) -> Any:
    """Returns what a name in a pickle means on this Python."""
    try:
        return _REPLACED.get((module, name)) or import_(module, name)
    except (AttributeError, ModuleNotFoundError) as error:
        # A stored class may hold a private helper of its Python, as a `Protocol` does, that only foreign code calls.
        # Stored code of ours may likewise hold a helper from a module that is gone.
        if (module in sys.stdlib_module_names and name.startswith("_")) or _is_gone(module, error):
            return partial(reject_removed, f"{module}.{name}")
        raise


def import_if_present(subimport: Callable[[str], Any], module: str) -> Any:
    """Imports a stored module, or returns None if it is one of ours that is gone. With a function that uses a package,
    cloudpickle stores each submodule that has the name of any attribute in the function, as in `self.config`."""
    try:
        return subimport(current_module(module))
    except ModuleNotFoundError as error:
        if not _is_gone(module, error):
            raise


def _is_gone(module: str, error: AttributeError | ModuleNotFoundError) -> bool:
    return isinstance(error, ImportError) and all(str(x).startswith("raft_actors.") for x in (module, error.name))


def reject_removed(name: str, *_: Any, **__: Any) -> NoReturn:
    raise PythonMismatch(f"the value needs {name}, which this version of Python or raft-actors lacks: write a new one")


def explain(failure: Exception, classes: Iterable[type]) -> None:
    """Raises `PythonMismatch` if a load has failed because an iterator among the `classes` takes no state any more."""
    names = sorted({cls.__name__ for cls in classes if cls.__module__ == "itertools"} - {"count"})
    if names and (isinstance(failure, pickle.UnpicklingError) or getattr(failure, "name", None) == "__dict__"):
        raise PythonMismatch(
            f"the value holds an iterator of itertools ({', '.join(names)}), which Python 3.14 and later cannot load: "
            "write a new value, or let the Python that has stored the iterator replace it with a list"
        ) from failure
