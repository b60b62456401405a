"""`Host`: what a durable object needs from its process. Also the implementation for an object outside Ray."""

from __future__ import annotations

import os
from typing import Protocol


class Host(Protocol):
    """The process in which an instance runs."""

    actor_id: str
    """32 hex digits, the same in all processes of one Ray actor."""
    former_key: str | None
    """The default key that format 1 gave this actor, if `default_key` has returned another one."""

    def default_key(self) -> str:
        """Returns the key of an actor whose class gives none. Raises `DurableActorError` and `HeadUnreachable`."""

    def is_restarted(self) -> bool:
        """Whether an earlier process of this actor may have run the calls that arrive."""

    def will_restart(self) -> bool:
        """False only if it is known that this actor ends with its process."""

    def is_dead(self, actor_id: str) -> bool:
        """True only if Ray reports that this actor is dead."""

    def is_other_tenant(self, actor_id: str) -> bool:
        """Whether that actor lives in another namespace, and shares the default key only because the key leaves the
        namespace out. Raises `HeadUnreachable`."""

    def call_id(self, method: str) -> str | None:
        """Returns the id that a repeat of the present call would have too; None: it cannot be repeated."""

    def takes_one_call_at_a_time(self) -> bool:
        """Whether the next call cannot begin before the present one has returned. Asked during a call."""

    def failed_item(self, name: str, failure: Exception) -> object:
        """Returns the item of a stream for which the caller gets this error. `name`: the generator method."""

    def restart(self) -> None:
        """Ends the process at once, without any answer, so that the open calls are repeated in the next one."""

    def end(self) -> None:
        """Ends the actor permanently, when its open calls have had time to answer."""


class LocalHost:
    """The host of an ordinary object, as in a test. Each object is treated as a separate actor."""

    def __init__(self, class_name: str) -> None:
        self._class_name = class_name
        self.actor_id = os.urandom(16).hex()
        self.former_key: str | None = None

    def default_key(self) -> str:
        return self._class_name

    def is_restarted(self) -> bool:
        return False

    def will_restart(self) -> bool:
        return True

    def is_dead(self, actor_id: str) -> bool:
        return False

    def is_other_tenant(self, actor_id: str) -> bool:
        return False

    def call_id(self, method: str) -> str | None:
        return None

    def takes_one_call_at_a_time(self) -> bool:
        return False

    def failed_item(self, name: str, failure: Exception) -> object:
        raise failure

    def restart(self) -> None:
        """Nothing would restart this process, so it continues."""

    def end(self) -> None:
        """The object stays, and each of its calls raises `ActorReplaced`."""
