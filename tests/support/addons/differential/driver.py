"""Runs a script on a durable class, and records the history. It plays Ray, and the network to a store in memory.

The event loop and the instance's background thread take turns, so a script gives the same history each time.

The driver invokes an actor as Ray does: a call arrives in one of the `WAYS`, the actor's `repr` is taken after a start,
and its truth value after an exception.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import gc
import inspect
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias
from unittest import mock

from hypothesis import strategies as st

from raft_actors import RaftActorsError, kv
from raft_actors.addons.durable_actors.layout import ActorManifest
from raft_actors.addons.durable_actors.scheduling.waiting import BackgroundThread
from raft_actors.addons.durable_actors.state.changes.attributes import saved_attributes
from raft_actors.addons.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.wrapping import ray_methods, wrappers
from raft_actors.kv.calls import Calls, discard_coroutine
from raft_actors.kv.testing import memory_store
from tests.support.addons import durable
from tests.support.addons.differential import oracle
from tests.support.addons.differential.fingerprint import fingerprint
from tests.support.addons.differential.loop import SteppedLoop
from tests.support.addons.differential.oracle import Call, Carried, Epoch, Idle, Tick
from tests.support.addons.differential.subjects import Subject

OPEN_CALLS_MAX: Final = 4
"""The oracle tries all orders of the open calls."""
STRAY: Final = -1
"""The number of a call that reaches a replaced process."""
PATIENCE_S: Final = 60.0
WAIT_WITHOUT_FAULTS: Final = Calls.wait
CRASHES: Final = ("crash before", "crash after", "crash, and it arrives late")
FAULTS: Final = (*CRASHES, "answer lost", "request lost", "rejected")
WAYS: Final = ("task", "function", "graph")
"""`actor.method.remote()` runs the function that Ray has found in the class. A function of `__ray_call__` and a
compiled graph look the method up on the object, and so does Ray for `__ray_shutdown__`."""


@dataclass(frozen=True)
class Send:
    method: str
    arguments: tuple[Any, ...] = ()
    way: str = WAYS[0]


@dataclass(frozen=True)
class Crash:
    """The process dies now. Ray repeats the open calls, and the last `lost` calls whose answers it has lost."""

    lost: int = 0
    is_reversed: bool = False
    in_flight: str = CRASHES[0]
    """What becomes of a request that is held."""


@dataclass(frozen=True)
class Fault:
    """Strikes a coming request to the store, after `skip` others. That may be a request of the next start."""

    kind: str
    skip: int = 0


@dataclass(frozen=True)
class Resume:
    """The process before the last crash was only paused. It continues, and gets one more call."""

    call: Send


Step: TypeAlias = Send | Resume | Tick | Crash | Fault | Literal["hold", "release"]
"""Between "hold" and "release" the store answers no request of an async actor's calls, so they share commits."""


