"""A user's function in a simulation: its arguments, its result, and a new process after each kill."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from ray.exceptions import WorkerCrashedError
from ray.remote_function import RemoteFunction

from raft_actors.cluster.caller.group import AsyncGroup, Group
from raft_actors.errors import ConfigError, WrongArgumentType
from raft_actors.kv.client import AsyncClient, Client
from raft_actors.kv.recipes.election import AsyncElection, Election
from raft_actors.kv.recipes.handle import Handle
from raft_actors.simulation.ray_calls import internals
from raft_actors.simulation.tasks.files import STEP_S
from raft_actors.simulation.tasks.process import TaskProcess, ending_as_on_ray, requester_of
from raft_actors.simulation.tasks.retries import TASK_RETRIES, USED_UP, Retries, with_reason
from raft_actors.simulation.virtual_time import VirtualTime

RETRY_US: Final = 1000
"""From an exception to the next attempt."""


def plain_function(function: Any) -> Callable[..., Any]:
    """Returns the function behind `@ray.remote`, or else the argument. Raises `WrongArgumentType`."""
    plain, remote = function, getattr(function, "remote", function)
    if getattr(remote, "__globals__", {}).get("__name__") in ("ray.remote_function", "ray.actor"):
        plain = getattr(remote, "__wrapped__", None) if inspect.isfunction(remote) else None
    if inspect.iscoroutine(function):
        function.close()  # or Python would warn that it was never awaited
    if not callable(plain):
        raise WrongArgumentType(
            f"{function!r:.80} is not a function: pass the function itself, without .options, as in sim.task(work, 7). "
            "For an actor, pass a function that creates it and calls it"
        )
    return cast("Callable[..., Any]", plain)


def stated_retries(function: Any) -> Retries | None:
    """Returns None for a plain function. Without `max_retries`, only retries after exceptions have Ray's limit."""
    if not isinstance(function, RemoteFunction):
        return None
    options = internals.stated_options(function)
    exceptions, limit = options.get("retry_exceptions") or False, options.get("max_retries")
    return Retries((TASK_RETRIES if exceptions else -1) if limit is None else limit, exceptions)


