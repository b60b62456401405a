"""`EntityContext`: answers an entity's questions about its process (hosts/host.py), which it shares with others."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, NamedTuple

from raft_actors.kv.durable_actors.hosts.host import LocalHost


class CallIdentity(NamedTuple):
    """What a call has in common with its retries, also when one host forwards it to another."""

    id: str | None
    sent_s: float | None
    """When the caller has sent the call, in seconds since 1970."""


NO_CALL: Final = CallIdentity(None, None)
"""For a host's code that Ray does not retry, such as the delivery of a message."""
PRESENT_CALL: Final[ContextVar[CallIdentity | None]] = ContextVar("entity call", default=None)
"""None: the running code is no part of a host."""


class EntityContext(LocalHost):
    """The `Host` of one entity. All hosts count as processes of one actor, so an entity's move is a restart."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.actor_id = "e" * 32
        self.has_ended = False
        """Whether another host has taken the entity's state, or that state is newer than the class."""

    def job(self) -> str:
        return "e" * 16

    def is_detached_in_namespace(self) -> bool:
        """An entity always continues across jobs."""
        return True

    def is_restarted(self) -> bool:
        """Any call may be a retry, so a failed load must not say that the call was not done."""
        return True

    def call_id(self, method: str) -> str | None:
        return (PRESENT_CALL.get() or NO_CALL).id

    def sent_s(self) -> float | None:
        return (PRESENT_CALL.get() or NO_CALL).sent_s

    def end(self) -> None:
        self.has_ended = True
