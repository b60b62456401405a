"""Runs a collection's hosts (entities/host/host.py) in a test's process, if its store is in memory (kv/stand_ins.py).

`MemoryActor` does what Ray does for an actor: it runs the host on an event loop in a thread, and gives the open calls
to a new host after a restart. Without Ray there are no `ObjectRef`s, so `.remote()` returns a `LocalAnswer`, and for a
generator a `LocalStream`. `MemoryRoute` starts and finds the `MemoryActor`s, for `kv.entities` and the handles.

For example, a test calls `accounts["ann"].pay.remote(10)`:

1. The handle gets Ann's `MemoryActor` from the route, and calls `actor.call.remote(envelope, 10)`.
2. `_submit` notes a `_MemoryTask`, and `_begin` starts an *attempt*: `Host.call` on the `MemoryHost`'s event loop.
3. If the host is restarted now, `_begin` starts another attempt in the new host, with the same task id.
4. `_answer` passes the outcome of the present host's attempt to the test's `LocalAnswer`.

The store in memory, the *stand-in*, has a clock that the test advances. The hosts measure idle time by that clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import traceback
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Generator, Iterator
from concurrent.futures import Future, InvalidStateError, wait
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, HostId
from raft_actors.addons.durable_actors.entities.host.host import Host
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute, HostSpec
from raft_actors.addons.durable_actors.process.interface import LocalProcess
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.copies import pickled_copy
from raft_actors.common.process import start_daemon
from raft_actors.kv.errors import DurableActorError
from raft_actors.kv.stand_ins import InMemory

END_S: Final = 5.0
"""The most seconds that the end of a test waits for a host, whose event loop may be blocked."""
SETTLE_S: Final = 1.0
"""The most seconds that a step of the test's clock waits for a host to drop idle entities and answered results."""

_PRESENT_TASK: Final[ContextVar[tuple[str, bool]]] = ContextVar("task in memory")
"""The id of the running call's task, and whether this attempt is a retry."""
_END_OF_STREAM: Final = object()


class LocalAnswer:
    """Stands in for an `ObjectRef`. Await it, or call `result`."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    def future(self) -> Future[Any]:
        return self._future

    def result(self, timeout_s: float | None = None) -> Any:
        return self._future.result(timeout_s)

    def __await__(self) -> Generator[Any, None, Any]:
        # Shielded, so that cancelling the awaiting task does not cancel the call.
        return asyncio.shield(asyncio.wrap_future(self._future)).__await__()


class LocalStream:
    """Stands in for Ray's generator of `ObjectRef`s. As there, an exception is the last item."""

    def __init__(self, call: Future[Any]) -> None:
        self._completed = LocalAnswer(call)
        items = queue.SimpleQueue[object]()
        self._items = items
        self._has_ended = False
        self.count = 0
        """The number of items that were added. A retry skips that many (`MemoryActor._run`)."""
        call.add_done_callback(lambda _: items.put(_END_OF_STREAM))  # `self` here would be a cycle

    def add(self, item: object) -> None:
        self.count += 1
        self._items.put(item)

    def completed(self) -> LocalAnswer:
        """Returns the answer that is ready once the whole call has ended."""
        return self._completed

    def __iter__(self) -> Iterator[LocalAnswer]:
        return self

    def __next__(self) -> LocalAnswer:
        if self._has_ended:
            raise StopIteration
        item = self._items.get()
        if item is not _END_OF_STREAM:
            future = Future[Any]()
            future.set_result(item)
            return LocalAnswer(future)
        self._has_ended = True
        call = self._completed.future()
        if call.cancelled() or call.exception() is not None:
            return self._completed
        raise StopIteration

    async def __aiter__(self) -> AsyncIterator[LocalAnswer]:
        while (answer := await asyncio.to_thread(next, self, None)) is not None:
            yield answer


