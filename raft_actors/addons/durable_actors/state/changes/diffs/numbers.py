"""A fast check of whether a large container of numbers has changed: pickle the container, and compare the bytes.

For a list of 100,000 floats, that is faster than comparing the items by identity, and as exact. The pickler here
accepts only built-in data, so it runs no code of the user. container.py switches to this check once a container has
stayed unchanged for a while.
"""

from __future__ import annotations

import pickle
from typing import Any, Final

from raft_actors.addons.durable_actors.state.changes.pieces import PieceFile, Pieces

NUMBERS: Final = frozenset({type(None), bool, int, float})
"""The scalars that a pickler does not put into its memo. container.py uses the fast check only for these.

tracker.py uses this set too. An attribute's pickle refers to an object of an earlier attribute by its position in the
memo, and replacing one number by another shifts no such position."""


class _BuiltInPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        """Rejects the object. Python calls this hook for everything but its built-in scalars and containers."""
        raise pickle.PicklingError(type(obj))


def pickle_built_in(container: Any) -> Pieces | None:
    """Returns the container's pickle, or None if it has anything but built-in data. Runs no code of the user."""
    try:
        file = PieceFile()
        _BuiltInPickler(file).dump(container)
    except pickle.PicklingError, RecursionError:
        return None
    return file
