"""The keys and the values of the stored messages (docs/internals/formats.md#durable-actors).

For example, the messages of `kv.send` for the actor "jobs/counter" are these keys:

    .durable/mail/jobs%2Fcounter/
      s/t/idle                    the timer "idle", which the actor has sent to itself
      s/m/17f3...                 a message without a name, which the actor has sent to itself
      o/17f3...                   a message from another sender
      s/f/9c2e..., o/f/9c2e...    a failed message, whose method has raised after a change

"s" stands for self, and "o" for other senders. A message's target is the actor or entity whose method the message
calls. A failed message is kept for an operator, and does not run again by itself (delivery.py).
"""

from __future__ import annotations

import hashlib
import os
import time
from typing import Any, NamedTuple

from raft_actors.addons.durable_actors.layout import MESSAGES, ActorKeys, damaged, unquoted
from raft_actors.kv.errors import ValueUnreadable


class StoredMessage(NamedTuple):
    """The value of a key under `MESSAGES`: a request for one call of the actor that the key names."""

    due_ms: int
    """Milliseconds since 1970; 0: at once, whatever the clocks say."""
    method: str
    data: bytes
    """The encoded pair of the positional and the keyword arguments."""
    sender: str | None
    """The sender's key; None: the actor has sent the message to itself."""

    sent_ms: int = 0
    """When the message was sent, by its sender's clock. 0: release 2.0.0 has sent the message, and stored no time."""
    timer: str | None = None
    """The name of a timer that has failed. The name is normally part of the key, but a failed message moves to another
    key."""
    attempts: int = 0
    """How often the method has raised, or could not be committed."""
    attempt_ms: int = 0
    """When the last of these attempts has ended."""
    error: str | None = None
    """What the last attempt has raised."""
    equal_count: int = 1
    """Failed messages with the same method, arguments, sender and timer share one key. This is their number."""

    def encode(self) -> list[Any]:
        """Leaves out the last five fields while they have their defaults, as in a message that has never run."""
        if self.attempts or self.timer:
            return list(self)
        return [self.due_ms, self.method, self.data, self.sender, self.sent_ms]

    @staticmethod
    def decode(value: Any) -> StoredMessage:
        """Reads the long or the short list of `encode`, or a list of release 2.0.0, which lacks `sent_ms`. Raises
        `ValueUnreadable`."""
        match value:
            case [int(), str(), bytes(), str() | None, int(), str() | None, int(), int(), str() | None, int(), *_]:
                return StoredMessage(*value[:10])  # all ten fields; any further items are ignored
            case [int(due_ms), str(method), bytes(data), str() | None as sender, *rest]:
                has_sent_ms = len(rest) > 0 and type(rest[0]) is int
                sent_ms = rest[0] if has_sent_ms else 0
                return StoredMessage(due_ms, method, data, sender, sent_ms)
            case _:
                raise damaged("messages")

    @staticmethod
    def decode_leniently(value: Any) -> StoredMessage:
        """Like `decode`, but returns a placeholder for a damaged value. The placeholder is due at once, has no
        arguments, and has the method "?"."""
        try:
            return StoredMessage.decode(value)
        except ValueUnreadable:
            return StoredMessage(0, "?", b"", None)

    @staticmethod
    def summary_of(value: Any) -> StoredMessage:
        """Returns the message without its arguments, which may be large."""
        return StoredMessage.decode_leniently(value)._replace(data=b"")


def timer_key(target: str, name: str) -> str:
    return f"{ActorKeys(target).own_messages}t/{name}"


def new_message_key(target: str, *, is_own: bool) -> str:
    """Returns a key that no other message has. `is_own`: whether the target is also the sender. The key contains the
    present time only so that a scan lists the messages by age."""
    keys = ActorKeys(target)
    prefix = f"{keys.own_messages}m/" if is_own else keys.others_messages
    return f"{prefix}{time.time_ns():016x}{os.urandom(8).hex()}"


def failed_message_key(target: str, message: StoredMessage) -> str:
    """Returns the key under which this message is kept as failed. Equal messages have the same key."""
    keys = ActorKeys(target)
    identity = repr((message.method, message.sender, message.timer)).encode() + message.data
    prefix = keys.own_messages if message.sender is None else keys.others_messages
    return f"{prefix}f/{hashlib.sha256(identity).hexdigest()[:32]}"


def target_of_message(message_key: str) -> str:
    """Returns the key of the actor for which a message waits."""
    quoted, _, _ = message_key.removeprefix(MESSAGES).partition("/")
    return unquoted(quoted)


def id_of_message(message_key: str) -> str:
    """Returns what tells the message from the others of its target, such as "s/t/idle"."""
    _, _, message_id = message_key.removeprefix(MESSAGES).partition("/")
    return message_id


def timer_of_message(message_key: str) -> str | None:
    """Returns the timer's name, or None if the key is not that of a named timer."""
    path = id_of_message(message_key)
    return path.removeprefix("s/t/") if path.startswith("s/t/") else None


def is_failed_message(message_key: str) -> bool:
    return id_of_message(message_key).startswith(("s/f/", "o/f/"))
