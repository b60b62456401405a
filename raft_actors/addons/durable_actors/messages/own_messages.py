"""Delivers the messages that a durable actor sends to itself with `kv.send`, such as its timers.

An object of a durable class outside Ray gets its messages from here too. Entities do not use this file, because their
host has one dispatcher for all of them.

The `Dispatcher` (dispatcher.py) watches the stored messages. It starts when the object sends its first message to
itself, or when a load finds such a message. So an actor without timers has no threads for them.

In a Ray actor, the dispatcher calls its own actor through Ray, so that the method runs in the same thread as any other
call. Outside Ray, a delivery runs in a thread of its own, or on the event loop of an async object.

`ray.shutdown()` ends the dispatcher. The messages stay stored, and the object's first call after the next `ray.init()`
starts a new dispatcher.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing
from raft_actors.addons.durable_actors.layout import ActorManifest
from raft_actors.addons.durable_actors.messages.delivery import deliver
from raft_actors.addons.durable_actors.messages.dispatcher import Dispatcher
from raft_actors.addons.durable_actors.messages.init_messages import prepare_messages
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage
from raft_actors.addons.durable_actors.process import ray_process
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Suspending, submit_once
from raft_actors.addons.durable_actors.start.loading import StoredState
from raft_actors.addons.durable_actors.store import MISSING, run
from raft_actors.kv.errors import ActorReplaced

DELIVER: Final = "__kv_deliver__"
"""The name of the method through which a Ray actor gets its own messages."""
LOOP_POLL_S: Final = 0.05
"""Seconds between checks whether the event loop of a delivery has been closed, which nothing announces."""
_DELIVERY_LOOPS: Final = weakref.WeakSet[asyncio.AbstractEventLoop]()
"""The event loops that `_run_on` has created, each for one delivery."""


class OwnMessages:
    """Starts and owns the dispatcher of one instance. Holds the instance only weakly, and closes the dispatcher when
    the instance is garbage collected. Thread-safe."""

    _instance: weakref.ref[DurableInstance]
    """`serve` sets it."""

    def __init__(self, *, is_on_ray: bool) -> None:
        self._is_on_ray = is_on_ray
        self._lock = threading.Lock()
        self._dispatcher: Dispatcher | None = None
        self._has_messages = False
        """Whether the instance has ever loaded or sent a message to itself."""
        self._live: Callable[[], LiveObject | None] = lambda: None
        """Returns the instance's present object, from the first `follow` on. A failed commit replaces that object."""

    def serve(self, instance: DurableInstance) -> None:
        """Sets the *instance*, which runs the actor's calls. wrapping/wrappers.py calls this before the first load. The
        constructor cannot take the instance, which is created later, with the hooks below."""
        self._instance = weakref.ref(instance, lambda _: self._close())

    # -- hooks that the instance calls (start/dependencies.py) ---------------------------------------------------------

    def before_start_commit(
        self, live: LiveObject, stored: StoredState, sent: Sequence[Outgoing], manifest: ActorManifest
    ) -> ActorManifest:
        """Runs before the first commit of each load. Adds the timers of `__init__` (init_messages.py), and notes
        whether the object has messages to itself. These are either stored, or wait in `live.unsent` for that commit.
        `sent`: what `__init__` has sent. Returns the manifest to commit."""
        manifest = prepare_messages(live, stored, sent, manifest)
        prefix = live.current.keys.own_messages
        # `follow` would set this callback too late: a thread that `__init__` has started can send as soon as the load
        # releases the mutex.
        live.on_outgoing = partial(self._note_outgoing, prefix)
        if any(_is_sent_to(prefix, item) for item in live.unsent.outgoing):
            self._has_messages = True
        if stored.exists and live.current.store.count(prefix, consistency="linearizable") > 0:
            self._has_messages = True
        return manifest

    def follow(self, live: LiveObject) -> None:
        """Runs for each newly loaded object. Starts the dispatcher now if the object has messages to itself, and
        otherwise when the object sends the first one (`_note_outgoing`)."""
        self._live = weakref.ref(live)
        if self._has_messages:
            self._ensure_dispatcher()

    def _note_outgoing(self, prefix: str, item: Outgoing) -> None:
        """Called for each outgoing write of the object. Starts the dispatcher if `item` is a message to itself."""
        # A thread of `__init__` may send while `follow` runs. The two take their steps in opposite orders:
        # - This method sets `_has_messages`, and then reads `_live`.
        # - `follow` sets `_live`, and then reads `_has_messages`.
        # So at least one of the two sees both values, and starts the dispatcher.
        if _is_sent_to(prefix, item):
            self._has_messages = True
            self._ensure_dispatcher()

    def resume(self) -> None:
        """Runs before each call. Starts a new dispatcher if `ray.shutdown()` has closed the last one, and Ray is
        connected again."""
        if self._dispatcher is not None and self._dispatcher.needs_successor():
            self._ensure_dispatcher()

    # -- delivering ---------------------------------------------------------------------------------------------------

    def _ensure_dispatcher(self) -> None:
        """Starts a dispatcher if there is none, or if `ray.shutdown()` has closed it and Ray is connected again
        (`needs_successor`). Does nothing without a loaded object: the next `follow` then starts the dispatcher."""
        live = self._live()
        if live is None:
            return
        with self._lock:
            if self._dispatcher is None or self._dispatcher.needs_successor():
                self._dispatcher = Dispatcher(
                    live.current.store,
                    live.current.keys.own_messages,
                    type(live.actor),
                    self._begin_delivery,
                    is_blocked=self._is_loop_blocked,
                )

    def _close(self) -> None:
        if self._dispatcher is not None:
            self._dispatcher.close()

    def _begin_delivery(self, message: DueMessage) -> Future[DeliveryOutcome]:
        """The dispatcher calls this for each message that is due. Does not wait for the delivery."""
        if self._is_on_ray:
            return ray_process.call_own_actor(DELIVER, message)
        return submit_once(partial(self._deliver_outside_ray, message))  # in a new thread

    # -- outside Ray --------------------------------------------------------------------------------------------------

    def _deliver_outside_ray(self, message: DueMessage) -> DeliveryOutcome:
        """Blocks until the delivery has ended. `deliver` is a coroutine in either case: with the waiter `Suspending` it
        needs an event loop, and with `Blocking` it runs in this thread."""
        instance = self._instance()
        live = self._live()
        if instance is None or live is None:
            return "handled"  # the object was freed, and the message stays stored
        try:
            if live.is_async:
                return _run_on(live.scheduler.loop, partial(deliver, instance, Suspending(), message))
            return run(deliver(instance, Blocking(), message))
        except ActorReplaced:  # another object has taken over the state, and has a dispatcher of its own
            self._close()
            return "handled"

    def _is_loop_blocked(self) -> bool:
        """Returns whether the calling thread would wait for a delivery in vain.

        For example, an async test advances its store's clock, which normally blocks until the due timers have run. But
        these timers need the very event loop that the test is blocking. A stopped loop cannot run them either. A closed
        loop is no obstacle, because `_run_on` then uses a new one. Nor is that new loop, which stops only to close."""
        live = self._live()
        if live is None:
            return False
        loop = live.scheduler.loop
        if loop is None or loop.is_closed():
            return False
        return loop is cpython.running_loop() or not (loop.is_running() or loop in _DELIVERY_LOOPS)


def _is_sent_to(prefix: str, item: Outgoing) -> bool:
    """Returns whether `item` stores a message under `prefix`, as opposed to cancelling a timer or adding a queue
    item."""
    return isinstance(item, KeyChange) and item.value is not MISSING and item.key.startswith(prefix)


def _run_on(
    loop: asyncio.AbstractEventLoop | None, delivery: Callable[[], Coroutine[Any, Any, DeliveryOutcome]]
) -> DeliveryOutcome:
    """Runs a delivery on the object's event loop, and waits for the result. If that loop is closed before the delivery
    has ended, as at the end of each `asyncio.run`, runs the delivery on a new loop."""
    if loop is not None:
        ended: Future[asyncio.Task[DeliveryOutcome]] = Future()  # gets the delivery's task once that task is done

        def begin() -> None:
            loop.create_task(delivery()).add_done_callback(ended.set_result)

        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(begin)
        while not ended.done() and not loop.is_closed():
            wait([ended], LOOP_POLL_S)
        if ended.done():
            task = ended.result()
            if not task.cancelled():
                return task.result()
    with asyncio.Runner() as runner:
        _DELIVERY_LOOPS.add(runner.get_loop())
        return runner.run(delivery())
