"""Runs in the keeper, the one actor per group that bootstraps the group, and creates and replaces its members.

Never:  imports from caller/.
See also: its rules and decisions (machine.py, plan.py), the loop that executes them (supervisor.py).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These names are imported on first use, so that a group without an archive does not load the archive's code.
if TYPE_CHECKING:
    from raft_actors.cluster.keeper.archive_start import ArchiveStart as ArchiveStart
    from raft_actors.cluster.keeper.restorers import Restorers as Restorers
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
