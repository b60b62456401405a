"""Helpers for calling other processes through Ray: actor names, lookups, timeouts, and injected network faults.

Raft peers, servers and clients all use this package. It treats their messages as opaque bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These names are imported on first use, so that a client of a group without faults does not load the fault model.
if TYPE_CHECKING:
    from raft_actors.network.faulty_wire import subscribe as subscribe
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
