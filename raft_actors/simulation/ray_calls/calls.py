"""One call of a remote function, of a constructor or of a method: its options, its arguments and its attempts."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from ray.exceptions import TaskCancelledError

from raft_actors.common.signatures import signature_of
from raft_actors.simulation.ray_calls.gate import reject
from raft_actors.simulation.ray_calls.objects import Outcome, Parcel, RayWorker, Ref, calling_worker, failure
from raft_actors.simulation.tasks.process import ProcessEnded, TaskProcess, ending_as_on_ray
from raft_actors.simulation.tasks.retries import Retries

HONOURED: Final = (
    *("max_retries", "retry_exceptions", "num_returns", "max_restarts", "max_task_retries", "max_concurrency"),
    *("name", "namespace", "get_if_exists", "lifetime"),
)
IGNORED: Final = ("num_cpus", "num_gpus", "memory", "accelerator_type", "max_calls", "enable_task_events")
"""As if the cluster were large. So is a `scheduling_strategy` that is a word."""
NOT_AN_ERROR: Final = (ProcessEnded, GeneratorExit)
"""These only unwind a stack at the end of the simulation."""
running_call: Final[ContextVar[RemoteCall | None]] = ContextVar("running_call", default=None)


def checked_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options that are set. Rejects all that are not listed, so also any that a later Ray adds."""
    given = {name: value for name, value in options.items() if value not in (None, "", {}, [])}
    for name, value in given.items():
        is_word = isinstance(value, str)
        is_allowed = is_word if name == "scheduling_strategy" else name in HONOURED + IGNORED
        if not is_allowed or (name == "num_returns" and is_word):
            reject(f"Ray's option {name}={value!r:.60}")
    return given


class RemoteCall:
    """A ref among the arguments stands for its value, unless it is inside another argument."""

    def __init__(
        self, caller: RayWorker, name: str, function: Any, args: Any, kwargs: Any, retries: Retries, result_count: int
    ) -> None:
        """`function` is only examined. A method comes with a placeholder for `self`."""
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            reject(f"the generator {name}", "return a list")
        signature_of(function).bind(*args, **kwargs)
        self.caller, self.name, self.retries = caller, name, retries
        self._keywords = list(kwargs)
        caller.cluster.call_count += 1
        sent = [each if type(each) is Ref else Parcel(each) for each in (*args, *kwargs.values())]
        self._arguments = [Ref(caller, each) if isinstance(each, Parcel) and each.is_large else each for each in sent]
        self._refs = [Ref(caller, call=self) for _ in range(result_count)]
        self.number, self.is_cancelled, self.learns_of_cancel_us = next(caller.cluster.numbers), False, 0
        self.actor: Any = None
        self._running_in: tuple[TaskProcess, asyncio.Task[Any] | None] | None = None
        self._children: list[RemoteCall] = []
        self.backoff_us = 100_000
        """The next pause if the call finds its actor restarting."""
        self.keeps_alive: object = None
        """The actor ends only after its calls."""

    def returned(self) -> Ref | list[Ref] | None:
        """What `.remote()` returns."""
        if (parent := running_call.get()) is not None:
            parent._children.append(self)
        return list(self._refs) if len(self._refs) > 1 else next(iter(self._refs), None)

    def missing_argument(self) -> Ref | None:
        return next((each for each in self._arguments if isinstance(each, Ref) and each._outcome is None), None)

    def when_ready(self, act: Callable[[], object]) -> None:
        if (missing := self.missing_argument()) is None:
            act()
        else:
            missing._when_ready(partial(self.when_ready, act))

    def end(self, outcomes: Sequence[Outcome]) -> None:
        """Also lets go of the values, which may hold an actor's last handle."""
        refs, self._refs, self._arguments, self.keeps_alive = self._refs, [], [], None
        for ref, outcome in zip(refs, outcomes, strict=False):
            ref._end(outcome)

    def fail(self, outcome: Outcome) -> None:
        self.end([TaskCancelledError if self.is_cancelled else outcome] * len(self._refs))

    def cancel(self, *, force: bool, recursive: bool) -> None:
        """Does what `ray.cancel` does, once it has arrived. A call that was sent to a plain actor runs to its end."""
        if self.is_cancelled or not self._refs:
            return
        self.is_cancelled, self.retries.left = True, 0
        for child in self._children if recursive else ():
            child.cancel(force=force, recursive=True)
        process, coroutine = self._running_in or (None, None)
        if self.actor is not None and not self.actor.is_async and self in self.actor.sent:
            self.learns_of_cancel_us = 0 if process else self.caller.process.now_us + 2_000_000  # Ray asks again then
        elif process is None or not process.is_alive:
            self.fail(TaskCancelledError)
            if self.actor is not None:  # later calls may have waited for this one's arguments
                self.actor.send(self.caller)
        elif coroutine is not None:
            process.after(0, coroutine.cancel)
        elif force:
            process.ray.crash(process, "is killed by ray.cancel")
        else:
            process.after(0, self._interrupt)

    def _interrupt(self) -> None:
        if self._running_in is not None:
            raise KeyboardInterrupt

    # -- in the process that runs the call ----------------------------------------------------------------------------

    async def attempt(self, find: Callable[[], Callable[..., Any]]) -> list[Outcome] | None:
        """Runs the function that `find` returns. Returns an outcome for each ref, or None if the call is retried."""
        count, may_retry = len(self._refs), True
        if self.is_cancelled and not count:  # the cancellation has ended the refs
            return []
        is_async = self.actor is not None and self.actor.is_async
        self._running_in = calling_worker().process, asyncio.current_task() if is_async else None
        try:
            with nullcontext() if is_async else ending_as_on_ray(is_method=self.actor is not None), exit_as_a_crash():
                value = self.invoke(function := find())
                value = await value if inspect.iscoroutinefunction(function) else value
            may_retry = False
            if self.is_cancelled and self.actor is not None and not is_async:
                return [TaskCancelledError] * count
            if inspect.isgenerator(value):
                reject(f"the generator that {self.name} returns", "return a list")
            if count > 1 and len(value) != count:
                raise ValueError(f"{self.name} has returned {len(value)} values, but num_returns={count}")
            return [Parcel(each) for each in (value if count > 1 else [value] * count)]
        except NOT_AN_ERROR:
            raise
        except BaseException as error:
            return None if may_retry and self.retries.spend_on(error) else [failure(self.name, error)] * count
        finally:
            self._running_in = None

    def invoke(self, function: Callable[..., Any]) -> Any:
        """This is no coroutine, which would turn the function's `StopIteration` into a `RuntimeError`."""
        worker = calling_worker()
        running_call.set(self)
        values = [x.open() if isinstance(x, Parcel) else x._for_receiver()(worker)._result() for x in self._arguments]
        split = len(values) - len(self._keywords)
        args, kwargs = values[:split], dict(zip(self._keywords, values[split:], strict=True))
        return worker.cluster.run_function(worker.process.label, self.name, function, args, kwargs)


@contextmanager
def exit_as_a_crash() -> Iterator[None]:
    try:
        yield
    except SystemExit:
        process = calling_worker().process
        if process.label in process.ray.actors:
            reject("sys.exit in an actor", "call os._exit for a crash, or ray.kill")
        process.os__exit(1)


def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Runs a coroutine that never awaits anything else, so that blocking and async functions share `attempt`."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("only an async actor has methods that await")
