"""Ray's actors as simulated processes.

A call *waits* in its caller until its arguments and the actor are ready. It is then *sent*, and stays so until its
reply has left the actor's process. If that process dies, each sent call spends a retry, even one that had not begun.

These rules are Ray's too:

- A new call waits for an actor's restart only if the class has `max_task_retries`.
- A constructor that raises is not retried. Each call of that actor raises `ActorDiedError`.
- Arguments above 100 KiB die with the process that passed them, and an actor cannot restart without its arguments.
- An actor ends with its last handle, not counting those of `get_actor`. A job ends when its driver returns.
- A crashed actor keeps its name until it is killed, or loses its last handle or its owner. Until then, `get_if_exists`
  returns the dead actor. A detached actor's name is free once it has no restart left.
"""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final, NoReturn

from ray.actor import ActorHandle
from ray.exceptions import ActorDiedError, ActorUnavailableError

from raft_actors.errors import UnsupportedEnvironment
from raft_actors.network.ray_internals import is_rays_name
from raft_actors.simulation.places import is_users
from raft_actors.simulation.ray_calls import internals, objects
from raft_actors.simulation.ray_calls.calls import NOT_AN_ERROR, RemoteCall, checked_options, exit_as_a_crash, finish
from raft_actors.simulation.ray_calls.gate import reject
from raft_actors.simulation.ray_calls.objects import Outcome, RayWorker, RefOrHandle, calling_worker, failure, loss
from raft_actors.simulation.tasks.process import ending_as_on_ray
from raft_actors.simulation.tasks.retries import Retries
from raft_actors.simulation.tasks.variables import swap

ASYNC_CALLS_MAX: Final = 1000
"""Ray's default for `max_concurrency` of an async actor."""
BACKOFF_US_MAX: Final = 5_000_000


class _Lifeline(partial[None]):
    """The handles and the unfinished calls of an actor share this call, which ends the actor when Python frees it."""

    def __del__(self) -> None:
        self()


class SimulatedHandle(RefOrHandle):
    """Stands for an `ActorHandle`. One from `ray.get_actor` has no lifeline, since it does not keep the actor alive."""

    __class__ = property(lambda _: ActorHandle)

    def __init__(self, actor: Actor, lifeline: _Lifeline | None, holder: RayWorker) -> None:
        self._of_actor, self._lifeline = actor, lifeline
        holder.handles[id(self)] = self

    def __getattr__(self, name: str) -> _Method:
        if name == internals.TERMINATE:
            return _Method(self, name, {})
        if is_rays_name(name) or isinstance(vars(ActorHandle).get(name), property):
            reject(f"an actor's {name}")
        if not isinstance(method := getattr(self._of_actor.cls, name, None), FunctionType | MethodType):
            raise AttributeError(f"'ActorHandle' object has no attribute {name!r}")
        return _Method(self, name, internals.method_options(method))

    def __eq__(self, other: object) -> bool:
        return type(other) is SimulatedHandle and other._of_actor is self._of_actor

    def __hash__(self) -> int:
        return int(self._of_actor.number)

    def __repr__(self) -> str:
        return f"Actor({self._of_actor.label})"

    def _for_receiver(self) -> Callable[[RayWorker], Any]:
        return partial(SimulatedHandle, self._of_actor, self._lifeline)


@dataclass(frozen=True, eq=False)
class _Method:
    _handle: SimulatedHandle
    _name: str
    _options: Mapping[str, Any]

    def options(self, **options: Any) -> _Method:
        given = checked_options(options)
        if unknown := given.keys() - {"name", "enable_task_events", *internals.METHOD_OPTIONS}:
            raise TypeError(f"a method has no option {min(unknown)!r}")
        return _Method(self._handle, self._name, {**self._options, **given})

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._handle._of_actor.submit(self._handle, self._name, args, kwargs, checked_options(self._options))

    def bind(self, *args: Any, **kwargs: Any) -> NoReturn:
        reject("ActorMethod.bind")


