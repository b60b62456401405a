"""Describes an entity's call on its way to a host."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from raft_actors.addons.durable_actors.entities.order import EarlierCalls
from raft_actors.addons.durable_actors.entities.rows import PackedRow
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments

HostHandle: TypeAlias = Any
"""A host's Ray actor handle, or with a store in memory its `MemoryActor`."""


class CallEnvelope(NamedTuple):
    """Describes a call, apart from its arguments. The arguments are passed beside the envelope, because Ray resolves an
    `ObjectRef` only if it is a top-level argument."""

    entity_id: str
    method: str
    sent_s: float
    """When the caller has sent the call, in seconds since 1970. The time shows the host whether the record of an
    earlier attempt may have expired (entities/host/expiring_calls.py)."""
    earlier: EarlierCalls = EarlierCalls()
    """This caller's other unfinished calls of this entity, which have to end first (order.py)."""
    call_id: str | None = None
    """Set by a host that forwards the call, so that the call keeps its id. None: the id is that of Ray's task."""
    callers: tuple[str, ...] = ()
    """The ids of the entities' calls that have led to this call, as in `EntityCall.callers`."""
    rows: Sequence[PackedRow] = ()
    """For a part of `Entities.map`: the entity's next *rows*, each with the arguments for one run of the method. Such
    a call has no other arguments, and caller/map_sender.py submits it without `send`."""

    def send(self, host: HostHandle, arguments: Arguments, *, is_stream: bool) -> Any:
        """Submits the call to the host. Returns an `ObjectRef`, or for a stream a generator of them."""
        fields: Sequence[object]
        if any(self.earlier) or self.call_id or self.callers:
            fields = self
        else:  # most envelopes need no more, and Ray sends a list of plain values without pickling it
            fields = [self.entity_id, self.method, self.sent_s]
        args, kwargs = arguments
        if is_stream:
            return host.stream.remote(fields, *args, **kwargs)
        return host.call.remote(fields, *args, **kwargs)
