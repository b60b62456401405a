"""The Ray of one simulation: one node, with as many processors as anybody asks for."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from random import Random
from typing import Any, Final, NoReturn

from ray import ObjectRef
from ray.exceptions import ActorAlreadyExistsError, GetTimeoutError, WorkerCrashedError

from raft_actors.simulation.durations import RangeMs, draw_us
from raft_actors.simulation.event_loop import BUSY_ITERATION_US
from raft_actors.simulation.ray_calls import internals
from raft_actors.simulation.ray_calls.actors import Actor, SimulatedHandle
from raft_actors.simulation.ray_calls.calls import RemoteCall, checked_options, finish, running_call
from raft_actors.simulation.ray_calls.gate import reject
from raft_actors.simulation.ray_calls.objects import Parcel, RayWorker, Ref, calling_worker, loss
from raft_actors.simulation.tasks.process import TaskProcess
from raft_actors.simulation.tasks.retries import TASK_RETRIES, Retries, with_reason
from raft_actors.simulation.tasks.task import SimulatedTask
from raft_actors.simulation.tasks.variables import Variables
from raft_actors.simulation.timeline import SECOND_US
from raft_actors.simulation.virtual_time import VirtualTime

SIMULATED: Final = (
    *("ray.init", "ray.shutdown", "ray.put", "ray.get", "ray.wait", "ray.kill", "ray.get_actor"),
    *("ray.cancel", "ray.get_runtime_context", "function.remote", "Actor.remote"),
)
HOP_MS: Final = (0.2, 2)
"""How long a call or a reply is on its way."""
FIRST_PID: Final = 2**22 + 1
"""Above every real one."""
PROCESSES_MAX: Final = 2000
"""Each has a thread until the simulation ends."""


class _InitResult(ExitStack):
    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        reject(f"ray.init().{name}")


class _RuntimeContext:
    """Like Ray's, it describes the process and the call that ask. The ids are as long as Ray's."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        worker, call = calling_worker(), running_call.get()
        actor = worker.cluster.actors.get(worker.process.label)
        answers: dict[str, Any] = {
            "get_job_id": lambda: f"{worker.job.number:08x}",
            "get_node_id": lambda: f"{1:056x}",
            "get_worker_id": lambda: f"{worker.number:056x}",
            "get_task_id": lambda: call and f"{call.number:048x}",
            "get_actor_id": lambda: actor and f"{actor.number:032x}",
            "get_actor_name": lambda: actor and actor.options.get("name", ""),
        }
        if actor is not None:
            answers["was_current_actor_reconstructed"] = len(actor.task.processes) > 1
            answers["current_actor"] = SimulatedHandle(actor, None, worker)
        if call is not None and not (actor and actor.is_async):
            answers["is_canceled"] = lambda: call.is_cancelled and worker.process.now_us >= call.learns_of_cancel_us
        return answers[name] if name in answers else reject(f"the runtime context's {name}")