class Actor:
    def __init__(self, owner: RayWorker, cls: type, args: Any, kwargs: Any, options: Mapping[str, Any]) -> None:
        self.cls, self._cluster, self.options = cls, owner.cluster, options
        self.is_async = bool(inspect.getmembers(cls, _is_async))
        self._calls_max = options.get("max_concurrency", ASYNC_CALLS_MAX if self.is_async else 1)
        if self._calls_max > 1 and not self.is_async:
            reject("an actor with threads", "leave max_concurrency out, or write the methods with async def")
        if hasattr(cls, "__ray_shutdown__"):
            reject("an actor's __ray_shutdown__")
        self._creation = RemoteCall(owner, cls.__name__, _bound(cls, "__init__"), args, kwargs, Retries(0), 0)
        self._code = self._cluster.export(cls, lambda: (_copied_methods(cls), list(_copied_attributes(cls))))
        self._waiting: dict[RayWorker, list[RemoteCall]] = {}
        """By caller."""
        self.sent: list[RemoteCall] = []
        self._mailbox: deque[RemoteCall] = deque()
        """The sent calls that have not begun."""
        self._running_count = 0
        self._is_up = self._has_been_up = False
        self.death: Outcome | None = None
        self.has_name = True
        self.number, self.label = next(self._cluster.numbers), self._cluster.new_label(cls.__name__)
        restarts, self._crash = Retries(options.get("max_restarts", 0)), partial(self.die, is_crash=True)
        is_detached = options.get("lifetime") == "detached"
        self.task = self._cluster.start_process(self.label, owner, self._serve, restarts, self._crash, is_detached)
        self._cluster.actors[self.label] = self
        if "name" in options:
            self._cluster.names[options.get("namespace", owner.namespace), options["name"]] = self
        if not is_detached:
            owner.owned[self.die] = None

    def first_handle(self, owner: RayWorker) -> SimulatedHandle:
        if self.options.get("lifetime") == "detached":
            return SimulatedHandle(self, None, owner)
        end = _Lifeline(self._cluster.time.after, self._cluster.hop_us(), self.die, "its last handle was dropped")
        return SimulatedHandle(self, end, owner)

    # -- in the caller ------------------------------------------------------------------------------------------------

    def submit(self, handle: SimulatedHandle, name: str, args: Any, kwargs: Any, options: Mapping[str, Any]) -> Any:
        caller = calling_worker("a call of an actor", self._cluster)
        limit = options.get("max_task_retries", self.options.get("max_task_retries", 0))
        retries = Retries(limit, options.get("retry_exceptions", False))
        call = RemoteCall(caller, name, _bound(self.cls, name), args, kwargs, retries, options.get("num_returns", 1))
        call.actor, call.keeps_alive = self, handle._lifeline
        self._waiting.setdefault(caller, []).append(call)
        call.when_ready(partial(self._cluster.time.after, self._cluster.hop_us(), self.send, caller))
        return call.returned()

    def send(self, caller: RayWorker) -> None:
        """Sends a caller's calls in their order. Those to an async actor may overtake each other, as on Ray."""
        still_waiting: list[RemoteCall] = []
        for call in self._waiting.pop(caller, []):
            if caller.death is not None:
                call.end([])
            elif self.death is not None:
                call.fail(self.death)
            elif call.missing_argument() is not None or (still_waiting and not self.is_async) or not self.has_name:
                still_waiting.append(call)
            elif self._is_up:
                self.sent.append(call)
                self.task.process.after(self._cluster.hop_us() if self.is_async else 0, self._mailbox.append, call)
            elif self._has_been_up and not self.options.get("max_task_retries"):
                # Only the retries of the class make a call wait for a restart. Those of the method are spent on it.
                self._retry(call, call.backoff_us)
                call.backoff_us = min(2 * call.backoff_us, BACKOFF_US_MAX)
            else:
                still_waiting.append(call)
        if still_waiting:
            self._waiting[caller] = still_waiting

    def _retry(self, call: RemoteCall, delay_us: int) -> None:
        if call.retries.spend():
            self._cluster.time.after(delay_us, self._send_again, call)
        else:
            unavailable = partial(ActorUnavailableError, f"{self.label} is restarting", None)
            call.fail(loss(unavailable, self.task.describe_death(is_final=True)))

    def _send_again(self, call: RemoteCall) -> None:
        self._waiting.setdefault(call.caller, []).append(call)
        self.send(call.caller)

    # -- deaths -------------------------------------------------------------------------------------------------------

    def die(self, reason: str, outcome: Outcome | None = None, *, is_crash: bool = False) -> None:
        """Ends the actor permanently. After a crash, Ray keeps its name until its owner or its last handle ends."""
        self.has_name &= is_crash and self.options.get("lifetime") != "detached"
        if self.death is not None:
            return
        self.death = outcome or loss(ActorDiedError, reason)
        self._creation.end([])
        self.task.cancel(reason)
        self._lose_sent_calls()
        for caller in list(self._waiting):
            self.send(caller)

    def _lose_sent_calls(self) -> None:
        """Each gets its own delay, because Ray sends them again in any order."""
        lost, self.sent, self._is_up = self.sent, [], False
        self._mailbox.clear()
        for call in lost:
            if self.death is None:
                self._retry(call, self._cluster.hop_us())
            else:
                call.fail(self.death)

    # -- in the actor's process ---------------------------------------------------------------------------------------

    def _serve(self, worker: RayWorker) -> None:
        process = worker.process
        process.at_kill.append(self._lose_sent_calls)
        self._creation.when_ready(worker.wake)
        process.wait_until(lambda: self._creation.missing_argument() is None, None)
        if self.is_async:
            process.wait_until((creating := process.loop.create_task(self._create())).done, None)
        instance = creating.result() if self.is_async else finish(self._create())
        self._is_up, self._has_been_up, self._running_count = self.death is None, True, 0
        for caller in list(self._waiting):
            self.send(caller)
        while process.wait_until(lambda: self._mailbox and self._running_count < self._calls_max, None):
            self._running_count += 1
            (process.loop.create_task if self.is_async else finish)(self._run(instance, self._mailbox.popleft()))

    async def _create(self) -> Any:
        """A constructor that raises is not tried again."""
        try:
            methods, attributes = self._code.open()
            swap(own := {(base, name): value for base, name, value in attributes})
            self.task.process.own_variables = own | self.task.process.own_variables
            cls: Any = type(self.cls)(self.cls.__name__, (self.cls,), {"__module__": self.cls.__module__, **methods})
            ending = nullcontext() if self.is_async else ending_as_on_ray(is_method=True, is_constructor=True)
            with ending, exit_as_a_crash():
                if not inspect.iscoroutinefunction(cls.__init__):
                    return self._creation.invoke(cls)
                await self._creation.invoke((instance := cls.__new__(cls)).__init__)
                return instance
        except NOT_AN_ERROR:
            raise
        except BaseException as error:
            is_rejection = isinstance(error, UnsupportedEnvironment)
            self._crash("its constructor has raised", failure(self.label, error, in_constructor=not is_rejection))

    async def _run(self, instance: Any, call: RemoteCall) -> None:
        if call.name == internals.TERMINATE:
            return self._crash(f"{call.caller.process.label!r} has called {internals.TERMINATE}")
        outcomes = await call.attempt(partial(getattr, instance, call.name))
        self._cluster.reply(call, partial(self._end_attempt, call, outcomes))

    def _end_attempt(self, call: RemoteCall, outcomes: list[Outcome] | None) -> None:
        self._running_count -= 1
        if outcomes is None:
            self._mailbox.append(call)
        else:
            self.sent.remove(call)
            call.end(outcomes)


