"""`kv.admin.list_messages`, `repeat_message` and `remove_message`: what an operator does with stored messages.

For example, the method of a message to Bob keeps raising. The operator lists the message with its last error, and then
removes the message, or deploys a fix and repeats it.

A stored message is either waiting or failed. A waiting message will run, or run again if its method has raised without
changing the state. If the method has raised after a change, the change stays, and the message is kept as failed. Failed
messages with the same method, arguments and sender share one key, with a count.

All three functions work on the store's keys (messages/stored.py), and need neither the target nor its class. Each
change is one commit, on the condition that the message's key is unchanged. A delivery's commit has the same condition
(messages/delivery.py), so a message either takes effect or is returned by a removal, and never both.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from raft_actors.addons.durable_actors.admin.inspection import is_collection
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, MESSAGES, ActorKeys, Changes, messages_prefix
from raft_actors.addons.durable_actors.messages.stored import (
    StoredMessage,
    id_of_message,
    is_failed_message,
    new_message_key,
    target_of_message,
    timer_of_message,
)
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.store import (
    MISSING,
    Client,
    Encoded,
    EncodedCommit,
    allows_pickle,
    decode_listed,
    scan_with_versions,
    time_of_day_ms,
)
from raft_actors.addons.durable_actors.store_handles import OwnStore
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.common.checks import checked
from raft_actors.errors import NotFound, OperationError
from raft_actors.kv.errors import Conflict, InvalidArgument
from raft_actors.network.names import shell_command

ATTEMPTS: Final = 10
"""How often `_change` tries its commit before it raises `Conflict`."""


@dataclass(frozen=True, slots=True)
class DurableMessage:
    """A message of `kv.send` that is waiting or has failed, as `list_messages` returns it."""

    target: str
    """The key of the durable actor or entity whose method the message calls, such as ".entities/wallets/bob"."""
    id: str
    """Tells the message from the others of its target."""
    method: str
    """The name of the method."""
    timer: str | None
    """The name that was passed as `timer=`."""
    sender: str | None
    """The sender's key; None: the target has sent the message to itself."""
    due: datetime | None
    """When the message is or was due, in UTC. None: release 2.0.0 has sent it without a delay, and stored no time."""
    is_failed: bool
    """Whether the method has raised after a change, or has repeated a `kv.once` id whose result is gone. Such a message
    runs again only after `repeat_message`."""
    count: int
    """The number of equal failed messages that this item represents; 1 for a waiting message."""
    attempts: int
    """How often the method has raised, or had changes that could not be saved."""
    last_error: str | None
    """The class of the last exception, with its file and line. The target's log has the exception's text."""
    arguments: tuple[tuple[Any, ...], dict[str, Any]] | Encoded | None = field(default=None, repr=False)
    """The pair of the positional and the keyword arguments, or a `kv.types.Encoded` if this process cannot unpickle
    them, or has `allow_pickle=False`. None: they were not requested, or are damaged."""


@checked()
def list_messages(store: Client, key: str | None = None, *, with_arguments: bool = False) -> list[DurableMessage]:
    """Lists the waiting and the failed messages of `kv.send`.

    The failed messages come first, in the order of their failure, so you can repeat them in the list's order. Equal
    failed messages have the place of the last one. The waiting messages follow by their due times.

    The messages are read in pages, so one that comes or goes meanwhile may be missing.

    Args:
        store: A client of the store.
        key: The key of a durable actor, of an entity, or of a collection, such as ".entities/wallets". By default, the
            messages of the whole store are listed.
        with_arguments: Whether to decode the arguments, which may be secret or large.

    Example:
        for message in kv.admin.list_messages(store, ".entities/wallets"):
            print(message.target, message.method, message.last_error)
    """
    rows = sorted(_scan(store, key, with_arguments=with_arguments), key=lambda row: row.rank)
    return [row.message for row in rows]


def scan_messages(store: Client, key: str | None, *, timeout_s: float) -> Iterator[DurableMessage]:
    """For `raft-kv doctor`: like `list_messages`, but yields the messages as they are read, by target. `timeout_s`: for
    each page."""
    return (row.message for row in _scan(store, key, with_arguments=False, timeout_s=timeout_s))


class _Rank(NamedTuple):
    """The sort key of `list_messages`."""

    is_waiting: bool
    time_ms: int
    key_version: int
    """Orders the messages with equal times."""


class _Row(NamedTuple):
    message: DurableMessage
    rank: _Rank


def _scan(
    store: Client, key: str | None, *, with_arguments: bool, timeout_s: float | UseDefault = USE_DEFAULT
) -> Iterator[_Row]:
    if key is None:
        prefix = MESSAGES
    elif is_collection(key):
        prefix = messages_prefix(key.removesuffix("/") + "/")
    else:
        prefix = ActorKeys(key).messages
    for message_key, found in scan_with_versions(store, prefix, KEYS_AT_ONCE, timeout_s):
        stored = StoredMessage.decode_leniently(decode_listed(found.value, allow_pickle=False))
        message = _described(store, message_key, stored, with_arguments=with_arguments)
        # `attempt_ms` is the time of the last failure. `due_ms` is 0 for a message without a delay.
        time_ms = stored.attempt_ms if message.is_failed else (stored.due_ms or stored.sent_ms)
        yield _Row(message, _Rank(not message.is_failed, time_ms, found.version))


