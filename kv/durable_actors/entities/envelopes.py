"""Describes an entity's call on its way to a host."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from raft_actors.kv.durable_actors.entities.order import EarlierCalls
from raft_actors.kv.durable_actors.entities.rows import PackedRow
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments


class CallEnvelope(NamedTuple):
    """Describes a call, apart from its arguments. The arguments are passed beside the envelope, because Ray resolves an
    `ObjectRef` only if it is a top-level argument."""

    entity_id: str
    method: str
    sent_s: float
    """When the caller has sent the call, in seconds since 1970 (expiring_calls.py)."""
    earlier: EarlierCalls = EarlierCalls()
    """This caller's other unfinished calls of this entity, which have to end first (order.py)."""
    call_id: str | None = None
    """Set if the call is forwarded. Otherwise the id is that of Ray's task."""
    callers: tuple[str, ...] = ()
    """The value of `EntityCall.callers`."""
    rows: Sequence[PackedRow] = ()
    """For a call that is part of a map: the entity's next rows. Such a call has no other arguments."""

    def send(self, host: Any, arguments: Arguments, *, is_stream: bool) -> Any:
        """Ray sends a list of plain values without pickling it, and most envelopes need no more."""
        fields = self if any(self.earlier) or self.call_id or self.callers else [*self[:3]]
        return (host.stream if is_stream else host.call).remote(fields, *arguments[0], **arguments[1])
