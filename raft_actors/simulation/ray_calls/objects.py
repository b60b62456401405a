"""Refs, the workers that own them, and the copies that travel between simulated processes.

As on Ray, an actor ends when Python frees its last handle, and a value may hold a handle. So nothing here keeps a value
longer than Ray would, and no reference cycle leads to one: a collection would come at another time in each run.
"""

from __future__ import annotations

import asyncio
import io
import os
import pickle
import time
import traceback
from collections.abc import Callable, Generator
from concurrent.futures import Future
from functools import partial
from types import BuiltinFunctionType
from typing import Any, Final, NoReturn, TypeAlias, cast
from weakref import WeakValueDictionary

import ray
from ray import exceptions
from ray.actor import ActorClass, ActorHandle
from ray.cloudpickle import CloudPickler
from ray.remote_function import RemoteFunction

from raft_actors.cluster.caller.group import AsyncGroup, Group
from raft_actors.kv.client import Client
from raft_actors.simulation.client_runtime import FutureWaiters
from raft_actors.simulation.places import Place, deepest_place
from raft_actors.simulation.ray_calls.gate import NODE_ADDRESS, reject
from raft_actors.simulation.tasks.process import TaskProcess, requester_of
from raft_actors.simulation.tasks.retries import with_reason
from raft_actors.simulation.tasks.task import copier
from raft_actors.simulation.threads import reject_real_client, this_thread

INLINE_BYTES_MAX: Final = 100 * 1024
"""Ray sends a result of up to this size along with its ref, and an argument along with its call."""
_CLIENTS: Final = (Client, Group, AsyncGroup)
_NOT_PICKLED: Final = (type, ActorClass, RemoteFunction, ray.ObjectRef, ActorHandle, *_CLIENTS)
"""A class is shared because, within one process, cloudpickle would write the copy's attributes into the original."""


class RayWorker:
    """A process as Ray sees it, whether it runs a driver, a task or an actor. `cluster` is its `VirtualRay`."""

    def __init__(self, cluster: Any, process: TaskProcess, owner: RayWorker | None) -> None:
        self.cluster, self.process, self.number = cluster, process, next(cluster.numbers)
        self.namespace: str | None = owner.namespace if owner else None
        self.job: RayWorker = owner.job if owner else self
        """The worker of `Simulation.task` from which it descends."""
        self.is_detached: bool = owner is not None and owner.is_detached
        self.owned: dict[Callable[[str], object], None] = {}
        """Ends each unfinished ref, task and actor that the worker has created. It gets the reason."""
        self.handles = WeakValueDictionary[int, Any]()
        self.death: str | None = None
        """Why the things that it owned have ended."""

    def end(self, reason: str) -> None:
        self.death = self.death or f"its owner {self.process.label!r} has ended: {reason}"
        for end in list(self.owned):
            end(self.death)
        self.owned.clear()
        for handle in self.handles.values():  # the stack of a killed process stays until the simulation ends
            handle._lifeline = None

    def end_with_job(self, reason: str) -> None:
        """Ray also ends the idle worker of a finished task, and so whatever that task has started."""
        if not self.is_detached:
            self.end(reason)
            self.process.kill()

    def wake(self) -> None:
        """Lets the process check again what it waits for."""
        self.process.after(0, lambda: None)


def calling_worker(call: str = "a Ray call", cluster: object = None) -> RayWorker:
    """`cluster` is that of the ref or the handle that the call uses."""
    if not isinstance(process := this_thread.task, TaskProcess):
        reject(call)
    process.require_caller()
    if cluster not in (None, process.ray):
        reject(f"{call} from another simulation", "keep no ref or handle in a global or a cache")
    return cast("RayWorker", process.ray.worker_of(process))


class RefOrHandle:
    """A ref or a handle. Its method `_for_receiver` returns what gives a receiver its copy."""

    def __reduce__(self) -> NoReturn:
        reject("pickling a ref or an actor's handle", "pass it to a remote call, or give the actor a name")


class Parcel:
    """A value as it was when it was sent. Each `open` returns a new copy, in which arrays are read-only."""

    def __init__(self, value: Any) -> None:
        buffers: list[pickle.PickleBuffer] = []
        pickler = _Pickler(file := io.BytesIO(), protocol=5, buffer_callback=buffers.append)
        pickler.outside, pickler.parts = calling_worker().cluster.outside, []
        pickler.dump(value)
        self._data, self._buffers, self._parts = file.getvalue(), [bytes(each.raw()) for each in buffers], pickler.parts
        self.is_large = len(self._data) + sum(map(len, self._buffers)) > INLINE_BYTES_MAX

    def open(self) -> Any:
        unpickler = _Unpickler(io.BytesIO(self._data), buffers=self._buffers)
        unpickler.parts = self._parts
        return unpickler.load()


class _Pickler(CloudPickler):  # type: ignore[misc]
    outside: dict[int, object]
    parts: list[Callable[[RayWorker], Any]]
    """For each object that is not pickled: what gives it to a receiver."""

    def persistent_id(self, part: Any) -> int | None:
        if isinstance(part, RefOrHandle):
            self.parts.append(part._for_receiver())  # type: ignore[attr-defined]
        elif type(part) is BuiltinFunctionType and part.__self__ is time:
            self.parts.append(lambda _: part)  # pickle would look it up by name, and find its replacement
        elif not isinstance(part, _NOT_PICKLED) and id(part) not in self.outside:
            return None
        elif isinstance(part, ray.ObjectRef | ActorHandle):
            reject("a ref or an actor of a real Ray")
        elif isinstance(part, _CLIENTS):
            reject_real_client(requester_of(part).runtime)
            connect = copier(part)
            self.parts.append(lambda worker: connect(worker.process))
        else:
            self.parts.append(lambda _: part)
        return len(self.parts) - 1


