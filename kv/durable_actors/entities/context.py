"""Tells an entity about its process and its present call: the `Process` (process/interface.py) of an entity.

Suppose that a replaced host forwards a call of `sessions["ann"]` to a new host. Ray gives the forwarded task a new id,
but the entity must recognise a repeat by the first id. So the host puts the call's id and time into `PRESENT_CALL`, and
`EntityContext` answers from there.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, NamedTuple

from raft_actors.kv.durable_actors.process.interface import LocalProcess


class CallIdentity(NamedTuple):
    """What a call has in common with its retries, also when one host forwards it to another."""

    id: str | None
    sent_s: float | None
    """When the caller has sent the call, in seconds since 1970."""


NO_CALL: Final = CallIdentity(None, None)
"""For a host's code that Ray does not retry, such as the delivery of a message."""
PRESENT_CALL: Final[ContextVar[CallIdentity | None]] = ContextVar("entity call", default=None)
"""None: the running code is no part of a host."""


class EntityContext(LocalProcess):
    """What one entity is told about its process, which is a host, and about its present call."""

    has_neighbours = True
    retries_exceptions = False  # a repeat comes from a host that has forwarded the call, and died

    def __init__(self) -> None:
        super().__init__(None)
        self.has_ended = False
        """Whether another host has taken the entity's state, or that state is newer than the class."""

    def is_restarted(self) -> bool:
        """Any call may be a retry, so a failed load must not say that the call was not done."""
        return True

    def call_id(self, method: str) -> str | None:
        return (PRESENT_CALL.get() or NO_CALL).id

    def sent_s(self) -> float | None:
        return (PRESENT_CALL.get() or NO_CALL).sent_s

    def end(self) -> None:
        self.has_ended = True
