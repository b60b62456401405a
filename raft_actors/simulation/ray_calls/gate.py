"""Keeps a simulation's threads away from every real Ray, also from one that is connected in this process.

Without the gate, `work.remote()` in a task would run on the real Ray, where no fault reaches it, and where
`kv.connect` means a real store. The gate has two layers:

1. Each public function of `ray` and `ray.util` is diverted. This needs no private name. `.remote()` begins by asking
   `ray.is_initialized`, so if a private name is missing, this layer still rejects it.
2. The private entrances to a cluster are diverted too (internals.py). They stop Ray's libraries, and real refs and
   handles.

A function is diverted in place, so that `from ray import get` is covered. That lasts as long as the process, because a
thread that a task has started may outlive its simulation. In all other threads, each function behaves as before.
"""

from __future__ import annotations

import inspect
import re
import socket
import threading
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from itertools import dropwhile, islice, takewhile
from types import FunctionType
from typing import Any, Final, NoReturn

import ray

from raft_actors.client.shared_client import thread_guard
from raft_actors.errors import UnsupportedEnvironment
from raft_actors.simulation.ray_calls import internals
from raft_actors.simulation.threads import this_thread

NEED_NO_CLUSTER: Final = {
    *("remote", "method", "as_completed", "map_unordered", "inspect_serializability"),
    *("log_once", "disable_log_once_globally", "enable_periodic_logging"),
}
"""The public functions that stay as they are. Any Ray call that they make is diverted like the user's."""
IN_A_TASK: Final = "run this part of the program on Ray"
DURABLE: Final = "test it on Ray, with kv.testing.assert_survives_crashes"
OUTSIDE_TASKS: Final = "make Ray calls only in a function that sim.task runs, and not in a thread that it starts"
NODE_ADDRESS: Final = "127.0.0.1"
NEAR_FRAMES: Final = 6
"""Enough to reach the caller of a function that Ray has wrapped several times."""

_NO_LIBRARY: Final = re.compile(r"\._|<locals>|\.remote$")
_OF_DURABLE_ACTORS: Final = re.compile(r"raft_actors\.\w+\.durable_actors\.")
_WORKS_WITHOUT_RAY: Final = re.compile(r"raft_actors\.(network|kv|\w+\.durable_actors)\.|ray\..*Filter\.")
"""Our own code, as in a durable object, and Ray's filter of log records. They learn that there is no cluster."""
_lock: Final = threading.Lock()
_TRAMPOLINE: Final = """
def enclosing({cells}):
    def trampoline(*arguments, _diverted, **options):
        return _diverted(*arguments, **options)
        [{cells}]
    return trampoline
"""


def install() -> None:
    """Diverts what is not yet diverted: a test's patch may have hidden a function from an earlier call."""
    public = [(vars(module).get(name), module, name) for module in (ray, ray.util) for name in module.__all__]
    named = [(each, f"{module.__name__}.{name}") for each, module, name in public if name not in NEED_NO_CLUSTER]
    with _lock:
        for function, name in [*named, (ray.actor.exit_actor, "ray.actor.exit_actor"), *internals.entrances()]:
            if inspect.isfunction(function) and function.__globals__["__name__"].partition(".")[0] == "ray":
                _divert(function, partial(_answer, name))
        _divert(threading.Thread.start, _start_thread)
        _divert(socket.getaddrinfo, _look_up_host)
        if (worker := internals.worker_class()) is not None:
            for name in internals.CONNECTIONS - vars(worker).keys():
                setattr(worker, name, _Connection(name))


def reject(what: str, advice: str | None = None) -> NoReturn:
    """Raises `UnsupportedEnvironment`, and tells the simulation, because the caller may swallow the error."""
    subject = what if (library := _calling_library()) is None else f"{library}, which needs {what},"
    if (problem := internals.SIMULATED_CALLS.problem()) is not None:
        message = f"{subject} was rejected: {problem}"
    elif this_thread.task is None:
        message = f"{subject} is not simulated outside a task, so nothing happened: {OUTSIDE_TASKS}"
    else:
        message = f"{subject} is not simulated, so nothing happened: {advice or IN_A_TASK}"
    rejection = UnsupportedEnvironment(message)
    if this_thread.note_misuse is not None:
        this_thread.note_misuse(rejection)
    raise rejection