class MemoryHost(Host):
    """Stands in for one process of a host's actor. Each restart of the `MemoryActor` creates a new one."""

    def __init__(self, route: MemoryRoute, plan: CollectionPlan, cls: type, index: int) -> None:
        super().__init__(
            cls, route.store_name, route.name, plan, index, LocalProcess(key=None), route.backend.renewer.clock_s
        )
        self._route = route
        self.loop: Final = asyncio.get_running_loop()
        self.thread: Final = threading.current_thread()
        self._ended = asyncio.Event()

    @classmethod
    def start(cls, route: MemoryRoute, plan: CollectionPlan, entity_class: type, index: int) -> MemoryHost:
        """Creates a host on the event loop of a new thread."""
        started = Future[MemoryHost]()

        async def run_host() -> None:
            host = cls(route, plan, entity_class, index)
            started.set_result(host)
            await host._ended.wait()
            await host.close()

        start_daemon("kv-entities", lambda: asyncio.run(run_host()))
        return started.result(END_S)

    def end(self, *, is_killed: bool) -> None:
        """Lets the host close. Any thread may call this."""
        if is_killed:  # a killed process runs no `__ray_shutdown__`
            self._activations.deactivations.has_hook = False
        with contextlib.suppress(RuntimeError):  # it has ended already
            self.loop.call_soon_threadsafe(self._ended.set)

    async def evict(self) -> None:
        """Does at once what a host does every second, after a test has advanced its clock: deactivates the idle
        entities (`_tick`), and deletes the stored results that no retry will need. Waits for both."""
        self._tick()
        await self._activations.shared.results.delete_due()
        await self._activations.deactivations.wait_for_all()

    def _present_task(self) -> tuple[str, bool]:
        """Tells `Host` the running call's task id, and whether this attempt is a retry."""
        # A host rejects an old call whose record may have expired, unless the call is known to be no retry. Here that
        # is always known, so a test may advance its clock while calls are on their way.
        return _PRESENT_TASK.get()

    async def _find(self, host: HostId) -> MemoryActor | None:
        """Returns the handle of a host of this collection, or None if that host has ended."""
        return self._route.find(host)

    def _cancel(self, reference: LocalAnswer | LocalStream) -> None:
        """Cancels a call that this host has forwarded to another host."""
        answer = reference.completed() if isinstance(reference, LocalStream) else reference
        answer.future().cancel()

    def _kill(self, handle: MemoryActor | None, *, restarts: bool) -> None:
        """Stands in for `ray.kill`. A `handle` of None means this host."""
        actor = self._route.find(self.id) if handle is None else handle
        if actor is None:  # this host has ended already
            return
        if restarts:
            actor.restart()
        else:
            actor.kill()


class _SentArguments:
    """The arguments of a call, as Ray passes them: the method gets copies, and the value of a top-level reference."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        by_place: dict[int | str, Any] = dict([*enumerate(args), *kwargs.items()])
        self._positions = range(len(args))
        self._names = list(kwargs)
        self._answers = {place: value for place, value in by_place.items() if isinstance(value, LocalAnswer)}
        self._values = pickled_copy({place: value for place, value in by_place.items() if place not in self._answers})

    async def receive(self) -> Arguments:
        """Waits for the answers, and raises the error of a failed one. Each attempt of the call gets new copies."""
        values = dict(pickled_copy(self._values))
        for place, answer in self._answers.items():
            values[place] = pickled_copy(await answer)
        args = tuple(values[position] for position in self._positions)
        kwargs = {name: values[name] for name in self._names}
        return args, kwargs


@dataclass(slots=True, eq=False)
class _MemoryTask:
    """A call of a `MemoryActor` that has no answer yet."""

    method: str
    library_args: tuple[Any, ...]
    """The first argument, if any. It is the library's own, such as an envelope, and needs no copy."""
    arguments: _SentArguments
    answer: Future[Any] = field(default_factory=Future)
    stream: LocalStream | None = None
    attempt: Future[Any] | None = None
    """The call's run in the present host. A restart replaces it, whereas the caller keeps waiting for `answer`."""


