"""Runs in the keeper, the one actor per group that bootstraps the group, and creates and replaces its members.

The keeper repeats one *check*: it lists the members' actors, asks each member for its state, and corrects what differs
from the configuration in the Raft log. Read the files in this order:

- check.py is the check, from top to bottom. It names the file that holds each of its steps.
- state.py is what the keeper knows, and context.py is what the steps share. ports.py connects the steps to Ray.
- supervisor.py repeats the check, and actor.py makes that loop a Ray actor.
- reconciler.py adds and removes members, as plan.py, repairs.py and bad_disks.py decide.
- demand.py asks the autoscaler for a missing machine, and advice.py says what a person can do.

docs/internals/safety.md#the-keeper has the safety argument.

This folder imports nothing from caller/, which runs in the user's process.

A restarted keeper cannot ask members that are not running, so it keeps records in Ray's internal key-value store. The
last four need an archive:

- The start is complete, and with which genesis. Otherwise the keeper could make a new group while the disks are away,
  or take another store for its own.
- The cluster that this start has restored or resumed, written before the first member is created. Otherwise directories
  from before a restore could return, and be opened.
- A recovery's progress. Otherwise the keeper could kill the new members, or keep the old.
- The log's dynamic settings. Otherwise an outdated `recover_after_s` would apply once the log is lost.
- The restore points that were used. Otherwise a retried job's restore point would fail against the running group.

The log's settings override their record, unless the log is older and no majority runs.

The keeper's limits:

- After a drain has shrunk the group, acknowledged writes may be on one disk until the successors vote.
- A lone member that dies while its successor restores takes the majority with it.
- If a target can serve on no node, only a drain's deadline ends the move. No machine is requested, because the class
  may be at fault.
- A recovery takes at least 30 s from the old leader's last heartbeat.
- A changed setting is lost if all members that hold it are lost before the next check.
- A member notices a hung disk only when it writes, and damage only at a restart or when it sends its snapshot.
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