def scripts(subject: Subject, steps_max: int) -> st.SearchStrategy[list[Step]]:
    ways = st.sampled_from((WAYS[0], *WAYS))
    by_method = {  # built once, because Hypothesis validates each new strategy
        name: st.builds(Send, st.just(name), st.tuples(*map(st.sampled_from, arguments)), ways)
        for name, arguments in subject.methods.items()
    }
    sends = st.sampled_from(sorted(by_method)).flatmap(by_method.__getitem__)
    kinds: dict[str, Any] = {
        "send": sends,
        "crash": st.builds(Crash, st.integers(0, 2), st.booleans(), st.sampled_from(CRASHES)),
        "fault": st.builds(
            Fault, st.sampled_from((*FAULTS, "rejected", "rejected")), st.sampled_from((0, 0, 1, 2, 3, 5))
        ),
        "resume": st.builds(Resume, sends),
        "tick": st.just(Tick()),
        "store": st.sampled_from(("hold", "release")),
    }
    weighted = ["send"] * 6 + ["crash", "resume", "fault", "fault"]
    weighted += ["tick", "tick", "store"] if subject.is_async else []
    steps = st.sampled_from(weighted).flatmap(kinds.__getitem__)
    return st.lists(steps, min_size=steps_max // 3, max_size=steps_max)


class Process:
    """One process of the actor."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.loop = SteppedLoop(wake)
        self.actor: Any = None
        self.is_dead = False
        self.is_resumed = False


class Driver:
    def __init__(self, subject: Subject, cls: type, seen: Counter[str]) -> None:
        self.history: list[Epoch] = []
        self._subject, self._seen = subject, seen
        self._class = durable.rays_subclass(cls)
        self._ways: dict[int, str] = {}
        self._processes: list[Process] = []
        self._calls: list[Call] = []
        self._open: list[Call] = []
        self._answered: list[Call] = []
        self._stray_answers: list[oracle.Answer] = []
        self._fault: Fault | None = None
        self._late: list[Callable[[], Any]] = []
        self._is_held = self._is_starting = False
        self._is_blocked = False
        """Whether the driver's thread is in a blocking call, and so cannot give the background thread its turn."""
        self._rejected_in: Epoch | None = None
        self._changed = threading.Condition()
        self._thread = threading.current_thread()
        self._jobs = 0
        self._waiting: Literal["job", "request"] | None = None
        """What the background thread waits to begin."""
        self._local = threading.local()

    # -- the script ---------------------------------------------------------------------------------------------------

    def run(self, script: Sequence[Step]) -> None:
        try:
            self._restart(Crash())
            for step in script:
                self._take(step)
            self._fault = None
            self._take("release")
            for _ in range(2 * OPEN_CALLS_MAX):
                if self._open:
                    self._take(Tick())
            for step in (Send("describe"), Crash(), Send("describe")):
                self._take(step)
        finally:
            self._kill()
            for process in self._processes:
                process.loop.dispose()
                self._kill()

    def _take(self, step: Step) -> None:
        match step:
            case Send() if len(self._open) < OPEN_CALLS_MAX or step.method == "describe":
                self._begin(step)
            case Send() | Tick():
                self.history[-1].events.append(Tick())
                self._processes[-1].loop.tick()
            case Resume() if len(self._processes) > 1 and not self._jobs:
                self._resume(self._processes[-2], step.call)
            case Fault():
                self._fault = step
            case "hold" | "release":
                self._is_held = step == "hold"
            case Crash():
                if self._waiting == "request":
                    armed, self._fault, self._is_held = self._fault, Fault(step.in_flight), False
                    self._settle()
                    self._fault = armed
                self._restart(step)
        self._settle()
        if self._processes[-1].is_dead:
            self._restart(Crash())
        if not self._open and not self._jobs:
            self._compare_store_with_object(self._processes[-1].actor)

    def _compare_store_with_object(self, actor: object) -> None:
        """Every call is answered, so the store must hold the whole live object. A later call could hide a loss."""
        live = getattr(wrappers.instance_of(actor), "live", None)
        if live is None or live.is_discarded or live.has_background_work:
            return
        with mock.patch.object(Calls, "wait", WAIT_WITHOUT_FAULTS):
            store, keys = kv.connect(), live.current.keys
            prefix = keys.prefix(ActorManifest.decode(store.get(keys.manifest)).attributes_subtree)
            stored = {key.removeprefix(prefix): value for key, value in store.scan_iter(prefix)}
        saved: dict[str, Any] = {}
        ChangeTracker("", StateCodec(live.actor, allow_pickle=True, timeout_s=0), stored).load(saved)
        self._seen["comparisons of the store with the object"] += 1
        in_memory = saved_attributes(live.actor, self._subject.transient)
        assert fingerprint(saved, live.actor) == fingerprint(in_memory, live.actor), "the store differs from the object"

    def _begin(self, step: Send) -> None:
        self._calls.append(call := Call(len(self._calls), step.method, step.arguments))
        self._seen["calls that overlap"] += bool(self._open)
        self._ways[call.number] = step.way
        self._open.append(call)
        self._send(call)

    def _restart(self, crash: Crash) -> None:
        if crash.lost:
            self._open = self._answered[-crash.lost :] + self._open
            del self._answered[-crash.lost :]
        while True:
            self._kill()
            self._seen["crashes with open calls"] += bool(self._open)
            self._processes.append(process := Process(self._wake))
            self.history.append(Epoch())
            self._is_held, self._is_starting = False, True
            with contextlib.suppress(durable.Exited), self._as_ray(process):
                process.actor = self._class(*self._subject.constructor_arguments(is_durable=True))
                repr(process.actor)
            self._settle()
            self._is_starting = False
            while self._late and not process.is_dead:
                with contextlib.suppress(RaftActorsError):
                    self._late.pop()()
            for call in self._open[:: -1 if crash.is_reversed else 1]:
                if not process.is_dead:
                    self._send(call)
                    self._settle()
            if not process.is_dead:
                return

    def _resume(self, old: Process, step: Send) -> None:
        """The old process must not answer its new call, unless the method has `kv.stale`. If the process commits
        anything, the later results show that."""
        method = getattr(getattr(self._class, step.method), wrappers.WRAPPED, None)
        if old.actor is None or old.is_resumed or method is None or method.is_stale:
            return
        self._seen["calls of a paused process"] += 1
        old.is_dead, old.is_resumed = False, True
        with mock.patch.multiple(self, _processes=[old], history=[Epoch()], _fault=None, _is_held=False):
            self._send(Call(STRAY, step.method, step.arguments))
            self._settle()
            self._kill()
        assert not self._stray_answers, f"a replaced process has answered {step} with {self._stray_answers}"

    def _as_ray(self, process: Process) -> contextlib.AbstractContextManager[None]:
        return process.loop.running() if self._subject.is_async else contextlib.nullcontext()

    def _kill(self) -> None:
        """Returns when the dead process has no job left."""
        for process in self._processes:
            process.is_dead = True
        with self._changed:
            self._waiting = None
            self._changed.notify_all()
            assert self._changed.wait_for(lambda: not self._jobs, PATIENCE_S), "the background thread hangs"

    def _send(self, call: Call) -> None:
        process = self._processes[-1]
        self.history[-1].events.append(call)
        arguments, way = copy.deepcopy(call.arguments), self._way_of(call)
        self._seen[f"calls as a {way}"] += 1

        def look_up_and_call(actor: object) -> Any:
            result = getattr(actor, call.method)(*arguments)
            return "a coroutine, which has not run" if discard_coroutine(result) else result

        async def run_blocking() -> Any:
            start = self._class.__ray_call__ if way == "function" else lambda actor, job: _beside_the_loop(job, actor)
            with mock.patch.object(self, "_is_blocked", True):
                result = start(process.actor, look_up_and_call)
                return await result if inspect.isawaitable(result) else result

        async def run() -> None:
            try:
                result = (
                    getattr(self._class, call.method)(process.actor, *arguments) if way == "task" else run_blocking()
                )
                answer = oracle.returned(await result if inspect.isawaitable(result) else result)
            except Exception as error:
                answer = self._answer_of(error)
                bool(process.actor)
            self._deliver(process, call, answer)

        if self._subject.is_async:
            durable.call(f"task-{call.number}", process.loop.create_task, run())
        else:
            with contextlib.suppress(StopIteration, durable.Exited):
                durable.call(f"task-{call.number}", run().send, None)

    def _way_of(self, call: Call) -> str:
        """The other ways need a sync method, and block the driver's thread, so nothing else may be waiting for it."""
        is_sync = not inspect.iscoroutinefunction(getattr(self._subject.cls, call.method, None))
        return self._ways.get(call.number, WAYS[0]) if is_sync and self._open == [call] and not self._jobs else WAYS[0]

    def _answer_of(self, error: Exception) -> oracle.Answer:
        if isinstance(error, kv.Interrupted):
            return oracle.INTERRUPTED
        if isinstance(error, kv.NoQuorum | kv.Conflict) and error.outcome == "not_done":
            return oracle.NOT_DONE
        return oracle.raised(error)

    def _deliver(self, process: Process, call: Call, answer: oracle.Answer) -> None:
        if call.number == STRAY and not process.is_dead:
            self._stray_answers.append(answer)
        if process.is_dead or process.is_resumed:
            return
        self._open.remove(call)
        self._seen[answer[0]] += 1
        epoch = self.history[-1]
        if answer == oracle.NOT_DONE:
            assert self._rejected_in is not None, f"{call} has failed, and the store has rejected nothing"
            epoch.events[0] = Carried(tuple(each for each in epoch.events[0].calls if each != call))
            epoch = self._rejected_in
        else:
            self._answered.append(call)
        epoch.answers[call.number] = answer

    # -- taking turns -------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _settle(self) -> None:
        """Runs the loop and the background thread in turns, until both wait for the script."""
        process = self._processes[-1]
        while not process.is_dead:
            with self._changed:
                is_quiet = self._changed.wait_for(lambda: self._waiting or not self._jobs, PATIENCE_S)
                assert is_quiet, "the background thread hangs"
            if process.is_dead:
                break
            if process.loop._ready:
                process.loop.run_ready()
            elif not self._jobs:
                self.history[-1].events.append(Idle(frozenset(self.history[-1].answers)))
                if self._rejected_in is None:
                    return
                self._rejected_in = None
                self._begin(Send("describe"))  # the object may be built only for the next call: let that be now
            elif self._is_held and self._waiting == "request":
                return
            else:
                with self._changed:
                    self._waiting = None
                    self._changed.notify_all()

    def _wait_for_turn(self, process: Process, what: Literal["job", "request"]) -> None:
        with self._changed:
            if not (process.is_dead or self._is_starting or self._is_blocked):
                self._waiting = what
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._waiting is None)

    def submitting(self, submit: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps `BackgroundThread.submit`."""

        def counted(thread: BackgroundThread, job: Callable[[], None]) -> Any:
            process = getattr(self._local, "process", None) or self._processes[-1]

            def in_turn() -> Any:
                self._local.process = process
                self._wait_for_turn(process, "job")
                return job()

            def ended() -> None:
                with self._changed:
                    self._jobs -= 1
                    self._changed.notify_all()

            with self._changed:
                self._jobs += 1
            future = submit(thread, in_turn)
            submit(thread, ended)  # after the callbacks of the future
            return future

        return counted

    # -- the network --------------------------------------------------------------------------------------------------

    def intercepting(self, wait: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps `Calls.wait`."""

        def intercepted(calls: Calls, request: Any, *args: Any, **kwargs: Any) -> Any:
            process = getattr(self._local, "process", None) or self._processes[-1]
            if threading.current_thread() is not self._thread:
                self._wait_for_turn(process, "request")
            if process.is_dead:
                raise durable.Exited
            return self._carry(process, lambda: wait(calls, request, *args, **kwargs), request.read is None)

        return intercepted

    def _carry(self, process: Process, send: Callable[[], Any], is_write: bool) -> Any:
        fault = self._fault
        if fault is None or not (is_write or fault.kind in CRASHES):
            return send()
        if fault.skip or (fault.kind == "rejected" and self._is_starting):
            self._fault = Fault(fault.kind, max(0, fault.skip - 1))
            return send()
        self._fault = None
        self._seen[f"{fault.kind}, at {'a start' if self._is_starting else 'a write' if is_write else 'a read'}"] += 1
        if fault.kind == "rejected":
            self._rejected_in = self.history[-1]
            arrived = {event.number for event in self._rejected_in.events if isinstance(event, Call)}
            arrived |= {each.number for each in getattr(next(iter(self._rejected_in.events), None), "calls", ())}
            self.history.append(Epoch([Carried(tuple(each for each in self._open if each.number in arrived))]))
            return durable.down(send)
        if fault.kind not in CRASHES:
            return (durable.answer_lost if fault.kind == "answer lost" else durable.request_lost)(send)
        if fault.kind == CRASHES[1]:
            with contextlib.suppress(RaftActorsError):
                send()
        elif fault.kind == CRASHES[2]:
            self._late.append(send)
        process.is_dead = True
        raise durable.Exited


async def _beside_the_loop(function: Callable[..., Any], *args: Any) -> Any:
    """Plays another thread, while the loop stands still."""
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        return function(*args)
    finally:
        asyncio._set_running_loop(loop)


@contextlib.contextmanager
def _driving(driver: Driver) -> Iterator[None]:
    hosts = durable.DurableRig(None)
    with (
        memory_store(),
        mock.patch.object(ray_methods, "in_own_thread", _beside_the_loop),
        mock.patch.object(wrappers, "choose_process", hosts.choose_process),
        mock.patch.object(Calls, "wait", driver.intercepting(Calls.wait)),
        mock.patch.object(BackgroundThread, "submit", driver.submitting(BackgroundThread.submit)),
    ):
        yield


_SCRIPT_NUMBERS = itertools.count(1)


def history_of(subject: Subject, script: Sequence[Step], seen: Counter[str], cls: type | None = None) -> list[Epoch]:
    """Runs the script on the subject's durable class, or on `cls`. `seen` counts what has happened."""
    if next(_SCRIPT_NUMBERS) % 10 == 0:
        gc.collect()  # a start may search all objects, also the garbage of earlier scripts
    driver = Driver(subject, cls or subject.durable(), seen)
    with _driving(driver):
        driver.run(script)
    return driver.history
