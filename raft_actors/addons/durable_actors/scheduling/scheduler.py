"""Interleaves a durable actor's calls and asyncio tasks, and knows at each moment whose code is running.

A commit has to know which call made which change. So the `Scheduler` drives each coroutine itself, one *step* at a
time: a step is the code between two suspensions. Each step takes the actor's mutex, and is announced to the
`StepObserver` (commit/live.py). For example:

1. Call A begins a step, and sets `self.x = 1`.
2. A awaits, which ends the step and releases the mutex.
3. Call B begins a step. Before B's code runs, the observer makes a dirty check, and notes A as the author of `x`.

A task factory on the event loop makes the scheduler drive the tasks that a method starts, too.

A context variable holds a `Scope`, which names the call to which the running code belongs. Tasks inherit the scope. A
task that outlives its call is *background work*. A task is *foreign* if its coroutine does not refer to the actor, like
the task of a client library.

    the running code                               has the mutex
    an ordinary async method, and its tasks        for each step, so calls overlap as in the plain class
    a method with `@kv.exclusive`, and its tasks   from the method's beginning to its end, across suspensions: a *hold*
    background work that is not foreign            for each step
    background work that is foreign                not for its own steps

When a failed commit discards the object, `cancel_all` cancels the object's running methods and tasks.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import Any, Final, Protocol

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.call_states import CallStage
from raft_actors.addons.durable_actors.scheduling.mutex import BodyMutex
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Suspending


class StepObserver(Protocol):
    """Learns whose code runs, so that it can tell whose changes a dirty check has found."""

    def before_step(self, call: ActorCall) -> None:
        """Called before each step of `call`, with the mutex held."""

    def after_step(self) -> None:
        """Called at the end of a step, before the mutex is released."""

    def note_unscheduled(self) -> None:
        """Called before code that runs without the mutex, and that may change the state."""


class _NoObserver:
    """Observes a discarded object, which has no further dirty check."""

    def before_step(self, call: ActorCall) -> None:
        pass

    def after_step(self) -> None:
        pass

    def note_unscheduled(self) -> None:
        pass


@dataclass(slots=True)  # never changed; a frozen class would take three times as long to create
class Scope:
    """The call, the hold and the `kv.once` methods to which the running code belongs. Its tasks inherit the scope."""

    call: ActorCall
    hold: object | None = None
    """A token that identifies the hold to which the code belongs; None: the code belongs to none."""
    once_ids: frozenset[str] = frozenset()
    """The ids of the `once` methods that the code is in."""


@dataclass(slots=True)
class _TaskDetails:
    """What the scheduler knows of an asyncio task: the user's coroutine, and the call in which the task began."""

    coroutine: Coroutine[Any, Any, Any]
    call: ActorCall
    is_foreign: bool
    """Whether the coroutine does not refer to the actor, like the task of a client library."""

    @property
    def belongs_to_open_call(self) -> bool:
        return self.call.is_open and not self.call.is_background