class VirtualRay:
    """`add_task` takes a label and the further arguments of `SimulatedTask`, and adds that task to `tasks`."""

    def __init__(
        self, time: VirtualTime, seed: int, restart_ms: RangeMs, tasks: Mapping[Any, SimulatedTask], add_task: Any
    ) -> None:
        self.time, self._restart_ms, self._tasks, self._add_task = time, restart_ms, tasks, add_task
        self._rng = Random(f"{seed}/ray")
        self.numbers, self.call_count = itertools.count(1), 0
        self.outside: dict[int, object] = {}
        """The things of `Simulation.outside`, by their ids."""
        self.batch_writes = True
        """That of `simulate`."""
        self.variables = Variables(self.outside)
        time.before_scenario = self.variables.check
        self.actors: dict[str, Actor] = {}
        """By label."""
        self.names: dict[tuple[str | None, str | None], Actor] = {}
        """The latest actor of each namespace and name. It may have died."""
        self.drivers: set[str] = set()
        """The labels of the plain functions that have used Ray."""
        self.pids: dict[int, TaskProcess] = {}
        self.unsent_replies = Counter[TaskProcess]()
        self._workers: dict[TaskProcess, RayWorker] = {}
        self._label_counts = Counter[str]()
        self._exported: dict[object, Parcel] = {}
        self.run_function: Callable[..., Any] = lambda label, name, code, args, kwargs: code(*args, **kwargs)
        self.on_reply: Callable[[str, str, str, int], object] = lambda callee, caller, name, delay_us: None
        self.on_death: Callable[[str, str], object] = lambda label, words: None
        """Like the two above, this lets `explore` watch. It gets the deaths that the program itself has caused."""

    def call(self, name: str, /, *arguments: Any, **options: Any) -> Any:
        """Answers a call that gate.py has diverted."""
        if name not in SIMULATED:
            reject(name)
        method = getattr(self, "_" + name.removeprefix("ray.").replace(".", "_").lower())
        return method(calling_worker(), *arguments, **options)

    # -- processes ----------------------------------------------------------------------------------------------------

    def hop_us(self) -> int:
        return draw_us(self._rng, HOP_MS)

    def new_label(self, name: str) -> str:
        """Returns "work-1", "work-2" and so on, but no label that is taken."""
        name = "remote-task" if name == "task" else name.strip("<>")  # "task-1" is the first of `Simulation.task`
        self._label_counts[name] += 1
        label = f"{name}-{self._label_counts[name]}"
        return self.new_label(name) if label in self._tasks else label

    def worker_of(self, process: TaskProcess, owner: RayWorker | None = None) -> RayWorker:
        if (worker := self._workers.get(process)) is None:
            worker = self._workers[process] = RayWorker(self, process, owner)
            process.at_kill.append(lambda: worker.end(self._tasks[process.label].cause_of_death))
            if self._tasks[process.label].is_plain:
                self.drivers.add(process.label)
        return worker

    def disconnect(self, process: TaskProcess) -> None:
        """A driver's tasks and actors end with its job. A worker stays, like an idle one on Ray."""
        if process.label in self.drivers and (worker := self._workers.pop(process, None)) is not None:
            worker.end("it was the driver")

    def start_process(
        self, label: str, owner: RayWorker, main: Any, retries: Retries, give_up: Any, is_detached: bool = False
    ) -> SimulatedTask:
        """`main` gets the worker of each new process. `retries` and `give_up` are those of `SimulatedTask`."""

        def run() -> None:
            process = self._tasks[label].process
            process.pid = FIRST_PID + len(self.pids)
            self.pids[process.pid] = process
            worker = self.worker_of(process, owner)
            worker.is_detached |= is_detached  # before the first wait, during which the job may end
            if worker.job.process.label in self.drivers:
                worker.job.owned[worker.end_with_job] = None
            process.wait_until(None, self.hop_us() / SECOND_US)
            main(worker)

        self._add_task(label, run, retries=retries, give_up=give_up)
        return self._tasks[label]

    def export(self, key: object, code: Callable[[], Any]) -> Parcel:
        """Like Ray, copies a function or a class, with its globals and its closure, at its first use."""
        if self._label_counts.total() >= PROCESSES_MAX:
            reject(f"a program with more than {PROCESSES_MAX:,} tasks and actors", "give it a smaller input")
        if key not in self._exported:
            self._exported[key] = Parcel(code())
        return self._exported[key]

    def reply(self, call: RemoteCall, deliver: Callable[[], object]) -> None:
        """The reply takes time to leave the process, so a kill can come between a call's effects and its result."""
        process = calling_worker().process

        def send() -> None:
            self.unsent_replies[process] -= 1
            if process.is_alive:  # the end of the simulation runs the events of the dead too
                deliver()

        self.on_reply(process.label, call.caller.process.label, call.name, delay_us := self.hop_us())
        self.unsent_replies[process] += 1
        process.after(delay_us, send)

    def crash(self, process: TaskProcess, words: str) -> None:
        """A death that is the program's own doing, and no fault."""
        if process.is_alive:
            self.on_death(process.label, words)
            task = self._tasks[process.label]
            task.lose_process()
            self.time.after(draw_us(self._rng, self._restart_ms), task.restart)

    # -- Ray's functions. Each gets the calling worker, and then the arguments of its namesake. ------------------------

    def _init(self, caller: RayWorker, address: object = None, *, namespace: str | None = None, **ignored: Any) -> Any:
        if namespace is not None and caller.process.label in self.drivers:
            caller.namespace = namespace
        context = _InitResult()
        context.callback(self._shutdown, caller)
        return context

    def _shutdown(self, caller: RayWorker, **ignored: Any) -> None:
        self.disconnect(caller.process)

    def _put(self, caller: RayWorker, value: Any, **options: Any) -> Ref:
        checked_options(options)
        if isinstance(value, ObjectRef):
            raise TypeError("ray.put does not take an ObjectRef: put it into a list first")
        return Ref(caller, Parcel(value))

    def _get(self, caller: RayWorker, object_refs: Any, *, timeout: float | None = None, **options: Any) -> Any:
        """Raises as soon as one of the refs has failed."""
        checked_options(options)
        if isinstance(object_refs, ObjectRef):
            return self._get(caller, [object_refs], timeout=timeout)[0]
        refs = _checked_refs(object_refs, ValueError)

        def failed() -> list[Ref]:
            return [ref for ref in refs if not isinstance(ref._outcome, Parcel | None)]

        if not _wait(caller, refs, lambda: all(ref._outcome for ref in refs) or failed(), timeout):
            raise GetTimeoutError(f"ray.get has timed out after {timeout} s")
        return [ref._result() for ref in failed() or refs]

    def _wait(
        self,
        caller: RayWorker,
        ray_waitables: Any,
        *,
        num_returns: int = 1,
        timeout: Any = None,
        fetch_local: bool = True,
    ) -> tuple[list[Ref], list[Ref]]:
        if not (refs := _checked_refs(ray_waitables, TypeError)):
            return [], []
        if len(set(refs)) < len(refs) or not 0 < num_returns <= len(refs):
            raise ValueError("ray.wait needs different refs, and num_returns between 1 and their number")
        _wait(caller, refs, lambda: sum(ref._outcome is not None for ref in refs) >= num_returns, timeout)
        ready = [ref for ref in refs if ref._outcome is not None][:num_returns]
        return ready, [ref for ref in refs if ref not in ready]

    def _kill(self, caller: RayWorker, actor: Any, *, no_restart: bool = True) -> None:
        if not type(actor).__name__.endswith("Handle"):  # that of Ray Client is no `ActorHandle`
            raise ValueError(f"ray.kill takes an actor's handle, and not {actor!r:.80}")
        if type(actor) is not SimulatedHandle or self.actors.get((target := actor._of_actor).label) is not target:
            reject("ray.kill of an actor outside this simulation")
        words = f"is killed by ray.kill in {caller.process.label}"
        target.has_name &= not no_restart

        def arrive() -> None:
            if not no_restart:
                self.crash(target.task.process, words)
            elif target.death is None:
                self.on_death(target.label, words)
                target.die(f"{caller.process.label!r} has called ray.kill")

        self.time.after(self.hop_us(), arrive)  # the actor runs until then, although the caller continues

    def _cancel(self, caller: RayWorker, ray_waitable: Any, *, force: bool = False, recursive: bool = True) -> None:
        if (call := _checked_refs([ray_waitable], TypeError)[0]._call) is not None:
            if force and call.actor is not None:
                raise ValueError("ray.cancel takes no force=True for a call of an actor")
            self.time.after(self.hop_us(), partial(call.cancel, force=force, recursive=recursive))

    def _get_runtime_context(self, caller: RayWorker) -> _RuntimeContext:
        return _RuntimeContext()

    def _get_actor(self, caller: RayWorker, name: str, namespace: str | None = None) -> SimulatedHandle:
        caller.process.wait_until(None, self.hop_us() / SECOND_US)
        if (actor := self.names.get((namespace or caller.namespace, name))) is None or not actor.has_name:
            error = ValueError(f"Failed to look up actor with name {name!r}")
            raise error if actor is None else with_reason(error, self._tasks[actor.label].cause_of_death)
        return SimulatedHandle(actor, None, caller)

    def _actor_remote(self, caller: RayWorker, factory: Any, args: Any, kwargs: Any, **options: Any) -> SimulatedHandle:
        given = checked_options(options)
        if options.get("name") == "" or (given.get("get_if_exists") and "name" not in given):
            raise ValueError("the actor's name is empty")
        actor = self.names.get((given.get("namespace", caller.namespace), given.get("name")))
        if actor is None or not actor.has_name:
            return Actor(caller, internals.plain_class(factory), args, kwargs, given).first_handle(caller)
        if not given.get("get_if_exists"):
            raise ActorAlreadyExistsError(f"The name {given['name']} is already taken")
        return SimulatedHandle(actor, None, caller)

    def _function_remote(self, caller: RayWorker, remote: Any, args: Any, kwargs: Any, **options: Any) -> Any:
        function, options = internals.function_and_options(remote, options)
        options = checked_options(options)
        retries = Retries(options.get("max_retries", TASK_RETRIES), options.get("retry_exceptions", False))
        code = self.export(remote, lambda: function)
        call = RemoteCall(caller, function.__name__, function, args, kwargs, retries, options.get("num_returns", 1))
        label = self.new_label(function.__name__)

        def run(worker: RayWorker) -> None:
            while (outcomes := finish(call.attempt(code.open))) is None:
                worker.process.wait_until(None, self.hop_us() / SECOND_US)
            self.reply(call, partial(call.end, outcomes))
            worker.process.wait_until(lambda: not self.unsent_replies[worker.process], None)

        def start() -> None:
            if caller.death is None and not call.is_cancelled:
                task = self.start_process(label, caller, run, retries, lambda x: call.fail(loss(WorkerCrashedError, x)))
                caller.owned[task.cancel] = None

        caller.owned[lambda _: call.end([])] = None
        call.when_ready(partial(self.time.after, 0, start))
        return call.returned()


def _checked_refs(refs: Any, error: type[Exception]) -> list[Ref]:
    if not isinstance(refs, list) or not all(isinstance(ref, ObjectRef) for ref in refs):
        raise (TypeError if isinstance(refs, list) else error)(f"{refs!r:.80} is not a list of ObjectRefs")
    if any(type(ref) is not Ref for ref in refs):
        reject("a ref of a real Ray")
    return refs


def _wait(caller: RayWorker, refs: Sequence[Ref], done: Callable[[], object], timeout_s: float | None) -> bool:
    """Even a timeout of 0 takes time, or a loop that polls would stop the clock."""
    if timeout_s is not None and timeout_s < 0:
        reject(f"the negative timeout {timeout_s}", "pass None for no limit")
    for ref in refs:
        if ref._outcome is None:
            ref._when_ready(caller.wake)
    return caller.process.wait_until(done, None if timeout_s is None else max(timeout_s, BUSY_ITERATION_US / SECOND_US))
