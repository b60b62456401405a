"""The errors of durable actors. All derive from `OperationError` (raft_actors/errors.py)."""

from __future__ import annotations

from typing import ClassVar

from raft_actors.errors import OperationError, Outcome


class DurableActorError(OperationError):
    """A durable actor's class does not fit its stored state, or does something that would not survive a restart.

    A call that has killed the actor's process repeatedly raises this error too. So does `Entities.map` if a row fails.

    What to do: Change the actor's code as the message says.
    """


class ActorReplaced(DurableActorError):
    """A later actor or object with the same key has taken over the state, so the called actor has stopped.

    What to do: Call the new actor.
    """


class Interrupted(DurableActorError):
    """A call of a durable actor has taken effect, in part or in whole, but has no result. It was not run again.

    The actor was restarted in the middle of an async method that had committed some of its changes, or of a generator
    that had done so or may have sent an item. Or the call was repeated when its result was no longer stored. Or the
    call has changed an entity that was being deleted.

    What to do: Read the actor's state to see what the call did. To let an async method start again instead, mark it
    with `@kv.resumable`, and repair in `__setstate__` what an unfinished call leaves behind. The same decorator lets a
    generator continue if it changes nothing, and a second run yields the same items.
    """

    default_outcome: ClassVar[Outcome] = "unknown"
    _is_once_repeat = False
    """Whether a `kv.once` id was repeated. Trying again is futile until the id is forgotten, and then applies twice."""


class ChangesLost(DurableActorError):
    """An actor with `write_behind_s` may have lost calls that it had already answered.

    At the end of a `committed` block, any of the block's calls may be lost, and the others are saved. If a call or the
    entry of a block raises this error, an earlier commit has failed, and that call or block was not run.

    What to do: Read the actor's state, and repeat the calls that are missing.
    """

    default_outcome: ClassVar[Outcome] = "unknown"


def block_not_committed(cause: str) -> ChangesLost:
    return ChangesLost(
        "some calls of this kv.committed block may be lost, and others saved: read the actor's state, and repeat what "
        f"is missing. The cause: {cause}"
    )


# -- not public: cases that only our own code tells apart. A caller catches the base class -----------------------------


class StateRejected(DurableActorError):
    """The stored state is newer than the class, or another job's. The actor ends, and the state is unchanged."""


class MigrationFailed(DurableActorError):
    """The stored state does not fit the class, and no migration has made it fit. The state is unchanged."""


class MapFailed(DurableActorError):
    """A row of `Entities.map` has an error, or the map has stopped early. Has the details `statuses` and `results`."""


class KeyChanged(DurableActorError):
    """A commit was rejected, because a key outside the state no longer had the version that the commit required.

    For example, a message was removed while its delivery ran (messages/delivery.py)."""
