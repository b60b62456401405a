"""Runs in the restorer, the short-lived actor that writes a new cluster's first data directory on that member's node.

The keeper creates a restorer (restorer.py) for a start with an archive. A caller creates one for a backup or a member's
old data. The probes of a `storage_path` (probing.py) run as tasks on the members' nodes.

This folder imports nothing from keeper/ or caller/, which run in other processes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# This name is imported on first use, so that a group without an archive does not load the archive's code.
if TYPE_CHECKING:
    from raft_actors.cluster.restore.restorer import RayRestorer as RayRestorer
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
