"""Groups of peers on a Ray cluster: start, find, keep and stop them.

Never:  Raft, bytes on a disk, what a state machine does.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raft_actors.cluster.copy_start import CopyStart
    from raft_actors.cluster.new_life import NewLife
    from raft_actors.copy.location import parse_location

__all__ = ["CopyStart", "NewLife", "parse_location"]

_MODULES: Final = {
    "CopyStart": "raft_actors.cluster.copy_start",
    "NewLife": "raft_actors.cluster.new_life",
    "parse_location": "raft_actors.copy.location",
}


# These are imported on first use, so that a group without a copy does not pay for them.
def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
