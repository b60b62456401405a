"""Tells an entity about its process and its present call: the `Process` (process/interface.py) of an entity.

An ordinary durable actor asks Ray for the id of the running task, and recognises a retry by that id. An entity cannot
do so. It runs in a host, a Ray actor that holds many entities, and a deployment may replace that host. The old host
then forwards a call of `sessions["ann"]` to a new host, and Ray gives the forwarded task a new id.

So the host puts the call's original id, and the time at which the call was sent, into `PRESENT_CALL`. `EntityContext`
reads them from there.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from raft_actors.kv.durable_actors.entities.answered_results import SeparateResult
from raft_actors.kv.durable_actors.messages.schedule import DueMessage
from raft_actors.kv.durable_actors.process.interface import LocalProcess


@dataclass(slots=True, eq=False)
class EntityCall:
    """One try of a call, or of a message's delivery, in one host."""

    method: str
    id: str | None = None
    """What the call has in common with its retries, also when one host forwards it to another."""
    sent_s: float | None = None
    """When the caller has sent the call, in seconds since 1970. An entity's records expire, and this time shows whether
    the call's record may have expired (expiring_calls.py). None: the call has certainly not been tried before."""
    callers: tuple[str, ...] = ()
    """The ids of the entities' calls that have led to this call, the nearest last."""
    message: DueMessage | None = None
    on_active: Callable[[], object] = bool
    """Called, in any thread, when the entity is active and the call is about to run."""
    has_begun: bool = False
    """Whether the user's method has begun."""
    result: SeparateResult | None = None
    """Set when the call has its answer, if that answer is stored under keys of its own."""


NO_CALL: Final = EntityCall("")
"""For a host's code that belongs to no call, such as a `__ray_shutdown__`."""
PRESENT_CALL: Final[ContextVar[EntityCall | None]] = ContextVar("entity call", default=None)
"""None: the running code is no part of a host."""
IS_HOST_PROCESS: Final = threading.Event()
CALLERS_MAX: Final = 16


def present_callers() -> tuple[str, ...]:
    """Returns the `callers` of a call that the running code makes."""
    call = PRESENT_CALL.get()
    return () if call is None or call.id is None else (*call.callers, call.id)[-CALLERS_MAX:]


def is_in_a_host() -> bool:
    """A thread that an entity has started may lack the context, so a host's own process says so too."""
    return IS_HOST_PROCESS.is_set() or PRESENT_CALL.get() is not None


class Cause(Enum):
    """Why an entity is deactivated."""

    IDLE = auto()
    """The entity has no open call, and is evicted or has failed to load."""
    MOVED = auto()
    """A later deployment's host has asked for the entity."""
    DISPLACED = auto()
    """Another host has taken the state without asking, or the state is newer than the class."""
    DELETED = auto()
    STOPPED = auto()


class EntityContext(LocalProcess):
    """What one entity is told about its process, which is a host, and about its present call."""

    has_neighbours = True  # other entities share the process and its event loop
    # Entities have nothing like Ray's `retry_exceptions`. So if a call that has raised arrives again,
    # a host has forwarded the call and then died. So the repeat gets the recorded exception, and does not run.
    retries_exceptions = False

    def __init__(self) -> None:
        super().__init__(None)
        self.cause: Cause | None = None
        """Set once the activation has to end. Any thread may find that out."""

    def is_restarted(self) -> bool:
        """Always True, because any call of an entity may be the retry of a call that another process has committed. So
        if the entity cannot load, the error must not claim that the call had no effect."""
        return True

    def call_id(self, method: str) -> str | None:
        return (PRESENT_CALL.get() or NO_CALL).id

    def end(self, cause: Cause = Cause.DISPLACED) -> None:
        """An ordinary durable actor would exit here. A host has other entities to serve, so only this activation ends.
        The first cause counts."""
        self.cause = self.cause or cause