def _callers() -> Iterator[str]:
    """Yields the names of the functions that have led to the gate, the innermost first."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    names = (f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}" for frame in frames)
    return dropwhile(lambda name: name.startswith(f"{__package__}."), names)


def _calling_library() -> str | None:
    """Returns the outermost public function of Ray among the callers, such as "ray.data.read_api.range"."""
    callers = takewhile(lambda name: not name.startswith("raft_actors."), _callers())
    of_ray = [name.removesuffix(".__init__") for name in callers if name.startswith("ray.")]
    return next((name for name in reversed(of_ray) if not _NO_LIBRARY.search(name)), None)


# -- what the diverted functions do in a simulation's threads ----------------------------------------------------------


def _answer(name: str, original: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    _trampoline, *callers = islice(_callers(), NEAR_FRAMES)
    if name == "ray.is_initialized" and _WORKS_WITHOUT_RAY.match(callers[0]):
        return False
    if _OF_DURABLE_ACTORS.match(next((each for each in callers if not each.startswith("ray.")), "")):
        reject("a durable actor or entity", DURABLE)
    if internals.SIMULATED_CALLS.problem() is not None:
        reject(name)
    if name == "internal_kv_initialized":  # Ray's usage statistics ask, and would then write to the head
        return False
    if name == "ray.util.get_node_ip_address":
        return NODE_ADDRESS
    task: Any = this_thread.task
    if name == "ray.is_initialized":
        return task is not None or original()
    return reject(name) if task is None else task.ray.call(name, *arguments, **options)


def _start_thread(start: Callable[..., None], thread: threading.Thread) -> None:
    """The new thread inherits the gate, and the guard against real clients."""
    note_misuse, guard, run = this_thread.note_misuse, thread_guard.reject, thread.run

    def run_behind_the_gate() -> None:
        this_thread.note_misuse, thread_guard.reject = note_misuse, guard
        del thread.run  # ends the reference cycle
        run()

    thread.run = run_behind_the_gate  # type: ignore[method-assign]
    start(thread)


def _look_up_host(look_up: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Ray's clients for jobs and for the state API need no connected process: they use HTTP."""
    if _calling_library() is not None:
        reject("a connection to Ray")
    return look_up(*arguments, **options)


class _Connection:
    """An attribute of Ray's `Worker`. The threads of a simulation get a `_ClosedConnection` instead of its value."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, worker: Any, kind: object = None) -> Any:
        if this_thread.note_misuse is not None:
            return _ClosedConnection(vars(worker).get(self._name))
        if worker is None or self._name not in vars(worker):
            raise AttributeError(self._name)
        return vars(worker)[self._name]

    def __set__(self, worker: Any, value: Any) -> None:
        vars(worker)[self._name] = value

    def __delete__(self, worker: Any) -> None:
        del vars(worker)[self._name]


class _ClosedConnection:
    def __init__(self, real: object) -> None:
        self._real = real

    def __getattr__(self, name: str) -> Any:
        if name in internals.RELEASES:
            return getattr(self._real, name)
        # A ref's methods are compiled, so the stack does not show them.
        reject("a connection to Ray" if _calling_library() else "a ref of a real Ray, as in `await ref`,")


def _divert(function: Any, instead: Callable[..., Any]) -> None:
    """Makes this very function object call `instead(original, ...)` in the threads of a simulation."""
    if not inspect.isfunction(function) or "_diverted" in (function.__kwdefaults__ or ()):
        return
    original = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
    original.__kwdefaults__ = function.__kwdefaults__

    def diverted(*arguments: Any, **options: Any) -> Any:
        if this_thread.note_misuse is None:
            return original(*arguments, **options)
        return instead(original, *arguments, **options)

    # Python accepts new code for a function only if the code names as many variables of an enclosing function.
    cells, scope = function.__code__.co_freevars, dict[str, Any]()
    exec(_TRAMPOLINE.format(cells=", ".join(cells)), scope)
    vars(function).setdefault("__wrapped__", original)  # for `inspect.signature`
    function.__kwdefaults__ = {**(function.__kwdefaults__ or {}), "_diverted": diverted}
    function.__code__ = scope["enclosing"](*cells).__code__
