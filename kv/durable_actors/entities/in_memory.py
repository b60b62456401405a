"""Runs a collection inside a test's process, if its store is in memory (kv/stand_ins.py).

One thread with an event loop stands in for all hosts. Calls reach that loop in the order in which they were made.
Without Ray there are no `ObjectRef`s, so `.remote()` returns a `LocalAnswer`, and for a generator a `LocalStream`.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import uuid
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future, wait
from contextvars import Context
from dataclasses import replace
from typing import Any, Final

from raft_actors.kv.durable_actors.entities.activations import Activations, Displaced
from raft_actors.kv.durable_actors.entities.collection_keys import CollectionPlan
from raft_actors.kv.durable_actors.entities.context import CallIdentity
from raft_actors.kv.durable_actors.entities.routes import CollectionRoute
from raft_actors.kv.durable_actors.process.interface import LocalProcess
from raft_actors.kv.durable_actors.scheduling.actor_call import pickled_copy
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments
from raft_actors.kv.stand_ins import StoreScope

END_S: Final = 5.0
"""The most seconds that the end of a host waits for its calls. A sync method cannot be cancelled."""


class LocalAnswer:
    """Stands in for an `ObjectRef`. Await it, or call `result`."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    def future(self) -> Future[Any]:
        return self._future

    def result(self, timeout_s: float | None = None) -> Any:
        return self._future.result(timeout_s)

    def __await__(self) -> Generator[Any, None, Any]:
        return asyncio.shield(asyncio.wrap_future(self._future)).__await__()


class LocalStream:
    """Stands in for Ray's generator of `ObjectRef`s. As there, an exception is the last item."""

    def __init__(self) -> None:
        self._answers = queue.SimpleQueue[LocalAnswer | None]()
        """None follows the last item."""

    def add(self, item: Any) -> None:
        (future := Future[Any]()).set_result(item)
        self._answers.put(LocalAnswer(future))

    def end(self, call: Future[Any]) -> None:
        if call.cancelled() or call.exception() is not None:
            self._answers.put(LocalAnswer(call))
        self._answers.put(None)

    def __iter__(self) -> Iterator[LocalAnswer]:
        return self

    def __next__(self) -> LocalAnswer:
        if (answer := self._answers.get()) is None:
            self._answers.put(None)
            raise StopIteration
        return answer

    async def __aiter__(self) -> AsyncIterator[LocalAnswer]:
        while (answer := await asyncio.to_thread(next, self, None)) is not None:
            yield answer


class _MemoryHost:
    """The entities of one deployment, with their event loop and their dispatcher."""

    def __init__(self, activations: Activations) -> None:
        self.activations: Final = activations
        self._ended = asyncio.Event()
        self._open_calls: set[Future[Any]] = set()
        started = Future[asyncio.AbstractEventLoop]()
        self._thread = threading.Thread(target=asyncio.run, args=(self._run(started),), name="kv-entities", daemon=True)
        self._thread.start()
        self._loop = started.result()
        self._dispatcher = activations.start_dispatcher(self._loop, 0)

    async def _run(self, started: Future[asyncio.AbstractEventLoop]) -> None:
        started.set_result(asyncio.get_running_loop())
        await self._ended.wait()
        self.activations.close()
        await self.activations.deactivations.wait_for_all()

    def begin(self, call: Coroutine[Any, Any, Any]) -> Future[Any]:
        async def run_call() -> Any:
            self.activations.evict()  # now instead of by a timer, so that a test's clock has its effect at once
            try:
                return await call
            except Displaced as displaced:
                raise displaced.failure from None

        # An empty context, because a calling entity's context would make the call a part of that entity's call.
        future = Context().run(asyncio.run_coroutine_threadsafe, run_call(), self._loop)
        self._open_calls.add(future)
        future.add_done_callback(self._open_calls.discard)
        return future

    def drain(self) -> None:
        self._dispatcher.close()
        wait(self._open_calls.copy(), END_S)

    def end(self) -> None:
        self._dispatcher.close()
        with contextlib.suppress(RuntimeError):  # it has ended already
            self._loop.call_soon_threadsafe(self._ended.set)
        self._thread.join(END_S)


class MemoryRoute(CollectionRoute):
    """Belongs to one test's store, and its hosts end with that store."""

    def __init__(self, store_name: str, name: str, scope: StoreScope, clock: Callable[[], float]) -> None:
        super().__init__(store_name, name)
        self._scope, self._clock = scope, clock
        self._hosts: dict[str, _MemoryHost] = {}
        """By generation."""

    def submit(self, plan: CollectionPlan, entity_id: str, method: str, arguments: Arguments) -> Any:
        if (host := self._hosts.get(plan.generation)) is None:
            raise self.no_hosts()
        # Nothing retries a call in memory, so the call needs no time by which to judge a retry.
        call = entity_id, method, pickled_copy(arguments), CallIdentity(uuid.uuid4().hex, sent_s=None)
        if plan.methods[method] != "stream":
            return LocalAnswer(host.begin(host.activations.call(*call)))

        async def fill(stream: LocalStream) -> None:
            async with contextlib.aclosing(host.activations.stream(*call)) as items:
                async for item in items:
                    stream.add(item)

        host.begin(fill(stream := LocalStream())).add_done_callback(stream.end)
        return stream

    def has_hosts(self, plan: CollectionPlan) -> bool:
        return plan.generation in self._hosts

    def start_hosts(self, plan: CollectionPlan, cls: type) -> None:
        if not self.has_hosts(plan):
            activations = Activations(cls, self.name, replace(plan, hosts=1), LocalProcess(None), self._clock)
            host = self._hosts[plan.generation] = _MemoryHost(activations)
            self._scope.at_end(host, _MemoryHost.end)

    def retire_hosts(self, plan: CollectionPlan) -> None:
        if (host := self._hosts.get(plan.generation)) is not None:
            host.drain()
        self.end_hosts(plan)

    def end_hosts(self, plan: CollectionPlan) -> None:
        if (host := self._hosts.pop(plan.generation, None)) is not None:
            host.end()
