"""Backups, disaster recovery and archives: what an operator does with a store. `raft-kv` has a command for each.

- Save a store to a file, and start a new store from the file: `save_snapshot`, `restore_snapshot`.
- Recover a store that has permanently lost most of its members: `plan_recovery` and `recover` use one member's data,
  and `recover_from_archive` uses the store's archive.
- Examine or delete a store's archive, without Ray: `inspect_archive`, `verify_archive`, `delete_archive`.
- Copy the state of one durable actor, to roll the actor back: `copy_durable`.
- Examine or repair the messages of `kv.send`: `list_messages`, `repeat_message`, `remove_message`.

Example:
    from raft_actors import kv

    kv.admin.save_snapshot("jobs", "jobs.backup")
    copy = kv.admin.restore_snapshot("jobs.backup", "copy")
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These names are imported on first use, so that the functions for archives load without Ray.
if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.admin.copying import copy_durable as copy_durable
    from raft_actors.addons.durable_actors.admin.repairing import DurableMessage as DurableMessage
    from raft_actors.addons.durable_actors.admin.repairing import list_messages as list_messages
    from raft_actors.addons.durable_actors.admin.repairing import remove_message as remove_message
    from raft_actors.addons.durable_actors.admin.repairing import repeat_message as repeat_message
    from raft_actors.kv.admin.archives import ArchiveOwner as ArchiveOwner
    from raft_actors.kv.admin.archives import ArchivePoint as ArchivePoint
    from raft_actors.kv.admin.archives import ArchiveReport as ArchiveReport
    from raft_actors.kv.admin.archives import ArchiveSpan as ArchiveSpan
    from raft_actors.kv.admin.archives import delete_archive as delete_archive
    from raft_actors.kv.admin.archives import inspect_archive as inspect_archive
    from raft_actors.kv.admin.archives import verify_archive as verify_archive
    from raft_actors.kv.admin.backup import plan_recovery as plan_recovery
    from raft_actors.kv.admin.backup import recover as recover
    from raft_actors.kv.admin.backup import recover_from_archive as recover_from_archive
    from raft_actors.kv.admin.backup import restore_snapshot as restore_snapshot
    from raft_actors.kv.admin.backup import save_snapshot as save_snapshot
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