@checked()
def repeat_message(store: Client, target: str, message_id: str) -> None:
    """Lets a failed message run once more, or ends the pause of a waiting message whose method has raised.

    The changes of the failed run have stayed, so the method makes them a second time. The `count` of equal failed
    messages drops by one. The message is due at once, and runs if its target's actor or host is running. A failed timer
    is repeated as a message without a name, so it does not replace a timer that has that name now.

    Args:
        store: A client of the store.
        target: The message's `target`.
        message_id: The message's `id`.

    Raises:
        NotFound: The target has no such message.
        InvalidArgument: The message has not run yet, or `target` is a collection.
        Conflict: The message has kept changing, and was not repeated.
    """

    def changes(key: str, stored: StoredMessage) -> Changes:
        if not stored.attempts:
            raise InvalidArgument(f"the message {message_id!r:.80} has not run yet, so it cannot be repeated: wait")
        # The new value has no delay and no attempts. The key says whether a message is failed, so a failed message
        # needs a new key to wait again. A failed timer keeps its name in the value, which `list_messages` shows. The
        # new key lacks that name, so the message replaces no timer.
        fresh = StoredMessage(
            due_ms=0,
            method=stored.method,
            data=stored.data,
            sender=stored.sender,
            sent_ms=time_of_day_ms(store),
            timer=stored.timer,
        )
        new_key = new_message_key(target, is_own=stored.sender is None) if is_failed_message(key) else key
        return _without_one(key, stored) | {new_key: fresh.encode()}

    _change(store, target, message_id, changes)


@checked()
def remove_message(store: Client, target: str, message_id: str) -> DurableMessage:
    """Removes a waiting message, or one of the equal failed messages, and returns it with its arguments.

    A waiting message that this function returns has had no effect, and will have none. The changes of a failed message
    have stayed. If the target is running the message's method at this moment, that run is undone, as after a crash.

    Args:
        store: A client of the store.
        target: The message's `target`.
        message_id: The message's `id`.

    Raises:
        NotFound: The target has no such message, for example because the message has just taken effect.
        InvalidArgument: `target` is a collection.
        Conflict: The message has kept changing, and was not removed.
        Timeout: The store has not answered. If the error's `outcome` is "unknown", list the messages to see whether
            this one is gone. The error's attribute `removed` then has the message with its arguments.

    Example:
        removed = kv.admin.remove_message(store, message.target, message.id)
        (amount,), _ = removed.arguments
    """
    removed: DurableMessage | None = None

    def changes(key: str, stored: StoredMessage) -> Changes:
        nonlocal removed
        removed = _described(store, key, stored._replace(equal_count=1), with_arguments=True)
        return _without_one(key, stored)

    try:
        _change(store, target, message_id, changes)
    except OperationError as failure:
        if removed is not None and failure.outcome == "unknown":
            failure.details["removed"] = removed
        raise
    assert removed is not None
    return removed


def _change(store: Client, target: str, message_id: str, changes: Callable[[str, StoredMessage], Changes]) -> None:
    """Reads the message, and commits what `changes` returns for its key and value, on the condition that the message is
    unchanged. Starts over if the message has changed."""
    if not isinstance(message_id, str):
        raise InvalidArgument(f"the id of a message is a str, not {type(message_id).__name__}: pass message.id")
    if is_collection(target):
        raise InvalidArgument(
            f"{target!r:.80} is a collection, so nothing was done: pass the message's target, which is one entity"
        )
    key = ActorKeys(target).messages + message_id
    for _ in range(ATTEMPTS):
        found = store.get_versioned(key, consistency="linearizable")
        if found is None:
            raise NotFound(
                f"{target!r:.80} has no message {message_id!r:.80}, which may have just taken effect: "
                f"{shell_command(store.group, 'messages')} and kv.admin.list_messages show each message's target and "
                "id"
            )
        stored = StoredMessage.decode_leniently(found.value)
        commit = EncodedCommit.of(store, {key: found.version}, changes(key, stored))
        # The commit may exceed the quota, because removing or repeating a message may be what frees a full store.
        if commit.send(store, may_overdraw=True).held:  # the condition has held, so the commit was applied
            return
    raise Conflict(
        f"the message {message_id!r:.80} has changed {ATTEMPTS} times during this call, so nothing was done: try again",
        outcome="not_done",
    )


def _without_one(key: str, stored: StoredMessage) -> Changes:
    """Returns the change that lowers the count of equal messages by one, or removes the key of the last message."""
    if stored.equal_count > 1:
        return {key: stored._replace(equal_count=stored.equal_count - 1).encode()}
    return {key: MISSING}


def _described(store: Client, key: str, stored: StoredMessage, *, with_arguments: bool) -> DurableMessage:
    due_ms = stored.due_ms or stored.sent_ms
    return DurableMessage(
        target=target_of_message(key),
        id=id_of_message(key),
        method=stored.method,
        timer=stored.timer or timer_of_message(key),
        sender=stored.sender,
        due=datetime.fromtimestamp(due_ms / 1000, UTC) if due_ms else None,
        is_failed=is_failed_message(key),
        count=stored.equal_count,
        attempts=stored.attempts,
        last_error=stored.error,
        arguments=_arguments(store, stored.data) if with_arguments else None,
    )


def _arguments(store: Client, data: bytes) -> Any:
    """Returns the decoded arguments, or else their bytes as an `Encoded`, or None if the bytes are damaged."""
    # No durable object exists here. The timeout only matters for saving an `ObjectRef`, and this codec only decodes.
    codec = StateCodec(
        actor=None, allow_pickle=allows_pickle(store), timeout_s=0, own_store=OwnStore(store, "a message")
    )
    try:
        return codec.decode(data)
    except Exception:  # a pickle runs its writer's code, which may raise anything
        with contextlib.suppress(ValueError):
            return Encoded(data)
    return None