class Scheduler:
    """Schedules the steps of one durable object. A body is the user's code of a method that runs as a call."""

    def __init__(self, actor: object, observer: StepObserver, *, is_async: bool) -> None:
        self.mutex: Final = BodyMutex(is_used_on_a_loop=is_async)
        self.background: Final = ActorCall(f"the background work of {type(actor).__name__}", stage=CallStage.BACKGROUND)
        """The call that stands for all background work."""
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop on which an async object's code has run last."""
        self.generators: Final[dict[ActorCall, Any]] = {}
        """The generators of the open *streams*, the calls of generator methods. calls/streams.py fills this dict."""
        self._is_async = is_async
        self._actor: Callable[[], object] = lambda: actor
        """Returns the user's object. `detach` replaces this function by one that does not keep the object alive."""
        self._observer = observer
        self._present_scope: ContextVar[Scope | None] = ContextVar("durable call", default=None)
        self._background_scope = Scope(self.background)
        """The scope of code that has inherited none."""

        # Who has the mutex.
        self._step_thread_id: int | None = None
        """The thread that runs the present step."""
        self._hold: object | None = None
        """The token of the hold that has the mutex now; None: there is no hold."""

        # The running asyncio tasks.
        self._body_tasks: dict[asyncio.Task[Any], _TaskDetails] = {}
        """The tasks in which Ray runs the async methods, while their bodies run."""
        self._started_tasks: dict[asyncio.Task[Any], _TaskDetails] = {}
        """The running tasks that the object's code has started."""
        self._cancelled: set[ActorCall] = set()
        """The calls whose bodies `cancel_all` has cancelled."""
        self._is_discarded = False
        """Whether `cancel_all` was called. Bodies and tasks that begin later are cancelled too, except tasks that do
        not refer to the actor."""

    # -- to what the running code belongs -----------------------------------------------------------------------------

    @property
    def scope(self) -> Scope:
        return self._present_scope.get() or self._background_scope

    @property
    def has_scope(self) -> bool:
        """Whether the running code has set or inherited a scope of this object, and so is the object's own code."""
        return self._present_scope.get() is not None

    @property
    def call(self) -> ActorCall:
        """The call to which the running code belongs. A task that outlives its call is background work."""
        call = self.scope.call
        return call if call.stage.is_open else self.background

    def holds_mutex(self) -> bool:
        """Whether the running code has the mutex: as a part of the present hold, or else as the present step."""
        if self._hold is not None:
            return self.scope.hold is self._hold
        return self._step_thread_id == threading.get_ident()

    def is_in_hold(self) -> bool:
        """Whether the running code is part of the hold that has the mutex now, so that no other call can run."""
        return self._hold is not None and self.scope.hold is self._hold

    def is_step_thread(self) -> bool:
        """Whether this thread runs the present step. A thread of `asyncio.to_thread` inherits the scope of a hold, so
        `holds_mutex` is true there, but this is false."""
        return self._step_thread_id == threading.get_ident()

    def scoped(self, scope: Scope) -> _Scoped:
        """Returns a context manager whose block runs in this scope. This scheduler drives the tasks that the block
        starts."""
        self._install_task_factory()
        return _Scoped(self, scope)

    def _install_task_factory(self) -> None:
        loop = cpython.running_loop()
        if loop is None:
            return
        self.loop = loop if self._is_async else None
        factory = loop.get_task_factory()
        if not isinstance(factory, _TaskFactory):
            loop.set_task_factory(_TaskFactory(factory))

    # -- the running tasks ---------------------------------------------------------------------------------------------

    def _all_tasks(self) -> list[_TaskDetails]:
        """Returns the bodies and the tasks that they have started. The dicts are copied first, here and below, because
        the event loop may change them while another thread asks."""
        return [*self._body_tasks.copy().values(), *self._started_tasks.copy().values()]

    def coroutines(self) -> list[Any]:
        """Returns the coroutines and generators of the object's calls and tasks. A dirty check looks in them for the
        holders of locks, and a start for saved objects that `__init__` has handed to a task."""
        coroutines = [task.coroutine for task in self._all_tasks()]
        return [*coroutines, *self.generators.copy().values()]

    def open_calls(self) -> list[ActorCall]:
        """Returns the async calls and the streams whose bodies have begun and not ended. If a thread without a scope
        invokes a method, commit/live.py counts all these calls as possible authors of the thread's changes."""
        async_calls = [body.call for body in self._body_tasks.copy().values()]
        streams = list(self.generators.copy())
        return async_calls + streams

    def tasks_of(self, call: ActorCall) -> dict[asyncio.Task[Any], Any]:
        """Returns the task of the call's body and those that the call has started, each with its coroutine."""
        tasks = self._body_tasks | self._started_tasks
        return {task: details.coroutine for task, details in tasks.items() if details.call is call}

    def coroutines_stopped_by(self, call: ActorCall) -> list[Any]:
        """Returns the coroutines and generators that cannot continue while this call keeps the mutex. If one of them
        holds a lock for which the call waits, that is a deadlock (messages/lock_waits.py)."""
        stopped = []
        for task in self._all_tasks():
            # A task that does not refer to the actor needs the mutex only while its call is open (`_needs_mutex`).
            needs_mutex = not task.is_foreign or task.belongs_to_open_call
            if needs_mutex and task.call is not call:
                stopped.append(task.coroutine)
        return [*stopped, *self.generators.copy().values()]

    def task_starters(self) -> list[ActorCall]:
        """Returns the calls that have started the running tasks which refer to the actor."""
        return [task.call for task in self._started_tasks.copy().values() if not task.is_foreign]

    @property
    def has_tasks(self) -> bool:
        return bool(self._started_tasks)

    # -- steps and holds ----------------------------------------------------------------------------------------------

    async def acquire_for_step(self, waiter: CallWaiter, name: str) -> None:
        """Acquires the mutex, and begins a step of the running code. `name`: what the log calls that code."""
        await self.mutex.acquire(waiter, name)
        self.begin_step()

    def begin_step(self) -> None:
        """Notes that a step begins in this thread, and tells the observer. The caller has acquired the mutex."""
        self._step_thread_id = threading.get_ident()
        self._observer.before_step(self.call)

    @contextlib.contextmanager
    def as_holder(self) -> Iterator[None]:
        """Marks this thread as the holder of the mutex, which it has acquired, without beginning a step. A dirty check
        needs that, because `__getstate__` may invoke the actor's methods."""
        self._step_thread_id = threading.get_ident()
        try:
            yield
        finally:
            self._step_thread_id = None

    def end_step(self) -> None:
        """Ends the step and releases the mutex, unless a hold keeps it."""
        if self._hold is None and self._step_thread_id == threading.get_ident():
            self._step_thread_id = None
            try:
                self._observer.after_step()
            finally:
                self.mutex.release()

    def hold(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context manager that keeps the mutex until its block ends, even across awaits. The running step
        must have the mutex already."""
        if self._hold is not None:
            return contextlib.nullcontext()
        self._install_task_factory()
        outer = self.scope
        token = object()
        return _Hold(self, Scope(outer.call, token, outer.once_ids))

    def pause(self) -> object | None:
        """Releases the mutex in the middle of a body, even during a hold, as between two items of a generator
        (calls/progress.py). Returns the hold's token for `resume`, or None if there is no hold."""
        hold = self._hold
        self._hold = None
        self.end_step()
        return hold

    async def resume(self, waiter: CallWaiter, hold: object | None) -> None:
        """Acquires the mutex again after `pause`. If the call is cancelled meanwhile, the cancellation is raised only
        once the mutex is acquired, because the body's `except` and `finally` blocks may change the state."""
        stop: BaseException | None = None
        while True:
            try:
                await self.mutex.acquire(waiter, self.call.name, self.call)
                break
            except (asyncio.CancelledError, KeyboardInterrupt) as failure:
                stop = failure
        self._hold = hold
        self.begin_step()
        if stop is not None:
            raise stop

    # -- coroutines ---------------------------------------------------------------------------------------------------

    async def run_body[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs the body of an async method. The caller has begun the first step, and so has the mutex. When the body
        ends, the caller has the mutex again, and can run the call's last dirty check."""
        task = asyncio.current_task()
        call = self.scope.call
        assert task is not None
        self._body_tasks[task] = _TaskDetails(coroutine, call, is_foreign=False)
        if self._is_discarded:  # another thread has called `cancel_all` since this step began
            self._cancel_soon(task)
        try:
            return await self._steps(coroutine, call.name)
        finally:
            del self._body_tasks[task]
            if call in self._cancelled:
                # Take back the cancellation by `cancel_all`, because the call may run again in this task.
                remaining_cancellations = task.uncancel()
                if remaining_cancellations:  # the caller has cancelled the call too, so `has_cancelled` must be false
                    self._cancelled.remove(call)
            del task  # the task will hold the body's exception, whose traceback holds this frame

    async def run_task[T](self, coroutine: Coroutine[Any, Any, T], *, is_foreign: bool = False) -> T:
        """Runs a coroutine that does not have the mutex yet, such as that of a new task, step by step."""
        name = getattr(coroutine, "__qualname__", "a task")
        # With asyncio's eager task factory, a task begins inside its parent's step. Let that step end first.
        if self.holds_mutex() and not self.is_in_hold():
            await asyncio.sleep(0)
        if self._needs_mutex(is_foreign):
            await self.acquire_for_step(Suspending(), name)
        try:
            return await self._steps(coroutine, name, is_foreign=is_foreign)
        finally:
            self.end_step()

    @types.coroutine
    def _steps[T](
        self, coroutine: Coroutine[Any, Any, T], name: str, *, is_foreign: bool = False
    ) -> Generator[Any, None, T]:
        """Does what `await coroutine` does, and gives the mutex up while the coroutine is suspended."""
        thrown: BaseException | None = None
        while True:
            # Run one step, up to the coroutine's next suspension.
            try:
                awaited = coroutine.send(None) if thrown is None else coroutine.throw(thrown)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]
            except BaseException:
                awaited = thrown = None  # either may hold the exception, whose traceback holds this frame
                raise

            # Without the mutex, let the asyncio task wait for what the coroutine awaits.
            self.end_step()
            try:
                thrown = yield awaited
            except GeneratorExit:
                coroutine.close()
                raise
            except BaseException as failure:  # the task passes on a cancellation, or the exception of `awaited`
                thrown = failure

            # Get the mutex back for the next step.
            while self._needs_mutex(is_foreign):
                try:
                    yield from self.acquire_for_step(Suspending(), name).__await__()
                except asyncio.CancelledError as cancelled:  # throw it in later: `finally` blocks need the mutex too
                    thrown = cancelled

    def _needs_mutex(self, is_foreign: bool) -> bool:
        """Whether the running code must acquire the mutex before its next step. Background work that does not refer to
        the actor need not, because a method that keeps the mutex may be waiting for that work."""
        if self.holds_mutex():
            return False
        if is_foreign and self.call.is_background:
            self._observer.note_unscheduled()
            return False
        return True

    def adopt(
        self, coroutine: Coroutine[Any, Any, Any], create: Callable[[Any], asyncio.Task[Any]]
    ) -> asyncio.Task[Any]:
        """Creates the task for a coroutine that the object's code starts, so that this scheduler drives the coroutine.
        `create`: makes a task as the event loop would without `_TaskFactory`."""
        is_foreign = not _refers_to(coroutine, self._actor())
        task = create(self.run_task(coroutine, is_foreign=is_foreign))
        self._started_tasks[task] = _TaskDetails(coroutine, self.scope.call, is_foreign)
        task.add_done_callback(self._forget, context=Context())
        if self._is_discarded and not is_foreign:
            self._cancel_soon(task)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        # A task that is cancelled before its first step never starts the user's coroutine. Closing the coroutine
        # prevents Python's warning that it was never awaited.
        self._started_tasks.pop(task).coroutine.close()

    # -- the end of the object ----------------------------------------------------------------------------------------

    def cancel_all(self, constructor: ActorCall, *, has_neighbours: bool) -> None:
        """Cancels the running bodies, and the tasks that belong to this object. Any thread may call this.

        A task that refers to the actor is always cancelled. Any other task is cancelled only if `__init__`
        (`constructor`) or an open call has started it.

        `has_neighbours`: whether other durable objects share the process, as entities do. A task that does not refer to
        the actor is then never cancelled, because it may serve all of them, like the task of a shared HTTP client."""
        self._is_discarded = True
        for task, details in (*self._body_tasks.copy().items(), *self._started_tasks.copy().items()):
            has_own_starter = details.call is constructor or details.belongs_to_open_call
            serves_only_this_object = has_own_starter and not has_neighbours
            if not details.is_foreign or serves_only_this_object:
                self._cancel_soon(task)

    def detach(self, actor: Callable[[], object]) -> None:
        """Stops keeping the discarded object alive. `actor`: returns the object, without holding it."""
        self._actor = actor
        self._observer = _NoObserver()
        self.background.failure = None

    def _cancel_soon(self, task: asyncio.Task[Any]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            task.get_loop().call_soon_threadsafe(self._cancel, task, context=Context())

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        """Runs on the task's event loop. A body that has ended since `_cancel_soon` is left alone. A body is cancelled
        at most once, because `run_body` takes back one cancellation."""
        if task in self._body_tasks and self._body_tasks[task].call not in self._cancelled:
            self._cancelled.add(self._body_tasks[task].call)
            task.cancel()
        elif task in self._started_tasks:
            task.cancel()

    def has_cancelled(self, call: ActorCall) -> bool:
        """Whether `cancel_all` has cancelled the call's body, and the call's caller has not. calls/instance.py may then
        run the call again on a new object, instead of passing the cancellation on."""
        return call in self._cancelled


def _refers_to(coroutine: Any, actor: object) -> bool:
    """Whether the actor, or a method of it, is an argument of the coroutine or a variable of its closure."""
    for value in cpython.variables_of_coroutine(coroutine):
        if value is actor:
            return True
        if type(value) is types.MethodType and value.__self__ is actor:
            return True
    return False


_SCHEDULER: Final[ContextVar[Scheduler | None]] = ContextVar("durable scheduler", default=None)
"""The scheduler of the object whose code is running, for the task factory."""


def running_object() -> object:
    """Returns the durable object whose code is running, or None."""
    scheduler = _SCHEDULER.get()
    return None if scheduler is None else scheduler._actor()


class _Scoped:
    """The context manager of `Scheduler.scoped`. It is a class because each call enters up to two of these, and
    `contextlib.contextmanager` would cost several times as much."""

    def __init__(self, scheduler: Scheduler, scope: Scope) -> None:
        self._scheduler = scheduler
        self._scope = scope

    def __enter__(self) -> None:
        self._scope_token = self._scheduler._present_scope.set(self._scope)
        self._scheduler_token = _SCHEDULER.set(self._scheduler)

    def __exit__(self, *_: object) -> None:
        try:
            self._scheduler._present_scope.reset(self._scope_token)
            _SCHEDULER.reset(self._scheduler_token)
        except ValueError:  # the garbage collector closes a coroutine in another context
            return


class _Hold(_Scoped):
    """The context manager of `Scheduler.hold`."""

    def __enter__(self) -> None:
        self._scheduler._hold = self._scope.hold
        super().__enter__()

    def __exit__(self, *_: object) -> None:
        if self._scheduler._hold is self._scope.hold:  # false if `resume` has failed after a `pause`
            self._scheduler._hold = None
        super().__exit__()


class _TaskFactory:
    """Hands each task that a durable object's code starts to its scheduler. Other tasks are created as before."""

    def __init__(self, earlier: Callable[..., asyncio.Future[Any]] | None) -> None:
        """`earlier`: the factory that the event loop had before, if any."""
        self._earlier = earlier

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        def create(wrapped: Any) -> Any:
            if self._earlier is None:
                return asyncio.Task(wrapped, loop=loop, **options)
            return self._earlier(loop, wrapped, **options)

        scheduler = _SCHEDULER.get()
        if scheduler is None or not asyncio.iscoroutine(coroutine):
            return create(coroutine)
        return scheduler.adopt(coroutine, create)
