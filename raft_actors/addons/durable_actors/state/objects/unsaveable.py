"""Explains to the user why a value of a durable actor cannot be saved, and what to do about it.

For example, a method assigns an open socket to `self.socket`. The pickler's exception becomes an `Unsaveable`, and
`cannot_be_saved` builds a `TypeMismatch` that names the attribute and the cause, and advises `transient=("socket",)`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from raft_actors.addons.durable_actors.store import Rejected
from raft_actors.common.signatures import annotation_advice
from raft_actors.kv.errors import TypeMismatch

_SEPARATE: Final = "keep what cannot be saved in an attribute of its own, and list only that one in transient="
_TRANSIENT_LOSES: Final = (
    ". A restart loses the contents of a transient attribute, so also list the attributes that derive from it, such as "
    "a port, and let __setstate__ rebuild whatever a method has put there and later calls need"
)


class Unsaveable(Exception):
    """A value cannot be pickled, or its pickle cannot be loaded.

    A cause of the class `Rejected` has a reason in the library's own words, and can give `advice`. Without advice,
    `cannot_be_saved` chooses a general cure."""

    def __init__(self, position: int, cause: Exception) -> None:
        self.position = position
        """The index of the value among those that were pickled together."""
        if isinstance(cause, RecursionError) or isinstance(cause.__cause__, RecursionError):
            cause = Rejected("it is nested too deeply", "keep the objects in a flat dict, and link them by their ids")
        elif type(cause) is RuntimeError and str(cause).endswith("during iteration"):
            cause = Rejected(
                "it has changed while it was pickled", "let a thread change it only inside `with kv.atomic(self):`"
            )
        self.reason = str(cause) if isinstance(cause, Rejected) else f"{type(cause).__name__}: {cause!s:.200}"
        self.advice = cause.advice if isinstance(cause, Rejected) else annotation_advice(cause)


def cannot_be_saved(failures: Mapping[str, Unsaveable], dispensable: Mapping[str, str] | None = None) -> TypeMismatch:
    """Returns one error for all the failures, which are keyed by a description such as "the attribute Server.socket".

    `dispensable`: maps a description to the attribute's name, if the attribute holds no data that a call has put there.
    Only for such an attribute is the user told to list it in `transient=`. For any other attribute, a restart would
    then lose the data, so the advice is to move the unsaveable part into an attribute of its own."""
    names = dispensable or {}
    problems = "; ".join(f"{what} cannot be saved ({failure.reason})" for what, failure in failures.items())
    transient = [names[what] for what, failure in failures.items() if what in names and not failure.advice]
    cures = []
    for what, failure in failures.items():
        if failure.advice:
            cure = failure.advice
        elif what in names:
            cure = _leave_out(transient)
        else:
            cure = _SEPARATE
        if cure not in cures:
            cures.append(cure)
    advice = "; ".join(cures)
    if "transient=" in advice:
        advice += _TRANSIENT_LOSES
    return TypeMismatch(f"{problems}: {advice}")


def _leave_out(names: Collection[str]) -> str:
    return f"add transient={tuple(names)} to @kv.durable".replace("'", '"')
