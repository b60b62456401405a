"""Applies injected network faults to the outgoing Ray calls of one process, in a group started with `faults=True`.

Raft peers and clients send their calls through a `Wire` (network/actors.py). `FaultyWire` drops, delays, duplicates or
holds the request and the reply, and has a thread that makes the late deliveries. A second thread (`_Subscriber`) gets
the rules from the *injector*, the actor that `raft_actors.faults` controls. A *node* is here a member or a labelled
client. A peer's wire also makes the syncs of a slow disk wait, because it has the rules.

These calls keep the guarantees of Ray's calls, so a fault produces only schedules that Ray could produce too:

- A call ends at most once for its caller.
- A lost answer does not tell whether the call ran.
- A failure that Ray reports, such as the death of the called process, reaches the caller even across a cut.
- A duplicated request is a second call to the same actor, and is skipped if the first call is over. The duplicate's
  answer is dropped: it may come from the actor's next process, which knows nothing of the first delivery and would
  report a definite "not done".

A client's fast path (client/direct.py) must take no lock. So it bypasses `send` while no rule matches its call, and
reports the call afterwards. If a rule has come by then, the wire's thread applies it to the reply.

Every process polls for its rules and has no method to receive them. So a group without faults has no entry point for
them, and a client in a driver, which is no actor, subscribes like any other process. Messages wait for the first
answer, so that a process that starts during a partition does not talk across it. An injector's faults end when it dies
or when the process reconnects to Ray.

Each poll carries the counts of the messages so far. The last counts go out when the process unsubscribes: when the
wire closes, and before the process loses Ray.
"""

from __future__ import annotations

import itertools
import logging
import os
import queue
import secrets
import threading
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final

import ray

from raft_actors.common.clock import TimedQueue, Wakeup, monotonic_ms
from raft_actors.faults.model.plan import Plan, RuleCounts
from raft_actors.faults.model.rules import Message, Node, Part, Rule
from raft_actors.faults.model.transit import Action, HeldCall, Orders, Report, Transit
from raft_actors.network.actors import (
    ACTOR_ENDED,
    Begin,
    Ended,
    Wire,
    connection,
    find_actor,
    head_timeout,
    require_ray,
)
from raft_actors.network.disconnecting import IN_USE, before_disconnect
from raft_actors.network.names import faults_name
from raft_actors.network.pending import CallLost, Dropped, ignore_drop

# -- the wire ---------------------------------------------------------------------------------------------------------


IDLE_S: Final = 1.0
"""Longest sleep of the thread."""
CLOSE_S: Final = 1.0

log: Final = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Call:
    """The state of one call that passes through the fault rules."""

    dst: Node
    method: str
    begin: Begin
    """Makes the real Ray call, and returns its future."""
    ended: Ended
    """The caller's callback, which receives the completed future."""
    dropped: Dropped
    begun: bool = False
    """Whether `_begin_late` has made the real call, so that a further delivery is the duplicate."""
    answered: bool = False
    """Whether a first answer has arrived or is in flight. Ray runs a call once, so no duplicate may run after that."""
    over: bool = False
    """Whether the call has ended for its caller, with an answer or as lost."""