class _Unpickler(pickle.Unpickler):
    parts: list[Callable[[RayWorker], Any]]

    def persistent_load(self, number: int) -> Any:
        return self.parts[number](calling_worker())


def origin_of(error: BaseException) -> tuple[BaseException, Place | None] | None:
    """If Ray's error only passes on the error of a task or of a constructor, returns that error and its line."""
    return vars(error).get("_origin")


Outcome: TypeAlias = Parcel | Callable[[], BaseException]
"""A call's value, or what makes its error anew for each `ray.get`."""


def failure(name: str, error: BaseException, *, in_constructor: bool = False) -> Outcome:
    """For the exception of a user's function. It keeps no traceback, whose frames would keep handles alive."""
    text, pid = "".join(traceback.format_exception(error)), os.getpid()
    _, place = origin_of(error) or (None, deepest_place([*traceback.walk_tb(error.__traceback__)][::-1]))
    if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
        error = exceptions.TaskCancelledError()
    try:
        parcel = Parcel(error.cause if isinstance(error, exceptions.RayTaskError) else error)
    except TypeError, pickle.PicklingError:
        parcel = Parcel(exceptions.RayError(text))

    def make() -> Any:
        wrapper = exceptions.RayTaskError(name, text, Exception(), name, pid, NODE_ADDRESS)
        try:
            wrapper.cause = parcel.open()  # Ray's constructor would pickle it
        except Exception:
            return exceptions.UnserializableException(text)
        made = exceptions.ActorDiedError(wrapper) if in_constructor else wrapper.as_instanceof_cause()
        vars(made)["_origin"] = origin_of(wrapper.cause) or (wrapper.cause, place)
        return made

    return make


def loss(make: Callable[[], BaseException], reason: str) -> Callable[[], BaseException]:
    """For one of Ray's own errors, after a process has died."""
    return lambda: with_reason(make(), reason)


class Ref(RefOrHandle):
    """Stands for an `ObjectRef`. It hashes by a serial number, so a set of refs has one order in every run."""

    __class__ = property(lambda _: ray.ObjectRef)

    def __init__(self, owner: RayWorker, put: Parcel | None = None, call: Any = None) -> None:
        self._number: int = next(owner.cluster.numbers)
        self._owner, self._is_put, self._call = owner, put is not None, call
        self._outcome: Outcome | None = put
        self._holders: set[RayWorker] = set()
        """The workers that have got the result along with the ref, and so do not need its owner."""
        self._waiters: dict[Callable[[], object], None] = {}
        if put is None:
            owner.owned[self._lose] = None

    def hex(self) -> str:
        return f"{self._number:056x}"

    def future(self) -> Future[Any]:
        return _RefFuture(calling_worker("ObjectRef.future", self._owner.cluster).process, self)

    def __await__(self) -> Generator[Any, None, Any]:
        return asyncio.wrap_future(self.future()).__await__()

    def __getattr__(self, name: str) -> NoReturn:
        if not name.startswith("_") and hasattr(ray.ObjectRef, name):
            reject(f"ObjectRef.{name}")
        raise AttributeError(f"'ray.ObjectRef' object has no attribute {name!r}")

    def __hash__(self) -> int:
        return self._number

    def __repr__(self) -> str:
        return f"ObjectRef({self._number:016x})"

    def _for_receiver(self) -> Callable[[RayWorker], Any]:
        is_large = isinstance(self._outcome, Parcel) and self._outcome.is_large
        return (lambda _: self) if self._outcome is None or self._is_put or is_large else self._held_by

    def _held_by(self, worker: RayWorker) -> Ref:
        self._holders.add(worker)
        return self

    def _end(self, outcome: Outcome) -> None:
        self._outcome, self._call = self._outcome or outcome, None
        self._owner.owned.pop(self._lose, None)
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters:
            waiter()

    def _lose(self, reason: str) -> None:
        self._end(loss(partial(exceptions.OwnerDiedError, self.hex(), None, ""), reason))

    def _when_ready(self, act: Callable[[], object]) -> None:
        if self._outcome is None:
            self._waiters[act] = None
        else:
            act()

    def _result(self) -> Any:
        """Returns a copy of the value, or raises what `ray.get` raises."""
        worker = calling_worker("a ref", self._owner.cluster)
        if self._owner.death is not None and worker not in self._holders:
            raise with_reason(exceptions.OwnerDiedError(self.hex(), None, ""), self._owner.death)
        assert self._outcome is not None, "the caller has waited"
        if not isinstance(self._outcome, Parcel):
            raise self._outcome()
        if isinstance(value := self._outcome.open(), exceptions.RayError):  # Ray takes it for the task's own failure
            raise self._outcome.open()
        return value


class _RefFuture(Future[Any]):
    """Waits in virtual time."""

    def __init__(self, process: TaskProcess, ref: Ref) -> None:
        super().__init__()
        self._process, self._waiters = process, FutureWaiters(process)
        ref._when_ready(partial(process.after, 0, self._settle, ref))

    def _settle(self, ref: Ref) -> None:
        if self.set_running_or_notify_cancel():
            try:
                self.set_result(ref._result())
            except Exception as error:
                self.set_exception(error.with_traceback(None))

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._process.wait_until(self.done, timeout)
        return super().exception(0)
