"""How a call reaches another process, with and without faults: names, lookups, bounds, and the fault model.

Never:  what a call means. Peers, servers and clients all use this folder, and know nothing of each other.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raft_actors.network.faulty_wire import subscribe

__all__ = ["subscribe"]

_MODULES: Final = {"subscribe": "raft_actors.network.faulty_wire"}


# The fault model is imported on first use, so that the clients of a group without faults do not pay for it.
def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = found = getattr(importlib.import_module(_MODULES[name]), name)
    return found
