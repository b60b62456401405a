"""Raft peers as Ray actors: a replicated, durable, linearizable state machine on a running Ray cluster.

The public names are imported on first use, so that the pure parts load without Ray. `kv` and `analysis`
are links to the folders beside this one (docs/adr/0019).
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Final

from raft_actors._version import __version__

if sys.platform == "win32":
    raise ImportError("raft-actors needs file locks and syncs that Windows does not have: run it on Linux or in WSL 2.")

if TYPE_CHECKING:
    import raft_actors.analysis as analysis
    import raft_actors.kv as kv
    from raft_actors.application.peer_protocol import NotLeader, ReadAt, Started
    from raft_actors.cluster.group import Group, MemberStatus, connect, start
    from raft_actors.config import RaftConfig
    from raft_actors.errors import *

__all__ = [
    "AlreadyMember",
    "AlreadyThere",
    "AlreadyVoter",
    "BackupDamaged",
    "BackupFailed",
    "BackupForeign",
    "BackupNewer",
    "BackupOlder",
    "BackupRefused",
    "CannotRecover",
    "ChangeUnderWay",
    "ClientClosed",
    "ConfigError",
    "DaemonFailed",
    "DirectoryLocked",
    "DirectoryNotWritable",
    "FaultFailed",
    "FaultUnanswered",
    "FaultsIneffective",
    "FaultsNotEnabled",
    "ForeignDirectory",
    "ForkedProcess",
    "Group",
    "HasQuorum",
    "HeadUnreachable",
    "InvalidName",
    "LastVoter",
    "LogDamaged",
    "LogFull",
    "MemberLags",
    "MemberStatus",
    "MemberStopped",
    "MembershipError",
    "NewerFormat",
    "NoDirectory",
    "NoLeader",
    "NoQuorum",
    "NoSuchNode",
    "NotLeader",
    "NotMember",
    "NothingToResume",
    "OlderFormat",
    "OperationError",
    "OptionsDiffer",
    "Overloaded",
    "PeerFailed",
    "RaftActorsError",
    "RaftConfig",
    "RayNotInitialised",
    "ReadAt",
    "RefusedError",
    "SessionLost",
    "SnapshotDamaged",
    "SnapshotFailed",
    "SnapshotGone",
    "StartFailed",
    "StartTimeout",
    "Started",
    "StorageError",
    "StorageFailed",
    "TargetGone",
    "Timeout",
    "TooFewLeft",
    "TooManyCallbacks",
    "TransferFailed",
    "UnknownGroup",
    "UnsafeDirectory",
    "VersionDiffers",
    "__version__",
    "analysis",
    "connect",
    "kv",
    "start",
]

_PACKAGES: Final = ("analysis", "kv")

_MODULES: Final = {
    "Group": "raft_actors.cluster.group",
    "MemberStatus": "raft_actors.cluster.group",
    "NotLeader": "raft_actors.application.peer_protocol",
    "ReadAt": "raft_actors.application.peer_protocol",
    "Started": "raft_actors.application.peer_protocol",
    "connect": "raft_actors.cluster.group",
    "start": "raft_actors.cluster.group",
    "RaftConfig": "raft_actors.config",
}
"""The module that defines each public name. Unlisted names come from errors.py."""


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name in _PACKAGES:
        return importlib.import_module(f"raft_actors.{name}")
    return getattr(importlib.import_module(_MODULES.get(name, "raft_actors.errors")), name)


def __dir__() -> list[str]:
    return __all__