class MemoryActor:
    """Stands in for a host's Ray actor and for its handle, as in `actor.call.remote(...)`. Thread-safe."""

    def __init__(self, start: Callable[[], MemoryHost], on_end: Callable[[], object]) -> None:
        """`start`: creates a host, now and at each restart. `on_end`: tells the route of a `kill`."""
        self._start = start
        self._on_end = on_end
        self._lock = threading.RLock()
        self._tasks: dict[str, _MemoryTask] = {}
        self.host = start()
        self.has_ended = False

    def __getattr__(self, method: str) -> SimpleNamespace:
        return SimpleNamespace(remote=partial(self._submit, method))

    def restart(self) -> None:
        """Kills the host as a crash would, and gives the open calls to a new one."""
        with self._lock:
            if not self.has_ended:
                self.host.end(is_killed=True)
                self.host = self._start()
                for task_id in list(self._tasks):
                    self._begin(task_id, is_retry=True)

    def kill(self, *, runs_hooks: bool = False) -> None:
        """Ends the actor permanently, and fails its open calls. `runs_hooks`: whether the entities in memory still run
        their `__ray_shutdown__`."""
        with self._lock:
            self.has_ended = True
            self._on_end()
            self.host.end(is_killed=not runs_hooks)
            for task in list(self._tasks.values()):
                _set_unless_done(task.answer.set_exception, _host_has_ended())

    def _submit(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Implements `actor.<method>.remote(...)`. Returns a `LocalStream` for `Host.stream`, which runs the generator
        methods of entities, and otherwise a `LocalAnswer`."""
        task_id = uuid.uuid4().hex
        task = _MemoryTask(method, args[:1], _SentArguments(args[1:], kwargs))
        if method == "stream":
            task.stream = LocalStream(task.answer)
        task.answer.add_done_callback(partial(self._forget, task_id))
        with self._lock:
            if self.has_ended:
                task.answer.set_exception(_host_has_ended())
            else:
                self._tasks[task_id] = task
                self._begin(task_id, is_retry=False)
        if task.stream is not None:
            return task.stream
        return LocalAnswer(task.answer)

    def _begin(self, task_id: str, *, is_retry: bool) -> None:
        """Starts an attempt of the task in the present host. The caller holds `_lock`."""
        task = self._tasks[task_id]
        host = self.host
        # `_run` must not hold the task: an error's traceback would form a cycle, which keeps the entity's object alive.
        method = partial(getattr(host, task.method), *task.library_args)
        work = self._run(host, method, task.arguments, task.stream, (task_id, is_retry))
        # An empty context, because a calling entity's context would make the call a part of that entity's call.
        task.attempt = Context().run(asyncio.run_coroutine_threadsafe, work, host.loop)
        task.attempt.add_done_callback(partial(self._answer, host, task_id))

    async def _run(
        self,
        host: Host,
        method: Callable[..., Any],
        arguments: _SentArguments,
        stream: LocalStream | None,
        identity: tuple[str, bool],
    ) -> Any:
        """Runs one attempt, on the host's event loop. A generator's items go to `stream`, unless a restart has replaced
        `host` meanwhile."""
        _PRESENT_TASK.set(identity)
        args, kwargs = await arguments.receive()
        invoke = partial(method, *args, **kwargs)
        if stream is None:
            return await invoke()
        position = 0
        async with contextlib.aclosing(invoke()) as items:
            async for item in items:
                with self._lock:  # as Ray does, a retry drops the items that the caller has already
                    position += 1
                    if position > stream.count and host is self.host:
                        stream.add(item)
        return None

    def _answer(self, host: Host, task_id: str, attempt: Future[Any]) -> None:
        """Called when an attempt has ended. Passes its outcome to the caller."""
        with self._lock:
            task = self._tasks.get(task_id)
            if host is not self.host or task is None:  # the host has restarted, or the call has ended otherwise
                return
        if attempt.cancelled():
            task.answer.cancel()
        elif (failure := attempt.exception()) is None:
            _set_unless_done(task.answer.set_result, attempt.result())
        else:
            # As on Ray, the caller gets the traceback as text. Its frames would keep the entity's object alive.
            sent = pickled_copy(failure)
            sent.add_note("".join(traceback.format_exception(failure)))
            _set_unless_done(task.answer.set_exception, sent)

    def _forget(self, task_id: str, _: object) -> None:
        """Called when the task's `answer` is done. After a cancellation or a `kill`, this also stops the attempt."""
        with self._lock:
            task = self._tasks.pop(task_id, None)
            if task is not None and task.attempt is not None:
                task.attempt.cancel()

    # -- for a test's clock (`stand_ins.Alarm`) -----------------------------------------------------------------------

    def next_event_ms(self) -> None:
        """Names no time at which the clock has to stop: a call checks by itself whether its entity's `idle_s` is
        over."""

    def settle(self, until_s: float) -> int:
        """Called after a step of the clock. Waits for `MemoryHost.evict`, and reports no work done."""
        wait([self._submit("evict").future()], SETTLE_S)
        return 0


def _set_unless_done(setter: Callable[[Any], None], outcome: Any) -> None:
    with contextlib.suppress(InvalidStateError):  # the caller has cancelled the call
        setter(outcome)


def _host_has_ended() -> DurableActorError:
    return DurableActorError(
        "the host of this entity has ended during this call: start the hosts with kv.entities, and read the entity's "
        "state before you call again",
        outcome="unknown",
    )


class MemoryRoute(CollectionRoute):
    """Supplies the steps for which a `CollectionRoute` otherwise needs Ray. Belongs to one test's store, and its hosts
    end with that store."""

    def __init__(self, backend: InMemory, name: str) -> None:
        super().__init__(backend.name, name)
        self.backend: Final = backend
        self.actors: Final[dict[HostId, MemoryActor]] = {}
        """The running hosts."""
        backend.at_end(self, MemoryRoute._end_with_store)

    def find(self, host: HostId) -> MemoryActor | None:
        """Returns the host's handle, or None if that host is not running."""
        return self.actors.get(host)

    def _all_hosts(self) -> list[HostId]:
        """Returns the running hosts, whether or not a plan names them."""
        return list(self.actors)

    def _create_hosts(self, plan: CollectionPlan, spec: HostSpec, missing: list[HostId], *_: object) -> bool:
        """Starts the `missing` hosts for the user's class, `spec.cls`. Returns True, which means that they have
        started. No host waits for a node here, so the further arguments, which bound that wait, are ignored."""
        with self._lock:
            for host in missing:
                if host in self.actors:
                    continue
                start = partial(MemoryHost.start, self, plan, spec.cls, host.index)
                self.actors[host] = MemoryActor(start, partial(self._forget, host))
                self.backend.alarms.add(self.actors[host])  # the test's clock now calls the actor's `settle`
        return True

    def _forget(self, host: HostId) -> None:
        self.backend.alarms.discard(self.actors.pop(host, None))

    def _unfinished(self, references: Collection[LocalAnswer], timeout_s: float = 0) -> set[LocalAnswer]:
        """Stands in for `ray.wait`: returns the calls that have not ended within `timeout_s`."""
        if timeout_s:
            wait([answer.future() for answer in references], timeout_s)
        return {answer for answer in references if not answer.future().done()}

    def _kill(self, handle: MemoryActor) -> None:
        """Ends a host permanently."""
        handle.kill()

    def _end_with_store(self) -> None:
        """Ends the route's threads: the one that helps to keep calls in order (entities/order.py), and the hosts'."""
        self._open_calls.stop_lingering()
        actors = list(self.actors.values())
        for actor in actors:
            actor.kill(runs_hooks=True)
        for actor in actors:
            actor.host.thread.join(END_S)
