"""Holds back a peer's outgoing messages until the disk writes that they depend on are durable.

For example, a vote must be on disk before the reply that grants it is sent. The peer pushes every outgoing message
here, reports each finished write, and sends the messages that these two calls return.

The argument. A peer's promises, votes and acknowledgements, are made by messages. The core
gives each message the number of the newest write that it may depend on, and the disk completes writes in order. If a
message leaves only when that write is done, then after any crash the disk still holds everything that any message ever
sent relied on: no promise can be forgotten. The outbox need not examine what a message says.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TypeAlias

from raft_actors.core.effects import SendReply, SendRequest
from raft_actors.core.types import RequestId, WriteSeq

Outgoing: TypeAlias = SendRequest | SendReply


@dataclass(slots=True)
class Outbox:
    """Holds messages; `push` and `durable` return those that may leave, in the order in which they were pushed."""

    durable_seq: WriteSeq = WriteSeq(0)
    _held: deque[Outgoing] = field(default_factory=deque)

    def push(self, message: Outgoing) -> list[Outgoing]:
        """Returns the message if it may leave now, else holds it. It may overtake held messages: order is free."""
        if message.after <= self.durable_seq:
            return [message]
        self._held.append(message)
        return []

    def durable(self, seq: WriteSeq) -> list[Outgoing]:
        """Record that all writes up to `seq` are durable, and return the messages that this releases."""
        assert seq >= self.durable_seq, f"write {seq} done after {self.durable_seq}"
        self.durable_seq = seq
        free = [message for message in self._held if message.after <= seq]
        if free:
            self._held = deque(message for message in self._held if message.after > seq)
        return free

    def forget(self, request_id: RequestId) -> None:
        """Drop the held reply to a request whose sender no longer waits. Raft tolerates lost replies."""
        if any(isinstance(message, SendReply) and message.request_id == request_id for message in self._held):
            self._held = deque(
                message
                for message in self._held
                if not (isinstance(message, SendReply) and message.request_id == request_id)
            )

    def __len__(self) -> int:
        return len(self._held)
