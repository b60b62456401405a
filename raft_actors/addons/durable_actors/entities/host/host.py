"""The host: holds some of a collection's entities in memory, and decides where each call that arrives has to run.

host_actor.py runs a host as a Ray actor, and entities/caller/in_memory.py in a test's process. They add only the way to
other hosts.

The collection's plan is a key in the store (collection_keys.py). Each deployment writes a plan with a new random
`generation`, and starts its hosts with that generation. The plan names a host if both have the same generation. While
that is so, the host runs calls (activations.py) and delivers the messages of `kv.send`.

Suppose that `kv.entities(..., replace=True)` writes a new plan while `sessions["ann"]` runs a slow tool. The plan lists
the earlier generations, so the new host asks the old one for Ann before it activates her:

    Ann in the old host                                     the call that has made the new host ask
    has a pending `ObjectRef`                               runs in the old host, if the old class has the method
    is async, and has a call from before the deployment     runs in the old host, if the old class has the method
    is async, and has the call that has caused this one     runs in the old host, if the old class has the method
    has any other open call                                 waits
    has none of these                                       runs in the new host, after her `__ray_shutdown__`
    has any of these after `graceful_shutdown_timeout_s`    runs in the new host, and so do her open calls, again

A call that reaches the old host is routed by the same table. A forwarded call keeps its id and its time. The old host
ends when it has had no call for a minute, and no such `ObjectRef` keeps an entity.

No stored state depends on the asking. If two hosts load one entity, its head key lets just one of them commit
(commit/owner.py). In the other host the call is tried again, and if it has taken effect, its record answers.

The class has four sections: the transport, which a subclass supplies; the actor's methods; where a call or a message
runs; and three background tasks, which follow the plan, delete answered results, and deactivate idle entities.

A call *attracts* others if it makes them run in the old host. Only calls from before the deployment attract others, or
overlapping clients would keep the entity forever; a later call attracts only its callbacks. Pending `ObjectRef`s
attract calls too, because only the old host can get their values.

The timeout deactivates the entity but does not kill the old host, whose callers would get no retry. If a host dies
after forwarding, the call is repeated, so an entity also replays a recorded exception.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, HostId, state_prefix
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope, HostHandle
from raft_actors.addons.durable_actors.entities.host.activation import Deactivated
from raft_actors.addons.durable_actors.entities.host.activations import Activations, Release, ReleaseRequest
from raft_actors.addons.durable_actors.entities.host.arrival import Arrival
from raft_actors.addons.durable_actors.entities.host.context import Cause
from raft_actors.addons.durable_actors.entities.host.entity_object import DeletionPending
from raft_actors.addons.durable_actors.entities.host.plan_reader import PLAN_TIMEOUT_S, PlanReader
from raft_actors.addons.durable_actors.entities.host.reporting import HostReporter
from raft_actors.addons.durable_actors.entities.host.row_group import outcomes_of, run_rows
from raft_actors.addons.durable_actors.entities.order import CallReference, EarlierCalls
from raft_actors.addons.durable_actors.entities.present_call import EntityCall, SeparateResult
from raft_actors.addons.durable_actors.entities.rows import RowOutcome
from raft_actors.addons.durable_actors.layout import messages_prefix
from raft_actors.addons.durable_actors.messages.dispatcher import Dispatcher, is_waiting
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage
from raft_actors.addons.durable_actors.messages.stored import target_of_message
from raft_actors.addons.durable_actors.process.advice import LOG, log_error, logging_errors, warn_once
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.waiting import Latch, Suspending
from raft_actors.client.timeouts import finite_s
from raft_actors.common.process import trim_memory
from raft_actors.errors import HeadUnreachable
from raft_actors.kv.errors import DurableActorError
from raft_actors.recording.schema import HOST_START, HOST_STOP

TRIM_AFTER_CALLS: Final = 256
"""After so many calls, a host returns its freed memory to the system at the next pause in the calls."""
TRIM_EVERY_S: Final = 5.0
"""The least seconds between two returns of the memory that deactivated entities have freed."""
TICK_S: Final = 1.0
"""Seconds between two reads of the plan, and between two evictions of idle entities."""
RELEASE_S: Final = 1.0
"""The most seconds for which a host keeps a request for an entity open, before it answers "wait"."""
POLL_S: Final = 0.01
ACTIVATIONS_BY_MESSAGES: Final = 8
"""The most entities that messages activate at a time. Each such activation holds a *slot*."""
SLOT_S: Final = 0.25
"""Seconds after which such an activation gives its slot up."""
FORWARD_S: Final = 60.0
"""Seconds without an open call after which a replaced host ends."""

_OnAnswer: TypeAlias = Callable[[SeparateResult], None]
"""Gets the stored result of a call whose answer is ready for its caller. A larger result has keys of its own, which
only a retry reads. Once listed as answered (`shared.results.add`), they may be deleted early (answered_results.py)."""

_THREAD: Final = threading.local()


class _Reply(NamedTuple):
    """What an earlier host has said when it was asked for an entity."""

    answer: Release
    """One of "moved": the entity is not there; "send": the call has to run there; and "wait": ask again."""
    handle: HostHandle | None = None
    """For the answer "send": where to send the call. None: to this host."""


def host_of_this_thread() -> Host | None:
    """Returns the host whose event loop runs in this thread. That host answers nothing while the thread blocks."""
    return getattr(_THREAD, "host", None)


class Host(ABC):
    """Lives on one event loop. The public methods are those of the actor, whose handles have Ray's form, as in
    `handle.call.remote(...)`."""

    _AWAITS_PLAN_S = 600.0
    """Seconds without a call after which a new host ends if no plan has ever named it. A test's clock may jump."""

    def __init__(
        self,
        cls: type,
        store: str,
        name: str,
        plan: CollectionPlan,
        index: int,
        process: Process,
        clock: Callable[[], float],
    ) -> None:
        """`plan`: that of this host's own deployment. `clock`: a monotonic clock, in seconds."""
        _THREAD.host = self
        self.id: Final = HostId(plan.generation, index)
        self._cls = cls
        self.name = name
        self._process = process
        self._clock = clock
        self._activations = Activations(cls, store, name, plan, process, clock)
        """The entities in memory. Its `shared` has what they all use, such as the store's client and the threads."""
        self._reporter = HostReporter(self._activations, name, plan, index, process)
        """Writes this host's status key and metrics, for operators."""
        self._open_counts = self._reporter.open_counts
        """The open calls, by entity. Other work, such as a delivery, is counted under None."""
        self._dispatcher: Dispatcher | None = None
        self._plans = PlanReader(name, plan, self._activations.shared, clock, self._follow_plan)
        """What this host knows of the plan:

            own                     the plan of this host's deployment
            present                 the plan by which calls are routed: normally the last one read. None: there is none
            is_serving              the last plan that was read names this host
            was_deployed            that plan or an earlier one has named this host
            is_replaced             `was_deployed`, and not `is_serving`
            is_grace_period_over    `graceful_shutdown_timeout_s` has passed since this host was named or replaced
        """
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(ACTIVATIONS_BY_MESSAGES)
        self._hosts_not_to_ask: set[HostId] = set()
        """The earlier hosts that have no entity left, or have failed to answer."""
        self._requests: dict[tuple[HostId, ReleaseRequest], asyncio.Task[_Reply]] = {}
        """The open requests to earlier hosts. All calls that wait for one entity and method share a request."""
        self._waiting_for_order = Counter[str]()
        """By entity: how many calls wait for their caller's earlier calls. `Activations.force_moves` needs the ids."""
        self._last_needed_s = clock()
        """When this host was last known to be serving, or had an open call."""
        self._should_end = False
        """Whether the host has neither served nor had a call for so long that `_keep_reading_plan` ends it."""
        self._calls_since_trim = 0
        self._has_call_ended_since_tick = False
        self._trimmed_s = -math.inf
        self._ended_count_at_trim = 0
        self._ended_count_at_collection = 0
        self._tasks = [
            asyncio.create_task(self._keep_reading_plan()),
            asyncio.create_task(self._evict_and_watch_loop()),
            asyncio.create_task(self._delete_results()),
        ]

    # -- the transport ------------------------------------------------------------------------------------------------

    @abstractmethod
    def _present_task(self) -> tuple[str, bool]:
        """Returns the id of the task that has invoked `call` or `stream`, and whether that task may be a retry."""

    @abstractmethod
    async def _find(self, host: HostId) -> HostHandle | None:
        """Returns a host's handle, or None if that host has ended. Raises `HeadUnreachable`."""

    async def _is_restarting(self, handle: HostHandle) -> bool:
        """Whether another host waits for a new process. Raises `HeadUnreachable`."""
        return False

    @abstractmethod
    def _cancel(self, reference: CallReference) -> None:
        """Cancels a call that this host has forwarded."""

    @abstractmethod
    def _kill(self, handle: HostHandle | None, *, restarts: bool) -> None:
        """Kills a host's process; with None, this host's. A host that `restarts` gets its open calls again."""

    # -- the actor's methods ------------------------------------------------------------------------------------------

    async def call(self, _kv_envelope: Sequence[Any], *args: Any, **kwargs: Any) -> Any:
        """Runs a call of an entity's method here, or forwards it to another host. The odd name `_kv_envelope` cannot
        collide with a keyword argument of the user's method."""
        return await self._serve(CallEnvelope(*_kv_envelope), (args, kwargs), self._activations.shared.results.add)

    async def map(self, envelopes: Sequence[CallEnvelope]) -> list[list[RowOutcome]]:
        """Serves a piece of `Entities.map`: one call of each of several entities (row_group.py). Each envelope has
        *rows*, and a row holds the arguments for one run of the method."""
        answered: list[SeparateResult] = []
        calls = [self._serve(envelope, ((), {}), answered.append) for envelope in envelopes]
        endings = await asyncio.gather(*calls, return_exceptions=True)
        outcomes = [
            outcomes_of(ending, len(envelope.rows)) for ending, envelope in zip(endings, envelopes, strict=True)
        ]
        for result in answered:  # only now, because a retry needs each result until the slowest call has ended
            self._activations.shared.results.add(result)
        return outcomes

    async def _serve(self, envelope: CallEnvelope, arguments: Arguments, on_answer: _OnAnswer) -> Any:
        """Tries a call here until it ends, or forwards it as soon as its destination is another host."""
        with self._counting(envelope.entity_id):
            arrival = await self._receive(envelope, arguments, is_stream=False)
            is_forwarded = envelope.call_id is not None
            while True:
                other = await self._destination_of_try(arrival)
                if other is not None:
                    break
                # If the entity is deactivated under the call, `trying` swallows that exception, and the loop repeats.
                with arrival.trying() as call, self._answering(call, on_answer, is_forwarded=is_forwarded):
                    if envelope.rows:
                        return await run_rows(self._activations, envelope.entity_id, call, envelope.rows)
                    return await self._activations.call(envelope.entity_id, call, arrival.arguments)
            forwarded = arrival.envelope.send(other, arrival.arguments, is_stream=False)
            # If this call is cancelled, cancel the forwarded call, and still wait for its end. The caller's next call
            # waits only for this call, and could otherwise overtake the forwarded one.
            return await _await_to_completion(forwarded, partial(self._cancel, forwarded))

    async def stream(self, _kv_envelope: Sequence[Any], *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        """Like `call`, for a generator method. A second try leaves out the items that were sent, as Ray does after a
        crash."""
        entity_id, *_ = _kv_envelope
        with self._counting(entity_id), self._failing_the_stream():
            arrival = await self._receive(CallEnvelope(*_kv_envelope), (args, kwargs), is_stream=True)
            sent_count = 0
            while True:
                other = await self._destination_of_try(arrival)
                position = 0
                with arrival.trying() as call:
                    if other is None:
                        items = self._activations.stream(arrival.envelope.entity_id, call, arrival.arguments)
                    else:
                        items = self._forwarded_items(arrival, other)
                    async with contextlib.aclosing(items):
                        async for item in items:
                            position += 1
                            if position > sent_count:
                                sent_count = position
                                yield item
                    return

    async def fold(self, earlier: EarlierCalls) -> None:
        """Returns when these calls have ended. A caller with many unfinished calls sends the one reference of this task
        with its next call, instead of a reference for each of those calls (entities/order.py)."""
        with self._counting():
            await earlier.wait()

    async def release(self, request: ReleaseRequest) -> Release | Literal["empty"]:
        """Answers a later deployment's host, as `Activations.release` does. "empty": this host has no entity left."""
        if not self._activations.is_replaced:  # the asking host may have seen the new plan first
            await self._plans.read()
        answer = await self._ask_own_activations(request)
        if answer == "send":  # the call is on its way, so this host must not end now
            self._last_needed_s = self._clock()
        has_entities = len(self._activations) > 0 or len(self._activations.deactivations) > 0
        if self._activations.is_replaced and not has_entities:
            return "empty"
        return answer

    async def class_mismatch(self) -> str | None:
        """Returns how the class that this host has imported differs from the deployed one, or None. A deployment waits
        for this answer of each new host."""
        with self._counting():
            return self._activations.class_mismatch

    async def refresh(self) -> None:
        """Reads the plan now, and reports if the plan names this host. A deployment calls this after its write."""
        await self._plans.read()
        await asyncio.to_thread(self._reporter.report_if_due)

    async def active_ids(self) -> list[str]:
        """Returns the ids of the entities in memory, for the command line. Counts as no use of an entity."""
        return self._activations.ids()

    async def note_deletion(self, entity_id: str, version: int) -> None:
        """Deactivates an entity that was deleted at this version of the store. Must not suspend, because a deletion in
        this host's own thread runs the coroutine directly (entities/caller/handles.py)."""
        self._activations.note_deletion(entity_id, version)

    async def close(self) -> None:
        """Deactivates all entities, and waits for their `__ray_shutdown__`. The caller then kills this host."""
        self._activations.close()
        self._stop_delivering()
        self._reporter.close()
        await self._activations.deactivations.wait_for_all()
        await self._reporter.send_last_rows()

    # -- where a call runs --------------------------------------------------------------------------------------------

    async def _receive(self, envelope: CallEnvelope, arguments: Arguments, *, is_stream: bool) -> Arrival:
        """Waits until the caller's earlier calls have ended. Returns the call's `Arrival`, which keeps its id and its
        arguments from one try to the next."""
        if envelope.call_id:  # another host has forwarded the call, and may have tried it
            task_id = envelope.call_id
            may_be_retry = True
        else:
            task_id, may_be_retry = self._present_task()
        received = envelope._replace(earlier=EarlierCalls(), call_id=task_id)
        arrival = Arrival(received, arguments, is_stream=is_stream, may_be_retry=may_be_retry)
        if any(envelope.earlier):
            # An earlier call may hang in a replaced host, which gives the entity up only when it is asked after
            # `graceful_shutdown_timeout_s`. So ask before waiting for that call. The destination is not needed yet.
            await self._destination_of_try(arrival)
            self._waiting_for_order[envelope.entity_id] += 1
            try:
                await envelope.earlier.wait()
            finally:
                self._waiting_for_order[envelope.entity_id] -= 1
                if not self._waiting_for_order[envelope.entity_id]:
                    del self._waiting_for_order[envelope.entity_id]
        return arrival

    async def _destination_of_try(self, arrival: Arrival) -> HostHandle | None:
        """Like `_destination`, for the next try of a call."""
        if arrival.deactivation is not None:  # the entity was deactivated during the last try
            await self._check_for_successor(arrival.deactivation.cause, arrival.deactivation.rejection)
        return await self._destination(arrival.request)

    async def _check_for_successor(self, cause: Cause, rejection: Exception | None) -> None:
        """Runs between two tries. If another host has taken the entity, the plan has probably changed.

        `rejection`: the error for a state that is newer than this host's class. It is raised if the plan is still this
        host's own, because no newer host can then take the call."""
        if cause is Cause.DISPLACED:
            await self._plans.read()
            if rejection is not None and self._plans.present == self._plans.own:
                raise rejection

    async def _destination(self, request: ReleaseRequest) -> HostHandle | None:
        """Returns the handle of the host in which a call has to run, by the table at the top of this file. None: this
        host, provided that the caller begins the call before it suspends.

        Suppose that Ann's hosts are A and B in two earlier generations, and C in the present one. Any of the three may
        run this method. It asks A for Ann, and then B:

            "send"     the call runs in the host that has answered
            "wait"     the asking begins again, with A
            "moved"    the next host is asked. After B, the call runs in C
        """
        while not self._activations.is_closed:
            if not self._plans.is_serving:  # with cached plans, two hosts could pass a call back and forth
                await self._plans.read()
            plan = self._plans.present
            if plan is None or not plan.hosts:  # the collection is stopped
                break
            # The usual case: there is no earlier host to ask, or the entity is here already.
            if plan is self._plans.own and (not plan.earlier or self._activations.find(request.entity_id) is not None):
                return None
            *earlier, present = plan.hosts_of(request.entity_id)
            reply = await self._ask_in_order(earlier, request)
            if reply.answer == "send":
                return reply.handle
            if reply.answer == "wait":
                continue
            if self._plans.present != plan:  # a later host may have been told meanwhile that the entity is not here
                continue
            if present == self.id:
                return None
            # `HeadUnreachable` would tell the caller that the call had no effect, although an earlier try may have
            # committed. So it gives way to the error below.
            with contextlib.suppress(HeadUnreachable):
                handle = await self._find(present)
                if handle is not None:
                    return handle
            break
        raise DurableActorError(
            f"the hosts of the entities {self.name!r} were stopped during this call, or Ray's head node is down: "
            "start them with kv.entities, and read the entity's state before you call again",
            outcome="unknown",
        )

    async def _ask_in_order(self, earlier: list[HostId], request: ReleaseRequest) -> _Reply:
        """Returns the reply of the first of these hosts that keeps the entity, or "moved" if none does."""
        for host in earlier:
            if host in self._hosts_not_to_ask:
                continue
            reply = await self._ask(host, request)
            if reply.answer != "moved":
                return reply
        return _Reply("moved")

    async def _ask(self, host: HostId, request: ReleaseRequest) -> _Reply:
        """Asks one earlier host, which may be this host, for an entity. Shares an equal request that is still open."""
        if host == self.id:
            return _Reply(await self._ask_own_activations(request))
        key = (host, request)
        asking = self._requests.get(key)
        if asking is None or asking.done():
            # An empty context, or Ray would cancel the shared request together with the call that has made it.
            asking = asyncio.create_task(self._ask_other_host(host, request), context=Context())
            self._requests[key] = asking
            asking.add_done_callback(partial(self._forget_request, key))
        return await asyncio.shield(asking)

    def _forget_request(self, key: tuple[HostId, ReleaseRequest], asking: asyncio.Task[_Reply]) -> None:
        if self._requests.get(key) is asking:
            del self._requests[key]

    async def _ask_other_host(self, host: HostId, request: ReleaseRequest) -> _Reply:
        """Asks another host. A host that is empty, or fails to answer, is not asked again."""
        try:
            handle = await self._find(host)  # None if that host has ended, and the next line then raises
            answer = await self._call_release(handle, request)
            if answer != "empty":
                return _Reply(answer, handle)
        except Exception:  # that host has ended, or cannot be reached. The head key protects the state anyway
            LOG.debug("a host of entities could not ask an earlier host", exc_info=True)
        self._hosts_not_to_ask.add(host)
        return _Reply("moved")

    async def _call_release(self, handle: HostHandle, request: ReleaseRequest) -> Release | Literal["empty"]:
        """Calls another host's `release`, and waits for the answer.

        A host whose event loop is blocked can neither answer nor end its calls. So such a host is restarted once
        `graceful_shutdown_timeout_s` has passed."""
        answer: asyncio.Future[Release | Literal["empty"]] = asyncio.ensure_future(handle.release.remote(request))
        silent_s = finite_s(self._activations.shared.settings.timeout_s) + PLAN_TIMEOUT_S + RELEASE_S
        until_s = time.monotonic() + silent_s
        while True:
            await asyncio.wait([answer], timeout=RELEASE_S)
            if answer.done():
                return answer.result()
            if await self._is_restarting(handle):  # it has lost its entities, and may wait long for a node
                answer.cancel()
                return "empty"
            if self._plans.is_grace_period_over and time.monotonic() > until_s:
                log_error("a replaced host of %r has not answered for %g s, and is restarted", self.name, silent_s)
                answer.cancel()
                self._kill(handle, restarts=True)
                return "empty"

    async def _ask_own_activations(self, request: ReleaseRequest) -> Release:
        """Asks this host's own activations for an entity, for up to `RELEASE_S` while the answer is "wait"."""
        until_s = time.monotonic() + RELEASE_S
        while True:
            is_forced = self._activations.is_replaced and self._plans.is_grace_period_over
            answer = self._activations.release(request, is_forced=is_forced)
            if answer != "wait" or time.monotonic() > until_s:
                return answer
            await asyncio.sleep(POLL_S)

    async def _forwarded_items(self, arrival: Arrival, host: HostHandle) -> AsyncGenerator[Any]:
        """Yields the items of a stream that runs in another host. As in `_serve`, a cancellation waits for its end."""
        references = arrival.envelope.send(host, arrival.arguments, is_stream=True)
        try:
            async for reference in references:
                yield await reference
        except asyncio.CancelledError, GeneratorExit:
            self._cancel(references)
            await asyncio.gather(references.completed(), return_exceptions=True)
            raise

    async def _deliver(self, message: DueMessage) -> DeliveryOutcome:
        """Applies a due message for the dispatcher. If this host has been replaced, the message is postponed."""
        entity_id = target_of_message(message.key).removeprefix(state_prefix(self.name))
        with self._counting():
            while self._plans.is_serving and not self._activations.is_closed:
                try:
                    with contextlib.ExitStack() as slot:
                        if self._activations.find(entity_id) is None:
                            await self._take_slot(slot)
                            # A message that is gone must not activate its entity, or force a move.
                            if not await self._is_still_stored(message):
                                return "handled"
                        # A message is never forwarded. If its entity is in another host, the loop repeats.
                        if await self._destination(ReleaseRequest(entity_id)) is None:
                            on_active = partial(self._loop.call_soon_threadsafe, slot.close)
                            return await self._activations.deliver(entity_id, message, on_active)
                except Deactivated as ended:
                    await self._check_for_successor(ended.cause, ended.rejection)
                except DeletionPending as pending:  # the entity is deleting itself: try again once its object is gone
                    await self._suspend_delivery(message, until=pending.discarded)
        return "postponed"

    async def _is_still_stored(self, message: DueMessage) -> bool:
        shared = self._activations.shared
        reading = shared.pool.submit(partial(is_waiting, shared.connection().store, message))
        return await asyncio.wrap_future(reading)

    async def _suspend_delivery(self, message: DueMessage, until: Latch) -> None:
        """Waits for `until`, and tells a test's clock not to wait for this delivery. The delivery stays open meanwhile,
        so the entity's later messages keep their order."""
        if self._dispatcher is not None:
            with self._dispatcher.suspending(message):
                await Suspending().wait(until)

    async def _take_slot(self, slot: contextlib.ExitStack) -> None:
        """Waits until a message may activate its entity. Closing `slot` lets the next message do so.

        Hundreds of overdue timers would otherwise activate their entities at once, and every call would wait behind
        that work. Calls take no slot. An activation that is slow mostly waits, as for a move, and gives its slot up."""
        await self._slots.acquire()
        slot.callback(self._slots.release)
        timer = self._loop.call_later(SLOT_S, slot.close)
        slot.callback(timer.cancel)

    @contextlib.contextmanager
    def _answering(self, call: EntityCall, on_answer: _OnAnswer, *, is_forwarded: bool) -> Iterator[None]:
        """Lists the call's result as answered if the block's result or exception goes to the caller.

        A call that is cancelled, or will be tried again, has no answer. The answer of a forwarded call only reaches
        another host, which may die with it."""
        is_answered = False
        try:
            yield
            is_answered = True
        except Exception as failure:
            is_answered = not isinstance(failure, Deactivated)
            raise
        finally:
            if is_answered and not is_forwarded and call.result is not None:
                on_answer(call.result)

    @contextlib.contextmanager
    def _failing_the_stream(self) -> Iterator[None]:
        """Raises an error in a form that reaches the stream's caller.

        Suppose that a stream has sent five items, its host dies, and Ray's retry fails at once. Ray drops the first
        five results of the retry, even an error, so the caller would see a normal end. A host cannot tell whether a
        stream is such a retry, so it does this for all streams, including forwarded ones."""
        try:
            yield
        except Exception as failure:
            failed = self._process.failed_stream(failure)
            if failed is failure:
                raise
            raise failed from failure

    @contextlib.contextmanager
    def _counting(self, entity_id: str | None = None) -> Iterator[None]:
        """Counts an open call, during which a replaced host must not end."""
        self._open_counts[entity_id] += 1
        try:
            yield
        finally:
            self._calls_since_trim += 1
            self._has_call_ended_since_tick = True
            self._open_counts[entity_id] -= 1
            if not self._open_counts[entity_id]:
                del self._open_counts[entity_id]
            self._last_needed_s = self._clock()

    # -- following the plan -------------------------------------------------------------------------------------------

    def _follow_plan(self) -> None:
        """Called after each successful read of the plan. Runs the dispatcher while the plan names this host, and
        otherwise decides whether the host is still needed."""
        self._activations.is_replaced = self._plans.is_replaced
        if not self._plans.is_serving or self._activations.is_closed:
            self._should_end = not self._has_work() and self._clock() > self._last_needed_s + self._unused_s_max()
            self._stop_delivering()
            return
        self._last_needed_s = self._clock()
        self._should_end = False
        if self._dispatcher is None:
            self._dispatcher = self._start_dispatcher()
            self._reporter.dispatcher = self._dispatcher
            self._reporter.record_service(HOST_START)
        if self._dispatcher.is_synced:
            # For some seconds after a restart, the host notes which entities run, to find one that keeps killing it
            # (suspects.py). Those seconds begin only once the stored messages are read, since a message may be the
            # cause.
            self._activations.suspects.begin_countdown()

    def _has_work(self) -> bool:
        """Whether a call is open, or a pending `ObjectRef` still keeps an entity here."""
        if self._open_counts:
            return True
        return not self._plans.is_grace_period_over and self._activations.awaits_references()

    def _unused_s_max(self) -> float:
        """Returns the seconds without a call after which this host ends, if the plan does not name it."""
        return FORWARD_S if self._plans.was_deployed else self._AWAITS_PLAN_S

    def _note_drain(self, left_s: float) -> None:
        """Notes that this replaced host's node stops in `left_s` seconds. Pending references get half of that time, so
        that the calls which run here meanwhile can end in the other half. host_actor.py calls this when Ray announces
        the stop."""
        until_s = self._clock() + left_s / 2
        self._activations.references_hold_until_s = min(self._activations.references_hold_until_s, until_s)

    def _start_dispatcher(self) -> Dispatcher:
        prefix = state_prefix(self.name)
        can_load = self._activations.class_mismatch is None  # otherwise the messages wait for the next deployment

        def begin_delivery(message: DueMessage) -> Future[DeliveryOutcome]:
            return asyncio.run_coroutine_threadsafe(self._deliver(message), self._loop)

        def is_for_this_host(target_key: str) -> bool:
            return can_load and self._plans.own.host_of(target_key.removeprefix(prefix)) == self.id.index

        store = self._activations.shared.connection().store
        return Dispatcher(store, messages_prefix(prefix), self._cls, begin_delivery, is_for_this_host)

    def _stop_delivering(self) -> None:
        if self._dispatcher is not None:
            self._dispatcher.close()
            self._dispatcher = None
            self._reporter.dispatcher = None
            self._reporter.record_service(HOST_STOP)

    async def _keep_reading_plan(self) -> None:
        """Reads the plan every second, and ends this host once `_follow_plan` finds that it is no longer needed."""
        while True:
            with logging_errors("follow its plan", "a host of entities"):  # as when no thread can be started
                await self._plans.read()
            if self._should_end:
                break
            await asyncio.sleep(TICK_S)
        await self.close()
        self._kill(None, restarts=False)

    async def _delete_results(self) -> None:
        """Deletes answered results (`_OnAnswer`). Has a task of its own, because a deletion waits in an outage."""
        while True:
            await asyncio.sleep(TICK_S)
            with contextlib.suppress(RuntimeError):  # the process can start no thread
                await self._activations.shared.results.delete_due()

    def _tick(self) -> None:
        """Deactivates the idle entities, and in a replaced host those whose move is overdue."""
        self._trim_after_deactivations()  # before `evict`, whose objects other threads may hold for a moment
        self._activations.evict()
        self._trim_after_burst()
        # After `graceful_shutdown_timeout_s`, an entity's next call moves it. That call may be waiting here already.
        if self._activations.is_replaced and self._plans.is_grace_period_over:
            self._activations.force_moves(self._waiting_for_order)

    def _trim_after_burst(self) -> None:
        """Returns the memory of a burst of calls to the system, because the allocator would keep it. The number of open
        calls cannot show a burst, because most of its calls wait inside Ray."""
        if self._calls_since_trim >= TRIM_AFTER_CALLS and not self._has_call_ended_since_tick:
            self._calls_since_trim = 0
            trim_memory()
        self._has_call_ended_since_tick = False

    def _trim_after_deactivations(self) -> None:
        """Returns the memory of deactivated entities to the system. One is enough, because it may have been large."""
        ended_count = self._activations.deactivations.ended_count
        if ended_count == self._ended_count_at_trim or self._clock() < self._trimmed_s + TRIM_EVERY_S:
            return
        # Only a collection frees the cycles among an entity's attributes, and an idle process starts none. A collection
        # visits all entities that stay, so it waits until as many have left.
        if self._process.has_own_process and ended_count - self._ended_count_at_collection >= len(self._activations):
            self._ended_count_at_collection = ended_count
            gc.collect()
        self._ended_count_at_trim = ended_count
        self._trimmed_s = self._clock()
        trim_memory()

    async def _evict_and_watch_loop(self) -> None:
        """Deactivates idle entities every second. Also warns if its own sleep ends over a second late, which shows that
        something has blocked the event loop."""
        while True:
            self._tick()
            due_s = time.monotonic() + TICK_S
            await asyncio.sleep(TICK_S)
            if self._plans.own.is_async and time.monotonic() > due_s + TICK_S:
                warn_once(
                    "the event loop of a host of %s was blocked for over a second, which stalls all entities of that "
                    "host: move blocking work into asyncio.to_thread, or pass more hosts= to kv.entities",
                    self._plans.own.class_name,
                )


async def _await_to_completion(awaitable: Any, on_cancel: Callable[[], object]) -> Any:
    """Awaits work that runs elsewhere. If this task is cancelled, it calls `on_cancel`, and still waits for the end."""
    future = asyncio.ensure_future(awaitable)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        on_cancel()
        while not future.done():
            with contextlib.suppress(Exception, asyncio.CancelledError):
                await asyncio.shield(future)
        raise
