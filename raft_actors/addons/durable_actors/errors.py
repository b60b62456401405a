"""The errors that only the code of durable actors tells apart. A caller catches their base class, from kv/errors.py."""

from __future__ import annotations

from raft_actors.kv.errors import ChangesLost, DurableActorError


def block_not_committed(cause: str) -> ChangesLost:
    return ChangesLost(
        "some calls of this kv.committed block may be lost, and others saved: read the actor's state, and repeat what "
        f"is missing. The cause: {cause}"
    )


class StateRejected(DurableActorError):
    """The stored state is newer than the class, or another job's. The actor ends, and the state is unchanged."""


class MigrationFailed(DurableActorError):
    """The stored state does not fit the class, and no migration has made it fit. The state is unchanged."""


class MapFailed(DurableActorError):
    """A row of `Entities.map` has an error, or the map has stopped early. Has the details `statuses` and `results`."""


class KeyChanged(DurableActorError):
    """A commit was rejected, because a key outside the state no longer had the version that the commit required.

    For example, a message was removed while its delivery ran (messages/delivery.py)."""