class SimulatedTask:
    """Starts the function at once. `connect` and `ray` are those of `TaskProcess`.

    A plain function has no `retries`, and starts again however often it is killed. The task of a remote call has no
    result: its function delivers that itself, and `give_up` gets the reason when a death leaves no retry.
    """

    def __init__(
        self,
        time: VirtualTime,
        label: str,
        function: Callable[..., Any],
        connect: Callable[..., Any],
        ray: Any,
        *,
        arguments: Sequence[Any] = (),
        retries: Retries | None = None,
        give_up: Callable[[str], object] | None = None,
        at_most_once: bool = False,
    ) -> None:
        self.is_plain, self.is_remote = retries is None, give_up is not None
        self._retries = Retries(0) if at_most_once else retries or Retries(-1)  # a remote call spends these too
        self._all_retries = replace(self._retries)
        self._give_up = give_up or (lambda reason: self._end(None, with_reason(WorkerCrashedError(), reason)))
        self._was_hit = False
        """Whether an injected kill has spent one of the retries."""
        self.cause_of_death = ""
        """Of the latest process that has died."""
        self._time = time
        self._function = function
        self._arguments = [copier(each) for each in arguments]
        self._new_process = partial(TaskProcess, time, label, self._main, connect, ray)
        self._outcome: asyncio.Future[tuple[Any, BaseException | None]] = time.loop.create_future()
        self.has_begun = False
        self.has_ended = False
        """Whether the function has returned or raised, or the task was cancelled."""
        self.processes = [self._new_process()]
        """All but the last were killed."""

    @property
    def process(self) -> TaskProcess:
        return self.processes[-1]

    # -- faults. They take a `ProcessKind` like those of a member, although a task has only one process. ---------------

    def kill(self, kind: object) -> None:
        self._was_hit |= self.process.is_alive
        if not self.has_ended:
            for failed in self.process.loop.unread_failures():
                failed.exception()  # the task might still have read it, as `gather(return_exceptions=True)` does
        self.lose_process()

    def pause(self, kind: object) -> None:
        self.process.pause()

    def resume(self, kind: object) -> None:
        self.process.resume()

    def restart(self) -> None:
        if not self.has_ended and not self.process.is_alive:
            self.processes.append(self._new_process())

    def submit_again(self) -> None:
        """Starts a task that has ended, with all its retries."""
        self._retries, self._outcome = replace(self._all_retries), self._time.loop.create_future()
        self.has_ended = self._was_hit = False
        self.restart()

    def lose_process(self) -> None:
        """Kills the process, which spends a retry."""
        if self.process.is_alive:
            is_final = not self.has_ended and not self._retries.spend()
            self.cause_of_death = self.describe_death(is_final=is_final)
            if is_final:
                self._give_up(self.cause_of_death)
                self.has_ended = True
            self.process.kill()

    def describe_death(self, *, is_final: bool) -> str:
        """`is_final`: whether the death ends the task, or one of its calls."""
        death = f"the process of {self.process.label!r} has died"
        return f"{death}, and {USED_UP}" if is_final and self._was_hit else death

    # -- the result ---------------------------------------------------------------------------------------------------

    def cancel(self, reason: str = "it was cancelled") -> None:
        """Kills the task permanently, unless its function has ended."""
        if not self.has_ended:
            self.has_ended, self.cause_of_death = True, reason
            self.process.kill()

    async def result(self) -> Any:
        value, error = await self._outcome
        if error is not None:
            raise error
        return value

    def _main(self, process: TaskProcess) -> None:
        if not process.is_alive:  # it was killed before its first turn
            return
        self.has_begun = True
        value, error = None, None
        try:
            with contextlib.nullcontext() if self.is_plain or self.is_remote else ending_as_on_ray(is_method=False):
                value = self._call(process)
            if (process.ray.outside or not process.ray.batch_writes) and not self.is_remote:
                process.wait_until(None, STEP_S)  # as before a reply, a kill can follow the last change
        except BaseException as failure:
            error = failure
        if not process.is_alive:
            return
        if error is not None and self.is_remote:  # no error of the user's comes this far, and nobody would see it
            process.errors.append(error)
        elif error is not None and self._retries.spend_on(error):
            process.after(RETRY_US, self._main, process)
        else:
            self._end(value, error)
            process.ray.disconnect(process)

    def _end(self, value: Any, error: BaseException | None) -> None:
        self.has_ended = True
        if not self._outcome.cancelled():
            self._outcome.set_result((value, error))

    def _call(self, process: TaskProcess) -> Any:
        try:
            value = self._function(*(copy(process) for copy in self._arguments))
            if inspect.iscoroutine(value):
                value = process.asyncio_run(value)
        except SystemExit as ending:  # it would end the whole program, perhaps with the code of a success
            raise RuntimeError(
                f"the task {process.label!r} called sys.exit(): let it return, or kill it with sim.faults.kill"
            ) from ending
        if inspect.isgenerator(value) or inspect.isasyncgen(value):
            raise ConfigError(
                f"the task {process.label!r} returned a generator, whose body has not run: pass a function that "
                "iterates over it"
            )
        return value


def copier(argument: Any) -> Callable[[TaskProcess], Any]:
    """Returns what gives a process this argument. As on Ray, it gets its own copy of a client, or of a handle such as
    a queue. Raises `ConfigError` for a client of a real store."""
    match argument:
        case Client() | Group() | AsyncGroup():
            requester = requester_of(argument)
            if not requester.runtime.is_simulated:
                raise ConfigError(
                    "a task was given a client of a store that is not simulated, so no fault would hit its calls: "
                    "pass a client from sim.connect"
                )
            if isinstance(argument, Client):
                requests = argument._requests
                options = {"consistency": requests.consistency, "allow_pickle": requests.allow_pickle}
                return lambda process: process.connect(Client, timeout_s=requester.timeout_s, **options)
            group = partial(TaskProcess.connect, kind=Group, timeout_s=requester.timeout_s)
            if isinstance(argument, Group):
                return partial(group, consistency=argument._consistency)
            return lambda process: group(process, consistency=argument._consistency).aio
        case AsyncClient() | Handle() | Election() | AsyncElection():
            make, parts, *states = cast("tuple[Any, ...]", argument.__reduce__())
            return partial(_rebuild, make, [copier(part) for part in parts], states)
        case _:
            return lambda _: argument


def _rebuild(make: Any, parts: list[Callable[[TaskProcess], Any]], states: list[Any], process: TaskProcess) -> Any:
    """Does what unpickling does with the result of `__reduce__`."""
    copy = make(*(part(process) for part in parts))
    for state in states:
        vars(copy).update(state)
    return copy