class FaultyWire(Wire):
    """A `Wire` that applies the fault rules to one node's calls. Thread-safe."""

    def __init__(self, node: Node, rng: Random) -> None:
        self.node = node
        self._rng = rng
        self._transit = Transit(rng)
        self._bypassed = Plan()
        """Has no rules, and only counts the messages that bypassed `send`."""
        self._changed = threading.Condition()
        self._handed_over: deque[Action] = deque()
        """Work for the wire's thread from a caller that must take no lock."""
        self._wakeup = Wakeup()
        self.end: Final[Future[None]] = Future()
        """Done once the wire is closed."""
        self._subscriber: threading.Thread | None = None
        self._thread = threading.Thread(target=self._deliver_until_closed, name=f"faulty wire of {node}", daemon=True)
        self._thread.start()

    def send(
        self, dst: Node, method: str, size_bytes: int, begin: Begin, ended: Ended, dropped: Dropped = ignore_drop
    ) -> None:
        call = _Call(dst, method, begin, ended, dropped)
        request = Message(self.node, dst, method, Part.REQUEST)
        arrive_late, fail = partial(self._begin_late, call), partial(self._lose, call)  # the wire's thread runs these
        is_untouched = self._depart(request, size_bytes, arrive_late, fail, dropped)
        if is_untouched:
            begin().add_done_callback(partial(self._answered, call))

    def is_clear(self, dst: Node, method: str) -> bool:
        request, reply = Message(self.node, dst, method, Part.REQUEST), Message(dst, self.node, method, Part.REPLY)
        return self._transit.is_clear(request) and self._transit.is_clear(reply)

    def receive(
        self,
        dst: Node,
        method: str,
        size_bytes: int,
        answer: bytes | None,
        until_s: float,
        dropped: Dropped = ignore_drop,
    ) -> bool:
        self._bypassed.outcome(Message(self.node, dst, method, Part.REQUEST), self._rng, size_bytes)
        if answer is None:  # a failure bypasses the rules
            return True
        reply = Message(dst, self.node, method, Part.REPLY)
        if self._transit.is_clear(reply):
            self._bypassed.outcome(reply, self._rng, len(answer))
            return True
        has_arrived: TimedQueue[bool] = TimedQueue()
        arrive, lost_ = partial(has_arrived.put, True), partial(has_arrived.put, False)
        self._handed_over.append(partial(self._reply, reply, len(answer), arrive, lost_, dropped))
        self._wakeup.wake()
        try:
            return has_arrived.get(until_s - time.monotonic())
        except queue.Empty:
            return False

    def finish_sync(self, began_s: float) -> None:
        plan = self._transit.plan
        with self._changed:
            plan.count_sync(self.node)
            # The rules are read again after each wait, so that the end of the fault also ends a long sync.
            while not self.closed and (left_s := began_s + plan.sync_ms(self.node) / 1000 - time.monotonic()) > 0:
                self._changed.wait(min(left_s, IDLE_S))

    def close(self) -> None:
        with self._changed:
            if not self.closed:
                self.end.set_result(None)
            self._changed.notify_all()
        self._wakeup.wake()
        for thread in (self._thread, self._subscriber):
            if thread not in (None, threading.current_thread()):
                thread.join(CLOSE_S)

    def start_subscriber(self, thread: threading.Thread) -> None:
        """Starts the thread that polls for rules. `close` joins this thread too, because Ray kills a thread that calls
        it after shutdown."""
        self._subscriber = thread
        thread.start()

    @property
    def closed(self) -> bool:
        return self.end.done()

    # -- the injector's orders, and the reports to it ------------------------------------------------------------------

    def seed(self, seed: str) -> None:
        with self._changed:
            self._rng.seed(seed)

    def wait_for_rules(self) -> None:
        with self._changed:
            self._transit.wait_for_rules()

    def set_rules(self, rules: Iterable[Rule]) -> None:
        with self._changed:
            self._transit.set_rules(rules, monotonic_ms())
            self._changed.notify_all()
        self._wakeup.wake()

    def end_held(self, number: int, arrive: bool) -> None:
        with self._changed:
            self._transit.end_held(number, arrive, monotonic_ms())
        self._wakeup.wake()

    def held(self) -> tuple[HeldCall, ...]:
        with self._changed:
            return self._transit.held()

    def counts(self) -> list[dict[str, int | str]]:
        """Returns the counts of this node's calls and of their answers, as rows of `Plan.counts`, to be summed."""
        with self._changed:
            return self._transit.plan.counts() + self._bypassed.counts()

    def rule_counts(self) -> RuleCounts:
        with self._changed:
            return self._transit.plan.rule_counts()

    # -- inside -------------------------------------------------------------------------------------------------------

    def _depart(self, message: Message, size_bytes: int, arrive: Action, lost_: Action, dropped: Dropped) -> bool:
        """Returns True if the caller must deliver the message now. Otherwise the wire's thread calls `arrive` or
        `lost_` later, unless the wire is closed."""
        with self._changed:
            if self.closed:
                return False
            at_once = self._transit.depart(message, size_bytes, monotonic_ms(), arrive, lost_, dropped)
            if not at_once:
                self._wakeup.wake()
            return at_once

    def _begin_late(self, call: _Call) -> None:
        """Delivers a delayed request, or a duplicate of it."""
        if call.over or call.answered or self.closed:
            return
        is_first_delivery, call.begun = not call.begun, True
        try:
            future = call.begin()
        except Exception as rejection:  # `send` has returned, so its caller cannot catch this
            future = failed(rejection)
        if is_first_delivery:  # a duplicate's answer is dropped
            future.add_done_callback(partial(self._answered, call))

    def _answered(self, call: _Call, future: Future[Any]) -> None:
        """Sends the real call's answer back through the rules, as the reply."""
        call.answered = True
        if future.exception() is not None:  # a failure bypasses the rules
            self._end(call, future)
            return
        message = Message(call.dst, self.node, call.method, Part.REPLY)
        arrive, lost_ = partial(self._end, call, future), partial(self._lose, call)
        self._reply(message, size_of(future.result()), arrive, lost_, call.dropped)

    def _reply(self, message: Message, size_bytes: int, arrive: Action, lost_: Action, dropped: Dropped) -> None:
        if self._depart(message, size_bytes, arrive, lost_, dropped):
            arrive()

    def _end(self, call: _Call, future: Future[Any]) -> None:
        """Passes the outcome to the caller, at most once."""
        with self._changed:
            caller_waits, call.over = not (call.over or self.closed), True
        if caller_waits:
            call.ended(future)

    def _lose(self, call: _Call) -> None:
        self._end(call, lost())

    def _deliver_until_closed(self) -> None:
        while True:
            with self._changed:
                if self.closed:
                    return
                due = self._transit.due(monotonic_ms())
                next_ms = self._transit.next_ms
            while self._handed_over:
                due.append(self._handed_over.popleft())
            if not due:
                self._wakeup.wait(IDLE_S if next_ms is None else min(IDLE_S, (next_ms - monotonic_ms()) / 1000))
            for do in due:
                try:
                    do()
                except Exception:  # raised by one caller's callback; the other calls continue
                    log.exception(
                        "%s: the callback of a call raised an exception during fault injection; other calls continue: "
                        "report this traceback as a bug in raft-actors",
                        self._thread.name,
                    )


