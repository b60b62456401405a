"""Pickles a container of numbers, which is faster than comparing its items by identity, and as exact."""

from __future__ import annotations

import pickle
from typing import Any, Final

from raft_actors.kv.durable_actors.state.pieces import PieceFile, Pieces

NUMBERS: Final = frozenset({type(None), bool, int, float})
"""A pickler does not count these among its objects. So they are quick to pickle, and change no other pickle."""


class _BuiltInPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        raise pickle.PicklingError(type(obj))


def pickle_built_in(container: Any) -> Pieces | None:
    """Returns None if the container has anything but built-in data. Runs no code of the user."""
    try:
        _BuiltInPickler(file := PieceFile()).dump(container)
    except (pickle.PicklingError, RecursionError):
        return None
    return file
