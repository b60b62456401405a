"""Warns, before any crash, of a value that would come back changed.

A library's `__getstate__` may leave out a part of its object, and no error says so. Such a difference is a *loss*.
A dirty check asks `LossCheck` whether to look for losses, which is due at commits 1, 2, 4, 8 and so on.
`warn_of_losses` then pickles and loads the values once more, and differences.py compares each copy with the live value.

The same pass warns of a global object that a load would replace by a copy, such as `MISSING = object()`
(module_globals.py).

A new class in the state causes a check too. The smallest attributes are checked first, and each class is reported once.

The check loads a copy of up to 16 MiB of the state, and misses losses in private attributes and extension types. The
cure for a loss is a type rule, in `@kv.durable(types=[rule])`.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from itertools import chain
from typing import Any, Final

from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.trials import TrialPlaceholder, has_finalizer, on_trial
from raft_actors.addons.durable_actors.state.warnings import module_globals
from raft_actors.addons.durable_actors.state.warnings.differences import (
    DATA,
    Difference,
    decides_its_pickle,
    differences,
)
from raft_actors.addons.durable_actors.store import IN_DEFINITION, is_compared, new_pickler, unpickle

BYTES_MAX: Final = 16 * 1024 * 1024
"""The most that one check pickles and loads."""
ENTRIES_MAX: Final = 10
"""The most entries of a table that one check compares."""
CLASSES_MAX: Final = 100
"""Each new class in the state causes a check, up to this many classes (state/objects/pickling.py stops counting there).
The limit is for programs that make a new class in every call."""

_COPIED: Final = (*DATA, TypeKind.CODE, TypeKind.FUNCTION, TypeKind.DICT_VIEW)
"""The kinds of objects that `_Copier` copies. It puts a placeholder for any other object."""


class LossCheck:
    """Decides when to check the attributes of one object, or the entries of one table."""

    def __init__(self) -> None:
        self._dirty_checks = 0
        self._commits = 0
        """The dirty checks that have found a change."""
        self._classes = 0
        """The `class_count` of the last dirty check."""

    def is_due(self, class_count: int, *, has_changed: bool) -> bool:
        """Counts a dirty check, and returns whether to look for losses. `class_count`: the classes seen so far.

        That is due for a new class, and when the count of the dirty checks or of the commits reaches a power of two.
        Dirty checks without a change count too, because a change that the pickle misses causes no commit."""
        self._dirty_checks += 1
        if has_changed:
            self._commits += 1
        has_new_class = self._classes < class_count
        self._classes = class_count
        is_power_of_two = self._dirty_checks.bit_count() == 1 or (has_changed and self._commits.bit_count() == 1)
        return class_count > 0 and (is_power_of_two or has_new_class)


def warn_of_losses(values: Iterable[tuple[str, Any]], actor: object) -> None:
    """Warns once for each class whose pickle loses something, and for each attribute that holds a global's copy."""
    for loss in find_losses(values, actor):
        if loss.cause is None:
            # No class on the path has its own pickle methods, so nothing was lost: a thread has changed the live value.
            continue
        if loss.cause in module_globals.WARNINGS:  # a copied global, whose class is the `cause`
            attribute = loss.path.partition("[")[0]  # without an entry's key
            warn_once(module_globals.WARNINGS[loss.cause], attribute, loss.how)
        elif loss.path.endswith(".grad_fn"):  # a PyTorch tensor
            warn_once(
                "a restart of %s would lose the autograd graph of %s: keep the tensor's detach() there, and run the "
                "forward pass in the call that runs backward()",
                type(actor).__name__,
                loss.path.removesuffix(".grad_fn"),
            )
        elif not loss.cause.__module__.startswith("raft_actors."):  # our classes omit only what belongs to a process
            warn_once(
                "the pickle of %s is incomplete, so a restart would change the state: %s. Pass types=[kv.TypeRule(cls, "
                "save=..., load=...)] to kv.durable, or kv.TypeRule(cls, compare=False) if the difference is harmless",
                f"{loss.cause.__module__}.{loss.cause.__qualname__}",
                str(loss),
            )


def find_losses(values: Iterable[tuple[str, Any]], actor: object) -> Iterator[Difference]:
    """Yields what the pickles of these named values lose. Stops at `BYTES_MAX`, so pass the small values first."""
    live = {}
    copies = {}
    copier = _Copier(actor)
    for name, value in values:
        try:
            copies[name] = copier.copy(name, value)
            live[name] = value
        except _TooLarge:
            break
        except Exception:  # a `__setstate__` may need the object behind a placeholder
            continue
    return chain(copier.copied_globals, differences(live, copies))


class _TooLarge(Exception):
    """The check has pickled `BYTES_MAX` bytes."""


class _Copier:
    """Pickles and loads a value, with a placeholder for each object that is not safe to copy, such as a lock or the
    actor itself. So no `__setstate__` of a copy reaches the live actor.

    The copier is both the file of its pickler (`write`), and the pickler's hook for each object (`reduce`)."""

    def __init__(self, actor: object) -> None:
        self.copied_globals: list[Difference] = []
        self._actor = actor
        self._name = ""
        """The name of the value that is being copied."""
        self._bytes_left = BYTES_MAX
        self._file = io.BytesIO()
        self._has_own_pickling: dict[type, bool] = {}
        """The classes in the value that is being copied, and whether each has pickle methods of its own."""

    def copy(self, name: str, value: Any) -> Any:
        """Returns the value after pickling and loading it, or the value itself if its pickle cannot lose anything."""
        if type(value) in SCALARS:
            return value
        self._name = name
        self._file = io.BytesIO()
        self._has_own_pickling = {}
        with _COPIER.set(self):
            new_pickler(self, _reduce, is_state=True).dump(value)  # type: ignore[arg-type]
        if not any(self._has_own_pickling.values()):
            return value
        with on_trial():
            return unpickle(self._file.getvalue())

    def write(self, data: Any) -> None:
        view = memoryview(data)
        self._bytes_left -= view.nbytes
        if self._bytes_left < 0:
            raise _TooLarge
        self._file.write(view.tobytes("A"))

    def reduce(self, obj: Any) -> Any:
        """Replaces an object by a placeholder if its kind is not in `_COPIED`, or it is of the actor's class, has a
        finalizer that a copy would run, or has `kv.TypeRule(compare=False)`. `NotImplemented` lets pickle copy the
        object as usual."""
        cls = type(obj)
        if cls not in self._has_own_pickling:
            is_copied = kind_of(obj) in _COPIED and cls is not type(self._actor)
            if not is_copied or has_finalizer(cls) or not is_compared(cls):
                return TrialPlaceholder, ()
            self._has_own_pickling[cls] = decides_its_pickle(obj)
        # Skip the objects inside the pickled code of a class, such as the globals that its methods use. They are no
        # state: the next process normally uses its own class instead.
        if not IN_DEFINITION.get():
            how = module_globals.describe(obj, self._actor)
            if how:
                self.copied_globals.append(Difference(self._name, how, cls))
        return NotImplemented


_COPIER: Final[ContextVar[_Copier]] = ContextVar("durable loss check")
"""The copier that is at work. `new_pickler` caches a class for each hook, so the hook is one plain function."""


def _reduce(obj: Any) -> Any:
    return _COPIER.get().reduce(obj)
