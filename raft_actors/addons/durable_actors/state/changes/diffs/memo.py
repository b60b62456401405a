"""Makes an attribute's pickle hold only a reference to a container that is saved as diffs.

A pickler calls no hook for a plain dict, list or set. But it writes only a reference for an object that is already in
its *memo*, the numbered list of the objects that it has written. So the attributes' pickler starts with each tracked
container in its memo, and so does the unpickler (`TrackedContainers.initial_memo`).

The index in the memo is 256 plus the container's number. For example, the container at the path `d/2` has index 258.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raft_actors.addons.durable_actors.layout import CONTAINERS

CONTAINERS_MAX: Final = 256
_FIRST_INDEX: Final = 256
"""The index of container 0 in the memo. `paths_in` searches the bytes of pickles for references to containers. A
reference to an index below 256 has only two bytes, which would often occur by chance. From 256 on it has five."""
_REFERENCE: Final = re.compile(rb"j(.)\x01\x00\x00", re.DOTALL)
"""The opcode LONG_BINGET with an index from 256 to 511."""
FILLERS: Final[list[Any]] = [[] for _ in range(_FIRST_INDEX + CONTAINERS_MAX)]
"""Distinct objects for the indexes of the memo that have no container."""
MEMO_INDEXES: Final = {f"{CONTAINERS}{number:x}": _FIRST_INDEX + number for number in range(CONTAINERS_MAX)}
"""The index in the memo for each path that a container can have."""


def paths_in(piece: bytes) -> set[str]:
    """Returns the containers to which a piece of a pickle may refer."""
    return {f"{CONTAINERS}{ord(number):x}" for number in set(_REFERENCE.findall(piece))}
