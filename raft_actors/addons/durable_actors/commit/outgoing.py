"""Defines the *outgoing writes*: what a commit writes outside the object's own state.

the method calls                 the commit gets
kv.enqueue(self, "jobs", 7)      an `OutgoingItem` for the queue "jobs"
kv.send(bob.credit, 10)          a `KeyChange` that writes the message's key
kv.cancel_timer("idle")          a `KeyChange` that removes the timer's key
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from raft_actors.addons.durable_actors.store import Encoded

if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.store import AsyncQueue, Queue


class OutgoingItem(NamedTuple):
    """An item that is enqueued with a commit."""

    queue: str | Queue | AsyncQueue
    value: Encoded
    key: str | None
    delay_s: float

    @property
    def size_bytes(self) -> int:
        return len(self.value.data)


class KeyChange(NamedTuple):
    """A key outside the state that is written or removed with a commit."""

    key: str
    value: Any
    """`MISSING` removes the key."""
    size_bytes: int
    """By how much the change grows the store, as far as that is known; negative if it frees space."""
    if_version: int | None = None
    """The version that the key must have at the commit; None: any."""
    may_replace: bool = False
    """Whether the key may have a stored value that `size_bytes` ignores, as a named timer may (outgoing_growth.py)."""


Outgoing: TypeAlias = OutgoingItem | KeyChange
"""What a commit writes outside the actor's own state. If a large change needs several commits, these writes are part of
the one commit at which the change takes effect (staging.py)."""
