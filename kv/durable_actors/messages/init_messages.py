"""Decides which messages of `__init__` a load sends, although the state exists already.

`__init__` runs at every load, and its messages belong to the start that creates the state. But suppose that a new
release adds `kv.send(self.clean_up, delay_s=86400, timer="nightly")` to `__init__`. The existing states need that timer
too. So the manifest lists the methods to which `__init__` has sent, and a load treats any further method like this:

    a message to that method is waiting     nothing is sent, because the timer already runs
    the state is of release 2.0.0           nothing is sent, because that state does not say what was sent: a warning
    the message has no name                 nothing is sent, because it may be a one-time gift to new states: a warning
    another message has the timer's name    nothing is sent until a later load, unless `__init__` has set that one too
    the message is a named timer            it is set, in the commit that adds the method to the manifest

The manifest lists methods and not the names of timers. Otherwise a renamed timer would run twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.commit.owner import CurrentInstance, KeyChange, Outgoing
from raft_actors.kv.durable_actors.commit.staging import in_steps
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE, ActorManifest
from raft_actors.kv.durable_actors.messages.stored import StoredMessage, is_failed_message, timer_of_message
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.start.loading import StoredState
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.kv.protocol.values import decode_listed

FIRST_FORMAT: Final = 5
"""From this format on, a manifest lists the methods."""
OF_ANOTHER_ENTITY: Final = " of another entity"
"""Follows the name of a method that is not the sender's own."""


def prepare_messages(
    live: LiveObject, stored: StoredState, sent: Sequence[Outgoing], manifest: ActorManifest
) -> ActorManifest:
    """The `StartHook` of every object that can get messages."""
    current = live.current
    if not stored.exists:  # a deletion was interrupted, and no timer of the old state may fire on the new one
        left = [(key, MISSING) for key, _ in current.store.scan_iter(current.keys.own_messages, limit=KEYS_AT_ONCE)]
        for step in in_steps(left):
            current.write(step)
    if not sent:
        return manifest
    methods, timers = _compare(live, stored, _by_method(current, sent))
    live.unsent.items += timers
    return replace(manifest, sent_by_init=methods)


def _by_method(current: CurrentInstance, outgoing: Iterable[Outgoing]) -> dict[str, list[KeyChange]]:
    """Returns the messages that one run of `__init__` has sent."""
    by_method: dict[str, list[KeyChange]] = {}
    # `__init__` may have replaced or cancelled a timer, so only the last change of each key counts.
    for change in {each.key: each for each in outgoing if isinstance(each, KeyChange)}.values():
        if change.value is not MISSING:
            suffix = "" if change.key.startswith(current.keys.own_messages) else OF_ANOTHER_ENTITY
            method = StoredMessage.decode(decode_listed(change.value, False)).method
            by_method.setdefault(method + suffix, []).append(change)
    return by_method


def _compare(
    live: LiveObject, stored: StoredState, by_method: dict[str, list[KeyChange]]
) -> tuple[tuple[str, ...], list[KeyChange]]:
    """Returns the methods for the next manifest, and the timers to add to an existing state. The caller holds the head
    key. Blocks, and raises the errors of a read."""
    known, timers = stored.manifest.sent_by_init, list[KeyChange]()
    if not (further := [method for method in by_method if method not in known]) or not stored.exists:
        return (*known, *further), timers
    messages = live.current.store.scan_iter(live.current.keys.messages, limit=KEYS_AT_ONCE)
    waiting = {key: StoredMessage.summary_of(value).method for key, value in messages if not is_failed_message(key)}
    for method in [each for each in further if each not in waiting.values()]:
        named = [each for each in by_method[method] if timer_of_message(each.key) is not None]
        if stored.manifest.format < FIRST_FORMAT:
            _warn(live, method, "a state of release 2.0.0 or earlier does not say what it was sent", "")
        elif any(each.key in waiting and waiting[each.key] not in known for each in named):
            further.remove(method)
            _warn(live, method, "a call has set a timer of that name", "give the new timer another name, or ")
        elif named:
            timers += named
        else:
            further.remove(method)  # so that a later release can still give the message a name
            cure = "" if method.endswith(OF_ANOTHER_ENTITY) else "give the message a name with timer=, or "
            _warn(live, method, "only a named timer is added to an existing state", cure)
    return (*known, *further), timers


def _warn(live: LiveObject, method: str, cause: str, cure: str) -> None:
    warn_once(
        "the message %s was not sent for the existing state %r, because %s. If such states need the message, "
        "%scall a method that sends it",
        f"from {type(live.actor).__name__}.__init__ to {method}",
        live.current.key,
        cause,
        cure,
    )
