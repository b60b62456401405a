"""Runs in the keeper, the one actor per group that bootstraps the group, and creates and replaces its members.

The keeper repeats one *check*: it lists the members' actors, asks each member for its state, and corrects what differs
from the configuration in the Raft log. Read the files in this order:

- check.py is the check, from top to bottom. It names the file that holds each of its steps.
- state.py is what the keeper knows, and context.py is what the steps share. ports.py connects the steps to Ray.
- supervisor.py repeats the check, and actor.py makes that loop a Ray actor.
- reconciler.py adds and removes members, as plan.py, repairs.py and bad_disks.py decide.
- demand.py asks the autoscaler for a missing machine, and advice.py says what a person can do.

docs/internals/design/keeper.md has the safety argument.

This folder imports nothing from caller/, which runs in the user's process.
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