def size_of(answer: object) -> int:
    """Returns an answer's size in bytes, without referenced objects, which travel separately."""
    if isinstance(answer, bytes | memoryview):
        return memoryview(answer).nbytes
    return sum(size_of(part) for part in answer) if isinstance(answer, tuple) else 0


def failed(failure: BaseException) -> Future[Any]:
    future: Future[Any] = Future()
    future.set_exception(failure)
    return future


def lost() -> Future[Any]:
    return failed(CallLost("the call or its answer was lost by an injected fault"))


# -- polling the injector ----------------------------------------------------------------------------------------------


INJECTOR_POLL_S: Final = 0.3
"""Seconds between two lookups while the injector is missing or does not answer."""
ANSWER_S: Final = 5.0
"""How long the injector may take; it answers within `injector.LONG_POLL_S`."""
LAST_REPORT_S: Final = 0.8 * CLOSE_S
"""How long a process waits for the injector to confirm its last counts."""


def subscribe(group: str, node: Node) -> FaultyWire:
    """Returns this node's wire. Its messages wait until the rules of the injector, if there is one, are known.

    Raises `UnsupportedEnvironment`.
    """
    require_ray()
    wire = FaultyWire(node, Random(0))
    wire.wait_for_rules()
    wire.start_subscriber(threading.Thread(target=_Subscriber(group, wire).run, name=f"faults for {node}", daemon=True))
    return wire


