"""Checks the arguments of `kv.send` and `kv.cancel_timer`, and builds the change of a key that each one stands for.

For example, `kv.send(self.remind, timer="idle")` becomes a write of that timer's key (stored.py), and
`kv.cancel_timer("idle")` a removal of the key. The change then becomes part of the sender's next checkpoint, like
an item of `kv.enqueue`. So a message is stored only if the sender's other changes are committed too.
"""

from __future__ import annotations

import inspect
import math
from typing import Final

from raft_actors.addons.durable_actors.calls.methods import WRAPPED
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange
from raft_actors.addons.durable_actors.messages.addresses import Addressed
from raft_actors.addons.durable_actors.messages.delivery import ERROR_BYTES_MAX
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, new_message_key, timer_key
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.addons.durable_actors.store import (
    MISSING,
    checked_store_key,
    is_same_store,
    time_of_day_ms,
    value_bytes_max,
)
from raft_actors.common.checks import number, plain
from raft_actors.common.signatures import signature_of
from raft_actors.kv.errors import InvalidArgument, SizeLimitExceeded, TypeMismatch

TIMER_BYTES_MAX: Final = 200
DELAY_S_MAX: Final = 100 * 366 * 86_400
MESSAGE_DELAY: Final = number("seconds, at most a hundred years", lambda s: s <= DELAY_S_MAX, InvalidArgument)
FAILURE_BYTES_MAX: Final = ERROR_BYTES_MAX + TIMER_BYTES_MAX + 50
"""The most bytes by which a stored message grows if its method raises (delivery.py). A new message must leave that much
space below the store's limit for a value."""


def new_message(live: LiveObject, method: object, arguments: Arguments, delay_s: float, timer: str | None) -> KeyChange:
    """Returns the write that stores a message of `kv.send`. `live` is the sender, and `method` is a method of the
    sender or of an entity. Raises `InvalidArgument`, `TypeMismatch` and `SizeLimitExceeded`."""
    current = live.current  # `current.key` is the key of the sender's state
    store = live.current.store
    if isinstance(method, Addressed):  # a method of an entity's handle, such as `accounts["bob"].credit`
        target, name = _entity_method(live, method)
    else:
        target, name = _own_method(live, method, arguments)
    is_own = target == current.key
    if timer is not None and not is_own:
        raise InvalidArgument(
            "timer= names only a message to `self`: leave it out, or send to a method of the entity that sets the timer"
        )
    delay_s = MESSAGE_DELAY("delay_s", delay_s)

    try:
        data = live.codec.encode(arguments, is_state=False)
    except Unsaveable as failure:
        raise TypeMismatch(
            f"the arguments of the message to {name} cannot be saved ({failure.reason}): pass plain data"
        ) from failure.__cause__
    sent_ms = time_of_day_ms(store)
    due_ms = 0  # at once
    if delay_s > 0:
        due_ms = sent_ms + math.ceil(delay_s * 1000)
    sender = None if is_own else current.key
    value = store.encode(StoredMessage(due_ms, name, data, sender, sent_ms).encode())

    bytes_max = value_bytes_max(store) - FAILURE_BYTES_MAX
    if len(value.data) > bytes_max:
        raise SizeLimitExceeded(
            f"the message to {name} has {len(value.data)} bytes, and may have {bytes_max}: store the large argument "
            "under a key of its own, and send that key"
        )
    key = new_message_key(target, is_own=is_own) if timer is None else _timer_key(live, timer)
    return KeyChange(checked_store_key(store, key), value, len(value.data), may_replace=timer is not None)


def cancellation(live: LiveObject, timer: str) -> KeyChange:
    """Returns the removal of the timer's key, for `kv.cancel_timer`. Raises `InvalidArgument`."""
    return KeyChange(_timer_key(live, timer), MISSING, size_bytes=0, may_replace=True)


def _timer_key(live: LiveObject, name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name.encode(errors="replace")) <= TIMER_BYTES_MAX:
        raise InvalidArgument(f"the name of a timer must be a str of 1 to {TIMER_BYTES_MAX} bytes, not {name!r:.80}")
    return checked_store_key(live.current.store, timer_key(live.current.key, plain(name)))


def _entity_method(live: LiveObject, method: Addressed) -> tuple[str, str]:
    """Returns the target's key and the method's name."""
    store, key, name = method._address()
    if not is_same_store(store, live.current.store.group):
        raise InvalidArgument(
            f"a message is committed with its sender's changes, and so cannot go to the other store {store!r}: give "
            "both classes the same store"
        )
    return key, name


def _own_method(live: LiveObject, method: object, arguments: Arguments) -> tuple[str, str]:
    """Returns the sender's key and the method's name. A mistake in the arguments is reported now, to the sender."""
    is_own = inspect.ismethod(method) and method.__self__ is live.actor
    # The wrapper of a durable method has the method's description, a `Method` (settings.py), as this attribute.
    described = getattr(method, WRAPPED, None) if is_own else None
    if described is None or getattr(live.actor, described.name) != method:
        raise InvalidArgument(
            f"kv.send cannot reach {method!r:.80}: pass a method of `self` or of an entity, as in kv.send(self.remind) "
            'or kv.send(accounts["bob"].credit, 10). To send to another Ray actor, make it an entity with kv.entities'
        )
    if described.may_commit_midway:
        raise InvalidArgument(
            f"a message is applied in one commit, and {described.name} is a generator or resumable: send to an "
            "ordinary method, which can do one step and then send the next message"
        )
    args, kwargs = arguments
    try:
        signature_of(described.function, follow_wrapped=False).bind(live.actor, *args, **kwargs)
    except TypeError as mismatch:
        raise InvalidArgument(f"correct the arguments of the message to {described.name}: {mismatch}") from None
    return live.current.key, described.name
