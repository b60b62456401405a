"""Prepares an object's messages at each load: adds the new timers of `__init__`, and deletes leftover messages.

`__init__` runs at every load, but its `kv.send` calls normally take effect only in the load that creates the state.
Suppose, though, that a new release adds `kv.send(self.clean_up, delay_s=86400, timer="nightly")` to `__init__`. The
existing states need that timer too. So the manifest lists the methods to which `__init__` has sent messages. If
`__init__` sends to a method that is not in the list, the first of these cases applies:

1. A message to that method is already waiting. Nothing is sent, because the timer already runs.
2. The state is of release 2.0.0 or earlier, whose manifest has no such list. Nothing is sent, and a warning is logged.
3. The message has no timer name. Nothing is sent, and a warning is logged. Such a message may be meant only for new
   states, like a welcome bonus for a new account.
4. A waiting timer has the same name, and calls another method that is not in the list either. So an ordinary call has
   set that timer, and it must not be replaced. A warning is logged, and a later load tries again.
5. Otherwise the timer is set, in the commit that adds the method to the manifest's list.

The manifest lists methods and not the names of timers. Otherwise a release that renames a timer would add a second
timer for the same method.

If a load finds no state, it first deletes any messages that an earlier state under this key has sent to itself. An
interrupted deletion can leave such messages, and they must not run on the new state.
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
"""The first format of the manifest that lists the methods to which `__init__` has sent (`sent_by_init`)."""
OF_ANOTHER_ENTITY: Final = " of another entity"
"""Is appended to a method's name in that list if the message goes to another entity, and not to the sender."""


def prepare_messages(
    live: LiveObject, stored: StoredState, sent: Sequence[Outgoing], manifest: ActorManifest
) -> ActorManifest:
    """Runs before the first commit of each load, as the `StartHook` (start/dependencies.py) of every object that can
    get messages. `sent`: the messages and queue items of this run of `__init__`. Returns the manifest to commit."""
    current = live.current
    if not stored.exists:  # an interrupted deletion may have left timers, which must not fire on the new state
        left = [(key, MISSING) for key, _ in current.store.scan_iter(current.keys.own_messages, limit=KEYS_AT_ONCE)]
        for step in in_steps(left):
            current.write(step)
    if not sent:
        return manifest
    methods, timers = _compare(live, stored, _by_method(current, sent))
    live.unsent.items += timers
    return replace(manifest, sent_by_init=methods)


def _by_method(current: CurrentInstance, outgoing: Iterable[Outgoing]) -> dict[str, list[KeyChange]]:
    """Returns the messages that one run of `__init__` has sent, by the name of the method that they call."""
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
    """Applies the five cases at the top of this file. Returns the list of methods for the next manifest, and the timers
    to add to an existing state. The caller holds the head key. Blocks, and raises the errors of a read."""
    listed, timers = stored.manifest.sent_by_init, list[KeyChange]()
    if not (unlisted := [method for method in by_method if method not in listed]) or not stored.exists:
        return (*listed, *unlisted), timers
    messages = live.current.store.scan_iter(live.current.keys.messages, limit=KEYS_AT_ONCE)
    # The method of each waiting message, by the message's key.
    waiting = {key: StoredMessage.summary_of(value).method for key, value in messages if not is_failed_message(key)}
    for method in [each for each in unlisted if each not in waiting.values()]:  # skips case 1
        named = [each for each in by_method[method] if timer_of_message(each.key) is not None]
        if stored.manifest.format < FIRST_FORMAT:  # case 2
            _warn(live, method, "a state of release 2.0.0 or earlier does not say what it was sent", "")
        elif any(each.key in waiting and waiting[each.key] not in listed for each in named):  # case 4
            unlisted.remove(method)
            _warn(live, method, "a call has set a timer of that name", "give the new timer another name, or ")
        elif named:  # case 5
            timers += named
        else:  # case 3
            unlisted.remove(method)  # so that a later release can still give the message a name
            cure = "" if method.endswith(OF_ANOTHER_ENTITY) else "give the message a name with timer=, or "
            _warn(live, method, "only a named timer is added to an existing state", cure)
    return (*listed, *unlisted), timers


def _warn(live: LiveObject, method: str, cause: str, cure: str) -> None:
    warn_once(
        "the message %s was not sent for the existing state %r, because %s. If such states need the message, "
        "%scall a method that sends it",
        f"from {type(live.actor).__name__}.__init__ to {method}",
        live.current.key,
        cause,
        cure,
    )
