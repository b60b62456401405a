"""Tells an entity about its process and its present call: the `Process` (process/interface.py) of an entity.

An ordinary durable actor asks Ray for the id of the running task, and recognises a retry by that id. An entity cannot
do so. It runs in a host, a Ray actor that holds many entities, and a deployment may replace that host. The old host
then forwards a call of `sessions["ann"]` to a new host, and Ray gives the forwarded task a new id.

So the host puts the call's original id, and the time at which the call was sent, into `PRESENT_CALL`. `EntityContext`
reads them from there.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, NamedTuple

from raft_actors.kv.durable_actors.process.interface import LocalProcess


class CallIdentity(NamedTuple):
    """What a call has in common with its retries, also when one host forwards it to another."""

    id: str | None
    sent_s: float | None
    """When the caller has sent the call, in seconds since 1970. An entity's records expire, and this time shows
    whether the call's record may have expired (expiring_calls.py)."""


NO_CALL: Final = CallIdentity(None, None)
"""For a host's code that Ray does not retry, such as the delivery of a message."""
PRESENT_CALL: Final[ContextVar[CallIdentity | None]] = ContextVar("entity call", default=None)
"""None: the running code is no part of a host."""


class EntityContext(LocalProcess):
    """What one entity is told about its process, which is a host, and about its present call."""

    has_neighbours = True  # other entities share the process and its event loop
    # Entities have nothing like Ray's `retry_exceptions`. So if a call that has raised arrives again,
    # a host has forwarded the call and then died. So the repeat gets the recorded exception, and does not run.
    retries_exceptions = False

    def __init__(self) -> None:
        super().__init__(None)
        self.has_ended = False
        """Whether another host has taken the entity's state, or that state is newer than the class."""

    def is_restarted(self) -> bool:
        """Always True, because any call of an entity may be the retry of a call that another process has committed. So
        if the entity cannot load, the error must not claim that the call had no effect."""
        return True

    def call_id(self, method: str) -> str | None:
        return (PRESENT_CALL.get() or NO_CALL).id

    def sent_s(self) -> float | None:
        return (PRESENT_CALL.get() or NO_CALL).sent_s

    def end(self) -> None:
        """An ordinary durable actor would exit here. A host has other entities to serve, so it is only told to drop
        this entity."""
        self.has_ended = True
