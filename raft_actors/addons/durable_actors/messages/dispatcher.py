"""Watches the stored messages of `kv.send` under a prefix, and asks their targets to apply them when they are due.

A message's target is the durable actor or entity whose method the message calls. An actor with timers has one
dispatcher (own_messages.py), and each host of entities has one for all its entities.

One thread copies the changes that a watch of the store reports into a `Schedule` (schedule.py). Another thread starts
the deliveries. Neither runs on an event loop, so reading 100,000 timers at a start stalls no calls.

The dispatcher decides only when a message runs. Asking twice for one message is harmless: the target first checks that
the message's key is still stored, and deletes the key in the commit of the method's changes (delivery.py). And no
message is missed, because the dispatcher keeps asking until the watch reports the key's removal.

The file also has `is_waiting`, which a host asks before it loads an entity for a message, and the methods through which
a test's simulated clock waits for the deliveries.

A new dispatcher delivers nothing until it has read all messages, because the last page may hold the earliest. Messages
without a delay keep the order of their versions, because the senders' clocks differ.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Final

from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, ActorKeys
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage, MessageCounts, Schedule
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, is_failed_message, target_of_message
from raft_actors.addons.durable_actors.process.advice import LOG, log_error, warn_of_event
from raft_actors.addons.durable_actors.scheduling.waiting import submit_once
from raft_actors.addons.durable_actors.store import (
    MISSING,
    Batch,
    Client,
    PagedWatch,
    backend_of_client,
    before_exit,
    decode_listed,
    scan_with_versions,
    time_of_day_ms,
    version_of,
    watch_in_pages,
)
from raft_actors.common.process import start_daemon
from raft_actors.kv.errors import HistoryGone
from raft_actors.network.actors import connection
from raft_actors.network.disconnecting import IN_USE, before_disconnect
from raft_actors.network.names import shell_command

WATCH_AGAIN_S: Final = 1.0
"""Seconds between a failed watch and the next."""
SLEEP_S_MAX: Final = 1.0
"""The longest sleep before a due time, since the time of day can jump."""
SETTLE_POLL_S: Final = 0.01

_RUNNING: Final[set[Dispatcher]] = set()


def is_waiting(store: Client, message: DueMessage) -> bool:
    """Returns whether a message is still stored, so that a host loads no entity for a message that is gone. Blocks.

    An interrupted deletion of a state may have left one of the state's timers. Delivering that timer would create the
    state again. So this function removes such a timer, and returns False."""
    keys = ActorKeys(target_of_message(message.key))
    is_stored = version_of(message.key) == message.version  # a condition, which the store evaluates
    is_own_message = message.key.startswith(keys.own_messages)
    is_left_over = is_own_message and not store.contains(keys.manifest, consistency="linearizable")
    if not is_left_over:
        return store.commit(compare=[is_stored]).held
    # The state may have been created anew since the check above. A new state's timers are written in the same commit as
    # its manifest, so the condition that there is no manifest protects those timers.
    store.commit(compare=[is_stored, version_of(keys.manifest) == 0], then={message.key: MISSING})
    return False


class Dispatcher:
    """Runs until `close`, the program's exit, or the end of a test's store or of the connection to Ray. Thread-safe."""

    def __init__(
        self,
        store: Client,
        prefix: str,
        cls: type,
        deliver: Callable[[DueMessage], Future[DeliveryOutcome]],
        is_mine: Callable[[str], bool] = lambda _: True,
        *,
        is_blocked: Callable[[], bool] = lambda: False,
    ) -> None:
        """Starts the two threads, and does not block.

        `cls`: the targets' class.
        `deliver`: starts a delivery without blocking.
        `is_mine`: whether this dispatcher serves the target with that key. The default accepts every key.
        `is_blocked`: whether deliveries cannot proceed while the thread that calls `settle` waits, for example because
            that thread runs the target's event loop. The default returns False. Only tests need it."""
        self._store = store
        self._prefix = prefix
        self._cls = cls
        self._seen_methods: set[str] = set()
        """The methods that `_warn_if_method_is_missing` has looked for in the class."""
        self._deliver = deliver
        self._is_mine = is_mine

        # What the two threads share.
        self._changed = threading.Condition()
        self._schedule = Schedule()
        self._watch: PagedWatch | None = None
        self.is_synced = False
        """Whether the schedule has every message that was stored when the present watch began. No delivery begins
        until then, because an earlier message of its target could still be missing."""
        self._is_closed = False

        self._backend = backend_of_client(store)
        self._ended_connection: str | None = None
        """The connection to Ray whose end has closed this dispatcher."""

        # Only for a test's clock.
        self._is_blocked = is_blocked
        self._suspended_targets: set[str] = set()
        """The targets whose deliveries are inside `suspending`."""
        self._ended_delivery_count = 0
        """How many deliveries have ended."""

        self._backend.at_end(self, Dispatcher.close)
        self._backend.alarms.add(self)
        _RUNNING.add(self)
        start_daemon("kv-durable-messages-watch", self._keep_watching)
        start_daemon("kv-durable-messages", self._keep_delivering)

    def close(self) -> None:
        """Starts no further delivery. Does not wait for the open ones."""
        self._backend.alarms.discard(self)
        _RUNNING.discard(self)
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        if self._watch is not None:
            self._watch.close()

    def close_with_connection(self) -> None:
        """Closes this dispatcher before `ray.shutdown()`, unless its store needs no Ray."""
        if self._backend.needs_ray:
            self._ended_connection = connection()
            self.close()

    def needs_successor(self) -> bool:
        """Whether `ray.shutdown()` has closed this dispatcher, and the process has connected to Ray again.
        own_messages.py then starts a new dispatcher."""
        return self._ended_connection is not None and connection() not in (None, self._ended_connection)

    def counts(self) -> MessageCounts:
        with self._changed:
            return self._schedule.counts(time_of_day_ms(self._store))

    # -- the thread that watches --------------------------------------------------------------------------------------

    def _keep_watching(self) -> None:
        while not self._is_closed:
            try:
                with watch_in_pages(self._store, self._prefix) as watch:
                    self._watch = watch  # so that `close` can end the wait for writes
                    self._follow(watch)
            except Exception as failure:  # whatever it is, the messages must not wait for ever
                with self._changed:
                    if self.is_synced and not self._is_closed:
                        LOG.warning("the messages of kv.send wait until the store can be watched again: %s", failure)
                    self.is_synced = False
                    self._changed.wait_for(lambda: self._is_closed, WATCH_AGAIN_S)

    def _follow(self, watch: PagedWatch) -> None:
        """Copies the stored messages and their changes into the schedule, until the dispatcher is closed.

        A *gap* (`HistoryGone`) means that the watch has missed writes, which the store can no longer report."""
        while not self._is_closed:
            with contextlib.suppress(HistoryGone):  # after a gap, only a new read tells what has changed
                self._read_all(watch)
                while not self._is_closed:
                    # Writes that arrive together are noted together, because the last of them may be due first.
                    self._note(self._deliverable(watch.next_writes()))

    def _read_all(self, watch: PagedWatch) -> None:
        """Makes the schedule equal to the stored messages, and then allows deliveries.

        No delivery may see half of the read. Pages are in the order of keys, so page 1 may have Bob's timer for 10:05,
        and page 2 one for 10:00. If both are due, a delivery between the pages would run the later timer first.

        - At a start nothing is delivered yet, so each page goes straight into the schedule.
        - After a gap the known messages are still delivered, so the changes are collected, and noted in one step."""
        with self._changed:
            unseen_versions = self._schedule.versions()
        changes: Batch = {}
        for batch in watch.read_all():
            for key, found in self._deliverable(batch).items():
                known_version = unseen_versions.pop(key, None)
                if found is None or found.version != known_version:
                    changes[key] = found
            if not self.is_synced:
                self._note(changes)
                changes = {}
        for key in unseen_versions:
            changes[key] = None  # the message was removed while nothing watched it
        self._note(changes)
        with self._changed:
            self.is_synced = True
            self._changed.notify_all()

    def _note(self, changes: Batch) -> None:
        """Applies these changes to the schedule. A value of None means that the message was removed."""
        with self._changed:
            now_ms = time_of_day_ms(self._store)
            for key, found in changes.items():
                if found is None:
                    self._schedule.remove(key)
                    continue
                stored = StoredMessage.decode_leniently(decode_listed(found.value, allow_pickle=False))
                self._warn_if_method_is_missing(key, stored.method)
                # A message whose method has raised normally pauses before its next attempt. A message that a new watch
                # finds skips that pause, because a restart or a deployment may have fixed the method.
                self._schedule.put(key, found.version, stored, now_ms, skips_pause=not self.is_synced)
            if self.is_synced:
                self._changed.notify_all()

    def _deliverable(self, batch: Batch) -> Batch:
        return {key: found for key, found in batch.items() if self._has_to_deliver(key)}

    def _has_to_deliver(self, key: str) -> bool:
        """False for another dispatcher's target, and for a *failed* message, which only an operator can repeat."""
        return self._is_mine(target_of_message(key)) and not is_failed_message(key)

    def _warn_if_method_is_missing(self, key: str, method: str) -> None:
        """Warns at once if the class lacks a message's method, as after a deployment that has removed the method.
        Otherwise the user would learn of it only when the message is due."""
        if method not in self._seen_methods and not hasattr(self._cls, method):
            warn_of_event(
                "a message to %s waits for %r, but the class %s has no such method: deploy a class that has the "
                f"method, or remove the message with {shell_command(self._store.group, 'messages')}",
                method,
                target_of_message(key),
                self._cls.__name__,
            )
        self._seen_methods.add(method)

    # -- the thread that delivers -------------------------------------------------------------------------------------

    def _keep_delivering(self) -> None:
        while (message := self._wait_for_message()) is not None:
            try:  # the future is not put into a variable, because its exception would keep the target alive
                # A delivery may call Ray. `IN_USE` makes `ray.shutdown()` wait for this block, and the shutdown closes
                # this dispatcher before it disconnects.
                with IN_USE:
                    if not self._is_closed:
                        self._deliver(message).add_done_callback(partial(self._on_delivery_done, message))
            except Exception as failure:  # such as a process that can start no thread
                self._note_outcome(message, failure)

    def _wait_for_message(self) -> DueMessage | None:
        """Waits until a message can be delivered, and returns it. Returns None when the dispatcher is closed."""
        with self._changed:
            while True:
                self._changed.wait_for(lambda: self.is_synced or self._is_closed)
                if self._is_closed:
                    return None
                now_ms = time_of_day_ms(self._store)
                message = self._schedule.begin_next(now_ms)
                if message is not None:
                    return message
                self._changed.notify_all()  # for `settle`
                next_ms = self._schedule.next_event_ms()
                if next_ms is None:
                    self._changed.wait()
                else:
                    self._changed.wait(min((next_ms - now_ms) / 1000, SLEEP_S_MAX))

    def _on_delivery_done(self, message: DueMessage, delivery: Future[DeliveryOutcome]) -> None:
        failure = CancelledError() if delivery.cancelled() else delivery.exception()
        if failure is None:
            self._note_outcome(message, delivery.result())
        else:
            self._note_outcome(message, failure)

    def _note_outcome(self, message: DueMessage, outcome: DeliveryOutcome | BaseException) -> None:
        """Tells the schedule how a delivery has ended. An exception means that the target could not take the call."""
        target = target_of_message(message.key)
        if isinstance(outcome, BaseException) and not self._is_closed:
            log_error("the messages for %r wait, because it cannot take a call: %s", target, outcome)
        with self._changed:
            now_ms = time_of_day_ms(self._store)
            if isinstance(outcome, BaseException):
                self._schedule.note_target_failed(target, now_ms)
            elif outcome == "handled":
                self._schedule.note_handled(target, now_ms)
            else:
                self._schedule.note_postponed(target, now_ms)
            self._ended_delivery_count += 1
            self._changed.notify_all()

    # -- for a test's clock (`stand_ins.Alarm`) -----------------------------------------------------------------------

    def next_event_ms(self) -> int | None:
        """Returns the next future time at which a delivery may begin. A test's clock stops there on its way forward."""
        with self._changed:
            # Leave out a time that has already passed. Otherwise the clock would advance only in tiny steps.
            next_ms = self._schedule.next_event_ms()
            if next_ms is None or next_ms <= time_of_day_ms(self._store):
                return None
            return next_ms

    @contextlib.contextmanager
    def suspending(self, message: DueMessage) -> Iterator[None]:
        """During the block, `settle` does not wait for this open delivery. A host uses the block while the delivery
        waits for the end of a call, because that call may be waiting for the test."""
        target = target_of_message(message.key)
        self._suspended_targets.add(target)
        try:
            yield
        finally:
            self._suspended_targets.discard(target)

    def settle(self, until_s: float) -> int:
        """Waits until the schedule has all stored messages and the due ones are delivered, but at most until `until_s`
        on the monotonic clock. Returns how many deliveries have ended so far."""
        while not self._is_closed and time.monotonic() < until_s:
            ended_count = self._ended_delivery_count
            stored = submit_once(self._read_versions).result()  # this thread may be that of an event loop
            with self._changed:
                self._changed.notify_all()  # the time may have changed
                is_quiet = self._changed.wait_for(partial(self._is_quiet, stored), SETTLE_POLL_S)
                # A delivery during the scan may have sent a message.
                if is_quiet and ended_count == self._ended_delivery_count:
                    break
        return self._ended_delivery_count

    def _read_versions(self) -> dict[str, int]:
        """Returns the version of each stored message that this dispatcher has to deliver, by key. Blocks."""
        messages = scan_with_versions(self._store, self._prefix, KEYS_AT_ONCE)
        return {key: found.version for key, found in messages if self._has_to_deliver(key)}

    def _is_quiet(self, stored: dict[str, int]) -> bool:
        """Whether the schedule has exactly these messages, and no delivery is left to wait for."""
        is_idle = self._schedule.is_idle(time_of_day_ms(self._store), self._suspended_targets) or self._is_blocked()
        return self.is_synced and is_idle and self._schedule.versions() == stored


def _close_all() -> None:
    """Runs at the program's exit. A dispatcher that kept running would mistake the end of its client for an outage, and
    call Ray during Ray's shutdown."""
    for dispatcher in _RUNNING.copy():
        dispatcher.close()


def _close_those_on_ray() -> None:
    for dispatcher in _RUNNING.copy():
        dispatcher.close_with_connection()


before_exit(_close_all)
before_disconnect(_close_those_on_ray)
os.register_at_fork(after_in_child=_RUNNING.clear)