class _Subscriber:
    """Polls the injector, on one thread, for as long as the wire is open."""

    def __init__(self, group: str, wire: FaultyWire) -> None:
        self._name = faults_name(group)
        self._wire = wire
        self._process = secrets.token_hex(8)
        self._connection: str | None = None
        """The Ray connection last seen."""
        self._left_connection: str | None = None
        """The Ray connection on which this subscriber has unsubscribed."""
        self._version = 0
        """The version of the orders in force; 0 before this injector's first orders."""
        self._injector: Any = None
        self._report_numbers = itertools.count(1)
        _SUBSCRIBERS[self._process] = self

    def run(self) -> None:
        is_first_poll = True
        while not self._wire.closed:
            answered = False
            try:
                with IN_USE:
                    answered = self._is_connected() and self._poll()
            except Exception as failure:  # survive any error of Ray: the node's messages may wait for this thread
                log.debug("%s: asking the injector failed: %r", self._wire.node, failure)
            if is_first_poll and not answered:  # the injector is missing or stalled: release the waiting messages
                self._wire.set_rules(())
            is_first_poll = False
            if not answered:
                wait((self._wire.end,), INJECTOR_POLL_S)
        del _SUBSCRIBERS[self._process]
        wait(self.leave(), LAST_REPORT_S)

    def leave(self) -> list[Future[Any]]:
        """Sends the last counts on this Ray connection. Returns the call's future, or none without an injector."""
        try:
            with head_timeout(LAST_REPORT_S):
                if (present := connection()) not in (None, self._left_connection):
                    self._left_connection = present
                    injector = self._injector if present == self._connection else find_actor(self._name)
                    return [] if injector is None else [injector.leave.remote(self._report()).future()]
        except Exception as failure:  # no error of Ray may fail a client's `close`
            log.debug("%s: sending the counts failed: %r", self._wire.node, failure)
        return []

    def _is_connected(self) -> bool:
        """Whether Ray is connected. Forgets an injector that was found over an earlier connection."""
        present = connection()
        if present is not None and self._connection not in (None, present):  # the process has reconnected to Ray
            self._forget()
        self._connection = present or self._connection
        return present not in (None, self._left_connection)

    def _forget(self) -> None:
        """Forgets the injector, and ends its faults."""
        self._injector, self._version = None, 0
        self._wire.set_rules(())

    def _poll(self) -> bool:
        """Polls the injector once. Returns whether it answered."""
        if self._injector is None:
            self._injector = find_actor(self._name)
            if self._injector is None:
                return False
            self._version = 0
        answer = self._injector.subscribe.remote(self._report()).future()
        wait((answer, self._wire.end), ANSWER_S, FIRST_COMPLETED)
        if not answer.done():
            return False  # the injector is stalled and its last orders stay in force, or the wire is closed
        try:
            orders = answer.result()
        except ACTOR_ENDED:
            self._forget()
            return False
        self._apply_orders(orders)
        return True

    def _report(self) -> Report:
        return Report(
            node=self._wire.node,
            process=self._process,
            number=next(self._report_numbers),
            pid=os.getpid(),
            node_id=ray.get_runtime_context().get_node_id(),
            version=self._version,
            counts=tuple(self._wire.counts()),
            rule_counts=self._wire.rule_counts(),
            held=self._wire.held(),
        )

    def _apply_orders(self, orders: Orders) -> None:
        if not self._version:  # these are this injector's first orders
            self._wire.seed(orders.seed)
        if orders.version != self._version:
            self._wire.set_rules(orders.rules)
        for number, arrive in orders.ended.items():
            self._wire.end_held(number, arrive)
        self._version = orders.version


_SUBSCRIBERS: Final[dict[str, _Subscriber]] = {}
"""The subscribers of this process's open wires."""


def _leave_all() -> None:
    """Runs before this process loses Ray. Its wires stay open, with their rules, because it may still use them."""
    wait([call for subscriber in _SUBSCRIBERS.copy().values() for call in subscriber.leave()], LAST_REPORT_S)


before_disconnect(_leave_all, is_last=True)  # the other hooks finish writes, whose messages must be counted
os.register_at_fork(after_in_child=_SUBSCRIBERS.clear)  # the parent keeps their threads
