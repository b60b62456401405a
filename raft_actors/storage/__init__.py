"""One member's durable state on its local disk: the write-ahead log, snapshots, and crash recovery.

The public names are for a persister of your own, which you pass as `raft_actors.start(..., storage=...)`:

- It implements `Storage`, `SnapshotSink` and `SnapshotSource`.
- It stores a `Genesis`, each `SnapshotMeta`, and the records `HardState`, `Append` (of `Entry`), `Truncate`, `Reset`.
- It returns `Recovered` with an `Incarnation`, and may return `DiskUsage`.
- It raises `StorageFailed` if a write fails, `SnapshotFailed` if a snapshot cannot be written, `SnapshotGone` if a
  snapshot has been replaced, and `SnapshotDamaged` if one cannot be read. Each is a `raft_actors.StorageError`.
  The member translates an `OSError` of a write, and any other exception of a snapshot, into these.
"""

# Start with interface.py (the durability guarantees), then wal.py (writing the log) and recovery.py (reading it back).

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

if TYPE_CHECKING:
    from raft_actors.core.effects import Append as Append
    from raft_actors.core.effects import HardState as HardState
    from raft_actors.core.effects import Reset as Reset
    from raft_actors.core.effects import Truncate as Truncate
    from raft_actors.core.entries import Entry as Entry
    from raft_actors.core.entries import Genesis as Genesis
    from raft_actors.core.entries import SnapshotMeta as SnapshotMeta
    from raft_actors.core.types import Incarnation as Incarnation
    from raft_actors.errors import SnapshotDamaged as SnapshotDamaged
    from raft_actors.errors import SnapshotFailed as SnapshotFailed
    from raft_actors.errors import SnapshotGone as SnapshotGone
    from raft_actors.errors import StorageFailed as StorageFailed
    from raft_actors.storage.interface import DiskUsage as DiskUsage
    from raft_actors.storage.interface import Recovered as Recovered
    from raft_actors.storage.interface import SnapshotSink as SnapshotSink
    from raft_actors.storage.interface import SnapshotSource as SnapshotSource
    from raft_actors.storage.interface import Storage as Storage
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
