"""Keeps a trial load from changing the living object.

Before a value of a new class is committed, its pickle is loaded once, to prove that a restart could load it. That trial
makes a copy, and runs the copy's code. So a `TrialPlaceholder` takes the place of three kinds of objects:

- The durable object and its bound methods. A copy's `__setstate__` could subscribe to that object a second time.
- An object with a `__del__`. Its copy could delete the original's temporary file.
- An object that fails to load because it has used a placeholder. That object counts as loadable, and the trial
  continues with the other objects.

A copy's `__setstate__` could also call `kv.send` or `kv.cancel_timer`. These find the durable object without a
reference, so no placeholder would stop them. Therefore they call `require_no_trial`.

For example, a saved `Widget` has a `__setstate__` that calls `self.owner.subscribe(self)`. pickling.py loads the pickle
inside `on_trial`, with a placeholder as `owner`. Reading `subscribe` raises a `TypeError`. `substitute_for` recognises
that error, so the load starts again, with a slower unpickler that makes the widget a placeholder too.

The use of a placeholder ends that `__setstate__`, so a mistake further down shows only at a restart or in a crash test.
The user's code must let the placeholder's `TypeError` pass, because any other error rejects the value. A placeholder
notices `isinstance`, `==` and a dict lookup, but not `type()`, `id()` or `is`. Of an object that a placeholder
replaces, only the contents are checked. The slower unpickler makes it worthwhile to keep large data in a `kv.Table`.

If a saved value has its own `__setstate__` or `__hash__`, each call that changes the value also loads a copy on trial.
Such methods therefore run often, and should not touch globals or files.
"""

from __future__ import annotations

import contextlib
import copyreg
import io
import pickle
import threading
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from raft_actors.addons.durable_actors.store import reduce_by_rule


class _ThreadState(threading.local):
    open_trials = 0
    actor: object = None
    """The placeholder for the durable object in the innermost trial."""


_THIS_THREAD: Final = _ThreadState()


@contextlib.contextmanager
def on_trial(actor: object = None) -> Iterator[None]:
    """Marks the block as a load whose result is dropped. `actor`: the placeholder for the durable object. None: this
    load has no such placeholder."""
    outer_actor = _THIS_THREAD.actor
    _THIS_THREAD.actor = actor
    _THIS_THREAD.open_trials += 1
    try:
        yield
    finally:
        _THIS_THREAD.open_trials -= 1
        _THIS_THREAD.actor = outer_actor


def require_no_trial() -> None:
    """In a trial load, raises what the use of a placeholder raises."""
    if _THIS_THREAD.open_trials:
        raise TypeError(f"in a trial load, the durable object is a {TrialPlaceholder.__name__}")


def has_finalizer(kind: type) -> bool:
    """Whether a dropped copy of such an object would run a `__del__` that may harm the original."""
    return hasattr(kind, "__del__") and kind not in (io.StringIO, io.BytesIO)  # these own nothing but memory


def reduce_to_placeholder(obj: Any, *, is_state: bool) -> Any:
    """Returns a reduction (as `__reduce__` does) that loads as a `TrialPlaceholder`. The object's contents become the
    placeholder's state, so the trial still loads those. `is_state`: False if the object is in a call's result.

    reductions.py calls this for an object with a finalizer, when it writes a pickle for a trial."""
    # Find the object's ordinary reduction: by a `kv.TypeRule` or a built-in rule, by `copyreg`, or by its own method.
    reduction = reduce_by_rule(obj, is_state=is_state)
    if reduction is NotImplemented:
        reducer = copyreg.dispatch_table.get(type(obj))
        reduction = reducer(obj) if reducer else obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if isinstance(reduction, str):  # the name of a global variable, which a load does not copy
        return reduction
    # Elements 1 to 4 of a reduction: the constructor's arguments, the state, a list's items, and a dict's items.
    contents = list(reduction[1:3])
    for items in reduction[3:5]:  # an iterator, or None
        contents.append(list(items) if items else [])
    return TrialPlaceholder, (), contents


def is_due_to_placeholder(failure: BaseException | None) -> bool:
    """Whether a load has failed because some `__setstate__` or constructor needed the real object."""
    if failure is None:
        return False
    return TrialPlaceholder.__name__ in str(failure) or is_due_to_placeholder(failure.__context__)


def substitute_for(failure: Exception) -> TrialPlaceholder | None:
    """Returns a placeholder for the object whose load has raised `failure`, or None if a restart would fail too."""
    return TrialPlaceholder() if is_due_to_placeholder(failure) else None


class TrialPlaceholder:
    """Takes an object's place in a trial load, and ignores its state. Any other use raises an error that names this
    class, which is how `is_due_to_placeholder` recognises the error. Even `isinstance` can raise that error, because it
    reads `__class__`."""

    def __getattribute__(self, name: str) -> Any:
        if name != "__setstate__":
            raise TypeError(f"a {type(self).__name__} has no {name}")
        return lambda _: None

    def __call__(self, *_: object, **__: object) -> NoReturn:
        """Lets a placeholder stand for a bound method: `functools.partial` accepts only a callable."""
        raise TypeError(f"a {type(self).__name__} cannot be called")

    def __eq__(self, other: object) -> bool:
        _require_comparable(self)
        return self is other

    def __hash__(self) -> int:
        _require_comparable(self)
        return id(self)


def _require_comparable(placeholder: TrialPlaceholder) -> None:
    """Raises if this is the placeholder of the durable object.

    Suppose that a `__setstate__` runs `REGISTRY[self.owner]`. That lookup needs the real object, so it has to fail with
    an error that `is_due_to_placeholder` recognises. Other placeholders may be compared and hashed. Otherwise every set
    of bound methods would fail to load, and need the second, slower attempt."""
    if placeholder is _THIS_THREAD.actor:
        raise TypeError(f"a {TrialPlaceholder.__name__} cannot be compared or hashed")
