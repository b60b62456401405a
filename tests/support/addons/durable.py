"""Runs durable objects without Ray, on a store in memory, and injects faults into their requests.

For example, after `rig.writes.append(answer_lost)` the store applies the next commit, but the object gets a timeout.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import wraps
from typing import Any, TypeAlias

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.layout import UNNAMED
from raft_actors.addons.durable_actors.process.interface import LocalProcess
from raft_actors.addons.durable_actors.wrapping.wrappers import instance_of
from raft_actors.client.sender import GroupClient
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.common.clock import ACTOR_LEASE_S, ACTOR_LEASE_WAIT_S, LeaseTiming
from raft_actors.kv.calls import Calls
from raft_actors.kv.config import Limits
from raft_actors.kv.recipes.renewal import process_renewer
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers

Fault: TypeAlias = Callable[[Callable[[], Any]], Any]
"""Is given the function that sends a request, and stands in for it."""

_call_id: ContextVar[str | None] = ContextVar("call id", default=None)


class Exited(BaseException):
    """The process of the instance has ended without an answer."""


class PlayedProcess(LocalProcess):
    """A fake `Process`, with the answers that Ray would give to an actor whose key is "it"."""

    def __init__(self, actor: int, job: int = 1, *, is_restarted: bool) -> None:
        super().__init__("it")
        self.actor_id = f"{actor:032x}"
        self.private_key = UNNAMED + self.actor_id
        self._job = job
        self._is_restarted = is_restarted
        self.has_ended = False

    def job(self) -> str:
        return f"{self._job:016x}"

    def is_restarted(self) -> bool:
        return self._is_restarted

    def call_id(self, method: str) -> str | None:
        return _call_id.get() if method else None  # the commit after `__ray_call__` has no name, and no id

    def restart(self) -> None:
        raise Exited

    def end(self) -> None:
        self.has_ended = True


def rays_subclass(cls: type) -> Any:
    """Derives a class as `ray.remote` does, but leaves the signatures of the methods alone."""

    def __ray_call__(self: object, function: Callable[..., Any], *args: Any) -> Any:
        return function(self, *args)

    return type(cls.__name__, (cls,), {"__ray_actor_class__": cls, "__ray_call__": __ray_call__})


def call(call_id: str, method: Callable[..., Any], *args: Any) -> Any:
    """Calls a plain method under this task id."""
    token = _call_id.set(call_id)
    try:
        return method(*args)
    finally:
        _call_id.reset(token)


def begin(call_id: str, method: Callable[..., Any], *args: Any) -> asyncio.Task[Any]:
    """Begins a call of a coroutine method under this task id."""
    task: asyncio.Task[Any] = call(call_id, lambda: asyncio.create_task(method(*args)))
    return task


def on_a_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **fixtures), 3 * LONG_S))

    return run


async def settle() -> None:
    """Lets all tasks run as far as they can without another thread."""
    for _ in range(50):
        await asyncio.sleep(0)


def live(actor: object) -> LiveObject:
    instance = instance_of(actor)
    assert instance is not None
    assert instance.live is not None
    return instance.live


def queued(actor: object) -> int:
    """How many calls wait for a commit."""
    return len(live(actor).committer._queue)


def waiting(actor: object) -> int:
    """How many calls wait for the mutex."""
    return len(live(actor).scheduler.mutex._tickets) - 1


class LeaseClock:
    """A fake clock for the actors' leases, which moves only when someone sleeps or the test sets `now_s`."""

    def __init__(self) -> None:
        self.now_s = 1000.0
        self.sleeps: deque[Callable[[], object]] = deque()
        """What happens at the beginning of each of the next sleeps."""
        self.timing = LeaseTiming(ACTOR_LEASE_S, ACTOR_LEASE_WAIT_S, lambda: self.now_s, self._sleep)

    def _sleep(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        if self.sleeps:
            self.sleeps.popleft()()
        self.now_s = max(self.now_s, until_s)


class DurableRig:
    """The store "default", as a `StandIn`. Faults apply to the requests of instances, and not to those of the test."""

    name = "default"

    def __init__(self, servers: WatchedServers) -> None:
        self.servers = servers
        self.limits = Limits()
        self.renewer = process_renewer()
        self.clock = ManualClock()
        """Only the messages of `kv.send` follow this clock."""
        self.alarms = self.clock._alarms
        self.writes: deque[Fault] = deque()
        """The faults of the next writes."""
        self.reads: deque[Fault] = deque()
        self.sent: list[Any] = []
        """The requests of all instances."""
        self.processes: list[PlayedProcess] = []
        self.actor = 1
        """The Ray actor whose process the next object is."""
        self.job = 1
        """The job of that actor."""
        self._crashed: list[Calls] = []

    def adopt(self, config: object) -> None:
        raise AssertionError("no test starts this store with a config")

    def crash(self, actor: object) -> None:
        """From now on the object's requests do not reach the store. Its open calls raise `Exited`."""
        self._crashed.append(live(actor).current.store._calls)
        live(actor).discard()

    def time_of_day_ms(self) -> int:
        return self.clock._began_ms + self.clock._now_ms

    def make_client(self) -> GroupClient:
        return GroupClient(self.name, self.servers)

    def choose_process(self, _: object, **__: bool) -> PlayedProcess:
        is_restarted = any(int(each.actor_id, 16) == self.actor for each in self.processes)
        self.processes.append(PlayedProcess(self.actor, self.job, is_restarted=is_restarted))
        return self.processes[-1]

    def intercept(self, wait: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps `Calls.wait`. Only instances have a client that opens no pickles."""

        def intercepted(calls: Calls, request: Any, timeout_s: float | UseDefault | None = USE_DEFAULT) -> Any:
            if calls.requests.allow_pickle:
                return wait(calls, request, timeout_s)
            if calls in self._crashed:
                raise Exited
            self.sent.append(request)
            faults = self.writes if request.read is None else self.reads
            return (faults.popleft() if faults else passes)(lambda: wait(calls, request, timeout_s))

        return intercepted

    @property
    def write_count(self) -> int:
        return sum(request.read is None for request in self.sent)


def passes(send: Callable[[], Any]) -> Any:
    return send()


def answer_lost(send: Callable[[], Any]) -> None:
    send()
    raise kv.Timeout("the answer is lost")


def request_lost(_: Callable[[], Any]) -> None:
    raise kv.Timeout("the request is lost")


def die(_: Callable[[], Any]) -> None:
    raise Exited


def down(_: Callable[[], Any]) -> None:
    raise kv.NoQuorum("the store is down")


def full(_: Callable[[], Any]) -> None:
    raise kv.StoreFull("the store is full")


def after(action: Callable[[], object], fault: Fault = passes) -> Fault:
    """Something else happens before the request continues."""

    def acted(send: Callable[[], Any]) -> Any:
        action()
        return fault(send)

    return acted


class Delayed:
    """The caller gives up on the request, which arrives when the test says so."""

    def __call__(self, send: Callable[[], Any]) -> None:
        self.arrive = send
        raise kv.Timeout("the request is late")


class Gate:
    """Holds a request until the test opens it."""

    def __init__(self, fault: Fault = passes) -> None:
        self._fault = fault
        self._reached, self._opened = threading.Event(), threading.Event()

    def __call__(self, send: Callable[[], Any]) -> Any:
        self._reached.set()
        self._opened.wait(LONG_S)
        return self._fault(send)

    async def reached(self) -> None:
        await asyncio.to_thread(until, self._reached.is_set)

    def open(self) -> None:
        self._opened.set()
