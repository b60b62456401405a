"""The errors of durable actors. Each is a `KVError`, so its `outcome` says whether the call may have taken effect."""

from __future__ import annotations

from raft_actors.kv.errors import KVError


class ActorUnnamed(KVError):
    """A durable actor has neither a name nor a key, so a later instance could not find its state."""


class ActorReplaced(KVError):
    """Another actor or object with the same key has started later, and owns the state. This one has ended."""


class ClassOutdated(KVError):
    """The stored state has a higher version than the class. The state is unchanged."""


class MigrationFailed(KVError):
    """The stored state does not fit the class, and no migration has made it fit. The state is unchanged."""


class FieldUnavailable(KVError):
    """A persisted field was used outside a call and outside `kv.atomic`, where no commit would save its changes."""


class FieldReadOnly(KVError):
    """A persisted field was changed in `__init__`, in a stale method, or through a dict that outlived its call."""


class BlockAwaited(KVError):
    """The body of `async with kv.atomic(self)` has awaited something. Its changes are undone."""


class UnknownActor(KVError, LookupError):
    """The store has no durable actor with this key."""