def _is_async(member: object) -> bool:
    return inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(member)


def _bound(cls: type, name: str) -> Any:
    """Returns a function with the signature that a caller sees."""
    if name == internals.TERMINATE or getattr(cls, name) is object.__init__:
        return lambda: None
    has_self = not isinstance(inspect.getattr_static(cls, name), staticmethod | classmethod)
    return partial(getattr(cls, name), None) if has_self else getattr(cls, name)


def _copied_methods(cls: type) -> dict[str, Any]:
    """Returns what each process copies into a subclass: the methods, with their globals."""
    members = {name: (base, value) for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return {
        name: value
        for name, (base, value) in members.items()
        if isinstance(value, FunctionType | staticmethod | classmethod | property) and not _is_imported(base)
    }


def _copied_attributes(cls: type) -> Iterator[tuple[type, str, Any]]:
    """Yields the class attributes of which each process gets a copy. Ray need not pickle those of an imported class."""
    for base in filter(is_users, cls.__mro__):
        for name, value in list(vars(base).items()):
            if not (name.startswith(("__", "_abc_")) or hasattr(type(value), "__get__") or type(value) is object):
                with suppress(Exception) if _is_imported(base) else nullcontext():
                    objects.Parcel(value)
                    yield base, name, value


def _is_imported(cls: type) -> bool:
    """Ray sends such a class by its name, so its methods and their globals need not be picklable."""
    return cls.__module__ != "__main__" and getattr(sys.modules.get(cls.__module__), cls.__qualname__, None) is cls
