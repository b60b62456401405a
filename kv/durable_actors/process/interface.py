"""`Process`: the interface through which a durable object learns about its process, and restarts or ends that process.

For example, each call asks `call_id` for an id by which a repeat can be recognised. In a Ray actor that is the task's
id (ray_process.py). An object that a test creates outside Ray has a `LocalProcess`, whose calls are never repeated, and
whose process is never restarted.
"""

from __future__ import annotations

import os
from typing import Protocol

from raft_actors.kv.durable_actors.layout import UNNAMED_OBJECTS
from raft_actors.kv.durable_actors.process.ray_process import current_job, is_running


class Process(Protocol):
    """The process in which an instance runs."""

    actor_id: str
    """32 hex digits, the same in all processes of one Ray actor."""
    is_named: bool
    """False for a Ray actor without a name."""
    private_key: str
    """A key that no other actor has, and whose state is deleted after this actor's end."""
    former_key: str | None
    """A key under which releases before 1.0.0 may have stored this actor's state; None: it is the default key. Those
    releases left a namespace out of the key if it was a UUID, even one that the user had chosen."""
    cluster: str | None
    """The name of the actor's Ray cluster, which no other cluster has."""
    has_own_process: bool
    """Whether the process exists for this object, and may exit to be restarted."""
    has_neighbours: bool
    """Whether many durable objects share the process and its event loop."""
    retries_exceptions: bool
    """Whether a call may be repeated because it has raised, as with Ray's `retry_exceptions`."""

    def default_key(self) -> str:
        """Returns the key of an actor whose class gives none. Raises `DurableActorError` and `HeadUnreachable`."""

    def job(self) -> str:
        """Returns 16 hex digits that identify the Ray job, also among the jobs of other clusters."""

    def is_detached_in_namespace(self) -> bool:
        """Whether the actor is detached, in a namespace that its user has chosen. Call `default_key` first. Raises
        `HeadUnreachable`."""

    def is_restarted(self) -> bool:
        """Whether an earlier process of this actor may have run the calls that arrive."""

    def will_restart(self) -> bool:
        """False only if it is known that this actor ends with its process."""

    def is_dead(self, actor_id: str) -> bool:
        """True only if Ray reports that this actor is dead."""

    def is_running(self, actor_id: str) -> bool:
        """Whether Ray knows this actor, and has not ended it. Raises `HeadUnreachable`."""

    def is_unknown(self, actor_id: str) -> bool:
        """True only if Ray's head answers that it has no such actor."""

    def is_other_tenant(self, actor_id: str) -> bool:
        """Whether that actor is alive in another namespace, and has this actor's default key only because the key
        leaves out an anonymous namespace. Raises `HeadUnreachable`."""

    def call_id(self, method: str) -> str | None:
        """Returns the id that a repeat of the present call would have too; None: it cannot be repeated."""

    def sent_s(self) -> float | None:
        """Returns when the present call was first sent, in seconds since 1970. None: that is not known."""

    def is_retry(self) -> bool:
        """Whether Ray has sent the present call before. Only a sync actor knows."""

    def read_history(self) -> str | None:
        """Returns what a process of this actor has last passed to `write_history`; None if that is lost."""

    def write_history(self, text: str) -> None:
        """Keeps the crash history for the actor's next process, if possible. It needs no store."""

    def takes_one_call_at_a_time(self) -> bool:
        """Whether the next call cannot begin before the present one has returned. Asked during a call."""

    def failed_stream(self, failure: Exception) -> BaseException:
        """Returns what a *stream*, the call of a generator method, raises so that the caller gets this error after any
        number of items from an earlier run."""

    def restart(self) -> None:
        """Ends the process at once, without any answer, so that the open calls are repeated in the next one."""

    def end(self) -> None:
        """Ends the actor permanently, when its open calls have had time to answer."""


class LocalProcess:
    """The host of an ordinary object, as in a test. Each object is treated as a separate actor."""

    is_named = True
    former_key: str | None = None
    cluster: str | None = None
    has_own_process = False
    has_neighbours = False
    retries_exceptions = True

    def __init__(self, key: str | None) -> None:
        """`key`: the default key. None: one that no other object has."""
        self.actor_id = os.urandom(16).hex()
        self.private_key = UNNAMED_OBJECTS + self.actor_id
        self._key = key or self.private_key

    def default_key(self) -> str:
        return self._key

    def job(self) -> str:
        return current_job()

    def is_detached_in_namespace(self) -> bool:
        return False

    def is_restarted(self) -> bool:
        return False

    def will_restart(self) -> bool:
        return True

    def is_dead(self, actor_id: str) -> bool:
        return False

    def is_running(self, actor_id: str) -> bool:
        return is_running(actor_id)

    def is_unknown(self, actor_id: str) -> bool:
        return False

    def is_other_tenant(self, actor_id: str) -> bool:
        return False

    def call_id(self, method: str) -> str | None:
        return None

    def sent_s(self) -> float | None:
        return None

    def is_retry(self) -> bool:
        return False

    def read_history(self) -> str | None:
        return None

    def write_history(self, text: str) -> None:
        """The object has no next process."""

    def takes_one_call_at_a_time(self) -> bool:
        return False

    def failed_stream(self, failure: Exception) -> BaseException:
        return failure

    def restart(self) -> None:
        """Nothing would restart this process, so it continues."""

    def end(self) -> None:
        """The object stays, and each of its calls raises `ActorReplaced`."""
