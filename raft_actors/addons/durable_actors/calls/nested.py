"""Runs what a durable actor's own code invokes: its other methods, `kv.enqueue` and `kv.send`.

For example, `transfer` invokes `self.withdraw(5)`. That is no new call and has no commit of its own: the changes are
committed with those of `transfer`. The decorators of `withdraw` still apply. With `@kv.exclusive`, `withdraw` keeps the
actor's mutex until it returns (a *hold*), and with `@kv.once` a repeated id returns the recorded result.

`enqueue` serves `kv.enqueue` and `kv.send`: it adds the queue item or the message to the changes of the running code.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import Outgoing
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.arguments import identify
from raft_actors.addons.durable_actors.scheduling.endings import REGULAR_EXCEPTIONS, BodyEnding, replay
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.store import run
from raft_actors.errors import RaftActorsError


def run_sync(live: LiveObject, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Runs a sync method that the actor's own code has invoked."""
    if method.once_by is not None:
        return run(_run_once(live, Blocking(), method, args, kwargs)).unwrap()
    if method.is_exclusive:
        return run(_run_alone(live, Blocking(), method, args, kwargs)).unwrap()
    if live.scheduler.holds_mutex():
        return method.function(live.actor, *args, **kwargs)
    # The method runs in a thread or as a callback of the event loop, and so without the mutex. `unscheduled` makes
    # its call an author in every dirty check that the method overlaps (commit/live.py).
    with live.unscheduled():
        return method.function(live.actor, *args, **kwargs)


async def run_async(live: LiveObject, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Runs an async method that the actor's own code has invoked."""
    if method.once_by is not None:
        return (await _run_once(live, Suspending(), method, args, kwargs)).unwrap()
    if method.is_exclusive:
        return (await _run_alone(live, Suspending(), method, args, kwargs)).unwrap()
    if live.scheduler.holds_mutex():
        return await method.function(live.actor, *args, **kwargs)
    # The scheduler does not drive the awaiting task, so the method has to take the mutex for each of its steps.
    # `scoped` keeps the present call, and makes the scheduler drive the tasks that the method starts.
    with live.scheduler.scoped(live.scheduler.scope):
        return await live.scheduler.run_task(method.function(live.actor, *args, **kwargs))


async def begin_hold(live: LiveObject, waiter: CallWaiter, name: str) -> contextlib.ExitStack:
    """Begins a hold, whether or not the running code has the mutex already. Closing the result ends the hold."""
    stack = contextlib.ExitStack()
    if not live.scheduler.holds_mutex():
        await live.scheduler.acquire_for_step(waiter, name)
        stack.callback(live.scheduler.end_step)
    stack.enter_context(live.scheduler.hold())
    stack.enter_context(_counting_open_block(live.scheduler.call))
    return stack


@contextlib.contextmanager
def _counting_open_block(call: ActorCall) -> Iterator[None]:
    """While the count is above 0, a new `kv.atomic` block does not commit, and a generator must not yield
    (streams.py)."""
    call.open_blocks += 1
    try:
        yield
    finally:
        call.open_blocks -= 1


async def _invoke(live: LiveObject, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> BodyEnding:
    """Runs the user's function. Returns its result or exception, which `unwrap` later returns or raises."""
    try:
        result = method.function(live.actor, *args, **kwargs)
        if method.is_async:
            return BodyEnding(await result)
        return BodyEnding(result)
    except REGULAR_EXCEPTIONS as failure:
        return BodyEnding(failure=failure)


async def _run_alone(
    live: LiveObject, waiter: CallWaiter, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> BodyEnding:
    with await begin_hold(live, waiter, method.name):
        return await _invoke(live, method, args, kwargs)


async def _run_once(
    live: LiveObject, waiter: CallWaiter, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> BodyEnding:
    """Runs a nested `kv.once` method, unless its id has a record. The new record joins the running call's changes."""
    call_id, fingerprint = identify(method, args, kwargs)
    # The running code is already inside a `once` method with this id, as when `pay(id)` invokes `super().pay(id)`.
    if call_id in live.scheduler.scope.once_ids:
        return await _invoke(live, method, args, kwargs)
    with await begin_hold(live, waiter, method.name):
        # The tasks of one hold share the mutex, so another of them may be running this id now. Wait for its record.
        while method.is_async and call_id in live.running_once:
            await live.running_once[call_id].wait()
        recorded, _ = live.find(call_id)
        if recorded is not None:
            live.require_commit()  # the record may be uncommitted, so the running call must not answer early
            return replay(recorded, live.codec, method.name, fingerprint)

        has_changed(live)  # a dirty check, so that the next one shows only this method's changes
        # `unsent` collects the next checkpoint. No dirty check shows its queue items and records, so count them.
        unsent = live.unsent
        count_before = len(unsent.outgoing) + len(unsent.endings)

        scope = live.scheduler.scope
        ended = asyncio.Event()
        live.running_once[call_id] = ended
        try:
            with live.scheduler.scoped(replace(scope, once_ids=scope.once_ids | {call_id})):
                ending = await _invoke(live, method, args, kwargs)
        finally:
            del live.running_once[call_id]
            ended.set()

        # A method that has raised gets no record, and so may run again, unless it has changed, enqueued or recorded
        # something.
        if ending.failure is None or has_changed(live) or len(unsent.outgoing) + len(unsent.endings) > count_before:
            live.record(call_id, ending.record(live.codec, fingerprint))
        return ending


def has_changed(live: LiveObject) -> bool:
    """Runs a dirty check, and returns whether the state has changed. Nothing is committed before the hold ends.

    In the middle of a method, an attribute may hold what cannot be saved. The result is then True, the safe answer."""
    try:
        return live.try_find_changes()
    except Exception:  # `__getstate__` may raise anything
        return True


async def enqueue(live: LiveObject, build: Callable[[], Outgoing], name: str) -> None:
    """Adds an outgoing write, such as a queue item, to the running code's changes. `name`: the public function that the
    code has called.

    Suppose that a transfer subtracts 10, and then cannot send the credit. The debit alone must not be committed, so an
    error that is raised here, and that ends the call, undoes the call's changes (`LiveObject.undo`)."""
    try:
        item = build()
        with await begin_hold(live, Blocking(), name):
            live.enqueue(item)
    except RaftActorsError as failure:
        live.outgoing_errors.add(failure)
        raise
