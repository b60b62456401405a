"""Says to which call of an entity the running code belongs.

A host sets `PRESENT_CALL`. If the entity's method calls another entity, the handle reads `PRESENT_CALL` too, to tell
the other host which calls have led to this one.

A deployment needs that chain of *callers*. Suppose that Ann's async call in a replaced host awaits Bob, who calls Ann
back. If the callback waited for Ann to move to her new host, neither call could end. The chain shows the replaced host
that it has to run the callback itself (entities/host/activations.py).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, NamedTuple

from raft_actors.addons.durable_actors.messages.schedule import DueMessage


class SeparateResult(NamedTuple):
    """A result that is too large for its call's record. Each of its keys is `stem` and a number below `chunk_count`."""

    stem: str
    chunk_count: int
    size_bytes: int


def _do_nothing() -> None:
    pass


@dataclass(slots=True, eq=False)
class EntityCall:
    """One try of a call, or of a message's delivery, in one host."""

    method: str
    id: str | None = None
    """What the call has in common with its retries, also when one host forwards it to another."""
    sent_s: float | None = None
    """When the caller has sent the call, in seconds since 1970. An entity's records expire, and this time shows whether
    the call's record may have expired (entities/host/expiring_calls.py). None: the call has certainly not been tried
    before."""
    callers: tuple[str, ...] = ()
    """The ids of the entities' calls that have led to this call, the nearest last."""
    message: DueMessage | None = None
    """The message that is being delivered. None: this is an ordinary call."""
    on_active: Callable[[], object] = _do_nothing
    """Called, in any thread, when the entity is active and the call is about to run. A host lets messages activate only
    a few entities at a time, and uses this callback to admit the next message."""
    has_begun: bool = False
    """Whether the user's method has begun. Until then, the host can safely try again (entities/host/arrival.py)."""
    result: SeparateResult | None = None
    """Set when the call has its answer, if that answer is stored under keys of its own. The host may then delete those
    keys before they expire (entities/host/answered_results.py)."""


NO_CALL: Final = EntityCall("")
"""For a host's code that belongs to no call, such as a `__ray_shutdown__`."""
PRESENT_CALL: Final[ContextVar[EntityCall | None]] = ContextVar("entity call", default=None)
"""None: the running code is no part of a host."""
IS_HOST_PROCESS: Final = threading.Event()
"""Set by a host's Ray actor when it starts. A test's hosts in memory share the test's process, and do not set it."""
CALLERS_MAX: Final = 16
"""A longer chain of callers loses its oldest calls."""


def present_callers() -> tuple[str, ...]:
    """Returns the `callers` of a call that the running code makes."""
    call = PRESENT_CALL.get()
    if call is None or call.id is None:
        return ()
    callers = (*call.callers, call.id)
    return callers[-CALLERS_MAX:]


def is_in_a_host() -> bool:
    """Whether the running code is part of a host, where `kv.entities` must not start further hosts. `PRESENT_CALL`
    alone would miss a thread that an entity has started, which may lack the context."""
    return IS_HOST_PROCESS.is_set() or PRESENT_CALL.get() is not None
