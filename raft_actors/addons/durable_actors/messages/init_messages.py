"""Prepares an object's messages at each load: adds the new timers of `__init__`, and deletes leftover messages.

`__init__` runs at every load, but its `kv.send` calls normally take effect only in the load that creates the state.
Suppose, though, that a new release adds `kv.send(self.clean_up, delay_s=86400, timer="nightly")` to `__init__`. The
existing states need that timer too. So the manifest lists the methods to which `__init__` has sent messages. If
`__init__` sends to a method that is not in the list, the first of these cases applies:

1. A message to that method is already waiting. Nothing is sent, because the timer already runs.
2. The state is of release 2.0.0 or earlier, whose manifest has no such list. Nothing is sent, and a warning is logged.
3. The message has no timer name. Nothing is sent, and a warning is logged. Such a message may be meant only for new
   states, like a welcome bonus for a new account. A later load decides again.
4. A waiting timer has the same name, and calls another method that is not in the list either. So an ordinary call has
   set that timer, and it must not be replaced. A warning is logged, and a later load tries again.
5. Otherwise the timer is set, in the commit that adds the method to the manifest's list.

The manifest lists methods and not the names of timers. Otherwise a release that renames a timer would add a second
timer for the same method.

The price is that an existing state never gets a further timer to a listed method. To warn of that, the list names a
method once for each of its named timers. For one existing state and three releases of the class:

    `__init__` sets, to `clean_up`   stored list    needed list              the load
    "nightly"                        []             [clean_up]               sets "nightly"
    "daily", in place of "nightly"   [clean_up]     [clean_up]               sets nothing
    "daily" and "weekly"             [clean_up]     [clean_up, clean_up]     sets nothing, and warns

If a load finds no state, it first deletes any messages that an earlier state under this key has sent to itself. An
interrupted deletion can leave such messages, and they must not run on the new state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, Literal

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.commit.staging import in_batches
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, ActorManifest
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, is_failed_message, timer_of_message
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.start.loading import StoredState
from raft_actors.addons.durable_actors.store import MISSING, decode_listed

FIRST_FORMAT_WITH_LIST: Final = 5
"""The first format of the manifest that lists the methods to which `__init__` has sent (`sent_by_init`)."""
OF_ANOTHER_ENTITY: Final = " of another entity"
"""Is appended to a method's name in that list if the message goes to another entity, and not to the sender."""


def prepare_messages(
    live: LiveObject, stored: StoredState, sent: Sequence[Outgoing], manifest: ActorManifest
) -> ActorManifest:
    """Runs before the first commit of each load, as the `StartHook` (start/dependencies.py) of every object that can
    get messages. `sent`: the messages and queue items of this run of `__init__`. Returns the manifest to commit."""
    current = live.current
    if not stored.exists and stored.may_have_own_messages:
        _delete_leftover_messages(current)
    if not sent:
        return manifest
    by_method = _by_method(current, sent)
    listed = Counter(manifest.sent_by_init)
    needed = Counter[str]()  # how often this `__init__` needs each method in the list
    for method, messages in by_method.items():
        needed[method] = max(1, len(_timer_names(messages)))
    if needed <= listed:
        return manifest

    if stored.exists:
        waiting = _waiting_methods(current)
        for method in needed - listed:
            if method in listed or method in waiting.values():  # a further timer to a listed method, or case 1
                known_count = max(listed[method], list(waiting.values()).count(method))
                if known_count < needed[method]:
                    _warn_of_further_timer(live, method, by_method[method])
            else:
                outcome = _send_to_new_method(live, stored.manifest, method, by_method[method], waiting)
                if outcome == "try at next load":
                    del needed[method]  # stays out of the list
    new_list = listed | needed  # the higher count of each method
    return replace(manifest, sent_by_init=tuple(new_list.elements()))


def _delete_leftover_messages(current: CurrentInstance) -> None:
    """An interrupted deletion may have left timers, which must not fire on the new state."""
    leftovers = current.store.scan_iter(current.keys.own_messages, limit=KEYS_AT_ONCE)
    removals = [(key, MISSING) for key, _ in leftovers]
    for step in in_batches(removals):
        current.write(step)


def _by_method(current: CurrentInstance, outgoing: Iterable[Outgoing]) -> dict[str, list[KeyChange]]:
    """Returns the messages that one run of `__init__` has sent, by the name of the method that they call."""
    by_method: dict[str, list[KeyChange]] = {}
    # `__init__` may have replaced or cancelled a timer, so only the last change of each key counts.
    last_changes = {change.key: change for change in outgoing if isinstance(change, KeyChange)}
    for change in last_changes.values():
        if change.value is MISSING:
            continue
        method = StoredMessage.decode(decode_listed(change.value, allow_pickle=False)).method
        if not change.key.startswith(current.keys.own_messages):
            method += OF_ANOTHER_ENTITY
        by_method.setdefault(method, []).append(change)
    return by_method


def _timer_names(messages: Iterable[KeyChange]) -> list[str]:
    names = [timer_of_message(message.key) for message in messages]
    return [name for name in names if name is not None]


def _waiting_methods(current: CurrentInstance) -> dict[str, str]:
    """Returns the method of each message that waits for this object, by the message's key. Reads the store."""
    messages = current.store.scan_iter(current.keys.messages, limit=KEYS_AT_ONCE)
    return {key: StoredMessage.summary_of(value).method for key, value in messages if not is_failed_message(key)}


def _send_to_new_method(
    live: LiveObject, manifest: ActorManifest, method: str, messages: list[KeyChange], waiting: dict[str, str]
) -> Literal["decided", "try at next load"]:
    """Applies cases 2 to 5 at the top of this file.

    `manifest`: the stored manifest. `waiting`: the result of `_waiting_methods`."""
    if manifest.format < FIRST_FORMAT_WITH_LIST:  # case 2
        _warn(live, method, "a state of release 2.0.0 or earlier does not say what it was sent", "")
        return "decided"

    timers = [message for message in messages if timer_of_message(message.key) is not None]
    if not timers:  # case 3. A later release can still give the message a name.
        cure = "" if method.endswith(OF_ANOTHER_ENTITY) else "give the message a name with timer=, or "
        _warn(live, method, "only a named timer is added to an existing state", cure)
        return "try at next load"

    replaced_methods = {waiting[timer.key] for timer in timers if timer.key in waiting}
    if not replaced_methods.issubset(manifest.sent_by_init):  # case 4
        _warn(live, method, "a call has set a timer of that name", "give the new timer another name, or ")
        return "try at next load"

    live.unsent.outgoing += timers  # case 5
    return "decided"


def _warn_of_further_timer(live: LiveObject, method: str, messages: list[KeyChange]) -> None:
    warn_once(
        "%s (%.200s), but the existing state %r shows fewer, and never gets a further timer to that method. If "
        "such states need one, give each new timer a method of its own, or call a method that sets the timer",
        f"{type(live.actor).__name__}.__init__ sets several timers to {method}",
        ", ".join(_timer_names(messages)),
        live.current.key,
    )


def _warn(live: LiveObject, method: str, cause: str, cure: str) -> None:
    warn_once(
        "the message %s was not sent for the existing state %r, because %s. If such states need the message, "
        "%scall a method that sends it",
        f"from {type(live.actor).__name__}.__init__ to {method}",
        live.current.key,
        cause,
        cure,
    )
