"""Wrappers around Ray's API: checking the connection, finding and creating named actors, and calls with timeouts.

The rest of the library uses these instead of `ray.get_actor` and `ray.get`, so that a public call raises
`HeadUnreachable` instead of hanging when Ray's head node is down (head.py).

Raft messages and client calls leave through a `Wire`. A group started with `faults=True` uses one that drops, delays
and holds calls (faults/model/wire.py). All other groups use `DIRECT`, which passes calls straight to Ray.

The file has three parts: this process's connection to Ray, with the functions that find and create actors; calls that
wait for an answer with a timeout; and the wire.
"""

from __future__ import annotations

import os
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache, lru_cache
from typing import Any, Final, TypeAlias

import ray
import ray.util
from ray.exceptions import (
    ActorDiedError,
    ActorUnschedulableError,
    GetTimeoutError,
    OutOfMemoryError,
    RayActorError,
    RayError,
    RayTaskError,
    RuntimeEnvSetupError,
)
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raft_actors.common.process import in_thread
from raft_actors.common.system import require_supported_system
from raft_actors.core.types import MemberId
from raft_actors.errors import HeadUnreachable, Outcome, UnknownStore, UnsupportedEnvironment
from raft_actors.network import disconnecting, ray_internals
from raft_actors.network.disconnecting import (
    IN_USE,
    IS_DISCONNECTING,
    around_disconnect,
    run_hooks,
    wait_for_other_threads,
)
from raft_actors.network.head import SILENCE_S_MIN, Head, ask_head, scope, slices
from raft_actors.network.names import NAMESPACE, member_of, shell_command
from raft_actors.network.pending import Dropped, ignore_drop

IN_NO_GROUP: Final = {"scheduling_strategy": "DEFAULT"}
"""Keeps an actor out of placement groups: the option for every actor without another scheduling strategy. Otherwise Ray
puts the actor into the placement group of the creating task, where a pinned actor finds no free resources, and kills
the actor with that placement group."""

CREATE_ATTEMPTS: Final = 10
CREATE_PAUSE_S: Final = 0.05
"""Bounded retries for creating an actor: a taken name may be free a moment later, and then taken again."""
ANSWERED_S: Final = 0.1
"""Timeout for fetching an answer that has either arrived already or will not come."""

ACTOR_ENDED: Final = (ActorDiedError, OutOfMemoryError, ActorUnschedulableError, RuntimeEnvSetupError)
"""What a call raises if its actor has ended. Ray names the error after the cause, and only the first is a
`RayActorError`. For example, after a kill by the memory monitor, every call on that handle raises the second."""
ACTOR_DOWN: Final = (*ACTOR_ENDED, RayActorError)
"""Also includes an actor that is restarting or cannot be reached."""

LEFT_RAY: Final = "Ray has disconnected this worker, because the worker is exiting"

_is_forked_from_ray = False
"""Whether this process was forked from a connected process. Ray's threads and locks do not survive a fork: Ray still
reports a connection, but every call would hang, even `ray.init` and `ray.shutdown`."""
_worker_connection: str | None = None
"""In a Ray worker, the cached result of `connection()`, which never changes there. None in a driver, and before the
first call. Without the cache, an exit handler would ask Ray for the worker's id after shutdown, and Ray kills a worker
for that."""
_confirmed: tuple[str, int] | None = None
"""The connection that `is_current` last found, and `disconnect_count` before it asked."""
_has_left_ray = False
"""Whether Ray has told this worker to exit."""


def _leave_ray() -> None:
    """The steps of disconnecting.py, for a worker that is about to exit."""
    global _has_left_ray  # noqa: PLW0603 - what the process is, and stays
    if not has_left_ray():  # an actor's instance may be freed only during the exit handlers
        run_hooks()
        _has_left_ray = True
        wait_for_other_threads()


def has_left_ray() -> bool:
    """Whether this is an exiting worker. Ray 2.61 still reports a connection, but a call may end the process.

    Ray does not announce every exit, so the end of the main thread counts too.
    """
    # The main thread counts as alive until the thread pools have finished. Python sets this flag before that.
    is_exiting = _has_left_ray or getattr(threading, "_SHUTTING_DOWN", False)
    return is_exiting and (_worker_connection is not None or ray_internals.is_worker_process())


def is_worker() -> bool:
    """Whether this process is a worker that can use Ray. False before its first `connection()`."""
    return _worker_connection is not None and not (_is_forked_from_ray or has_left_ray())


@cache
def runtime_context() -> Any:
    """Returns Ray's one context of this process. Ray's own call takes a lock, for which a signal handler that calls the
    store would wait for ever."""
    return ray.get_runtime_context()


def call_with_own_task_ids[T](function: Callable[[], T]) -> T:
    """Calls `function` in a thread whose actor calls get unique task ids, and waits for it.

    Ray 2.61 derives a call's task id from the task that the calling thread runs. While an actor ends, as in
    `__ray_shutdown__`, its main thread runs no task, so the calls of all ending actors get the same ids. Ray aborts an
    actor that runs two calls with one id at the same time. Only in that case does this function start a new thread.
    """
    return in_thread("raft-last-calls", function).result() if _runs_no_task() else function()


def _runs_no_task() -> bool:
    return is_worker() and threading.current_thread() is threading.main_thread() and not runtime_context().get_task_id()


def _guard_task_ids() -> None:
    """Precedes each public call's use of Ray. It changes a function of Ray, so it waits until a worker needs that."""
    if _runs_no_task():
        ray_internals.around_actor_calls(call_with_own_task_ids)


def was_restarted() -> bool:
    """Whether Ray has restarted this actor. It asks the head."""
    # Ray's answer uses a property that Ray has deprecated, and would warn of that.
    warnings.filterwarnings("ignore", category=DeprecationWarning, module=r"ray\.runtime_context")
    return bool(runtime_context().was_current_actor_reconstructed)


def connection() -> str | None:
    """Returns the name of the current connection, or None. The name changes after `ray.shutdown()` and `ray.init()`.

    Never use a handle from an ended connection: Ray would kill this process. The name includes the session, because the
    first driver of every Ray cluster has the same worker id. A background thread calls Ray only inside the
    `with IN_USE:` block in which it has checked the connection (disconnecting.py).
    """
    with IN_USE:
        return None if IS_DISCONNECTING.is_set() else _connection()


def is_current(name: str) -> bool:
    """Whether the connection of this name has not ended. It asks Ray once, and again only after a `ray.shutdown()`.

    This is enough for a call on a socket. A use of Ray needs `IN_USE` and `connection()`.
    """
    global _confirmed  # noqa: PLW0603 - the process has one connection
    asked = name, disconnecting.disconnect_count
    if asked != _confirmed or _is_forked_from_ray or has_left_ray():
        if connection() != name:
            return False
        _confirmed = asked if guard_ray_shutdown() else None
    return True


def _connection() -> str | None:
    global _worker_connection  # noqa: PLW0603 - what the process is, and stays
    if _is_forked_from_ray or has_left_ray() or not ray.is_initialized():
        return None
    if _worker_connection is not None:
        return _worker_connection
    if ray_internals.is_ray_client():  # Ray would return the client's context, which `runtime_context` must not keep
        return None
    guard_ray_shutdown()
    context = runtime_context()
    try:
        name = f"{context.get_session_name()} {context.get_worker_id()}"
    except AttributeError:  # Ray is shutting down, and its session is gone
        return None
    if ray_internals.is_worker_process():
        _worker_connection = name
        ray_internals.before_worker_exit(_leave_ray)
    return name


@cache
def guard_ray_shutdown() -> bool:
    """Make `ray.shutdown()` wait for this package's threads (disconnecting.py). This changes a function of Ray, so it
    happens at the first use of a cluster, and not at an import. Returns whether this version of Ray allows it."""
    return ray_internals.wrap_disconnect(around_disconnect())


def this_node_id() -> str:
    """Returns Ray's id of this node. The process must be connected."""
    node_id: str = runtime_context().get_node_id()
    return node_id


def this_node_address() -> str:
    """Returns the IP address at which Ray's other nodes reach this one."""
    address: str = ray.util.get_node_ip_address()
    return address


def require_ray() -> None:
    """Raises `UnsupportedEnvironment` unless this process is itself a connected driver or worker."""
    require_supported_system()
    reject_dead_connection()
    if ray_internals.is_ray_client():
        raise UnsupportedEnvironment(
            "this process is connected through Ray Client (ray://), where only start, connect, status and "
            "shutdown work: make this call in a task or an actor, to which you can pass the store's client"
        )
    if IS_DISCONNECTING.is_set():
        raise UnsupportedEnvironment("Ray is shutting down in this process: make this call before ray.shutdown()")
    if not ray.is_initialized():
        raise UnsupportedEnvironment("no Ray in this process: call ray.init() or ray.init(address='auto') first")


def reject_dead_connection() -> None:
    """Raises `UnsupportedEnvironment` where Ray reports a connection, but a call would hang or end the process."""
    if _is_forked_from_ray:
        raise UnsupportedEnvironment(
            "this process was forked from one that was connected to Ray, and cannot use that connection; nothing was "
            "done: start it with multiprocessing.get_context('spawn'), or call ray.init() only after the fork"
        )
    if has_left_ray():
        raise UnsupportedEnvironment(f"{LEFT_RAY}; nothing was done: make this call before the task or the actor ends")
    _guard_task_ids()


@lru_cache(maxsize=1)
def _head_of(name: str) -> Head:
    """Returns the `Head` of this Ray connection. Each has its own, because a probe of an old one may still hang."""
    return Head(ray.util.list_named_actors, lambda: connection() == name)


@contextmanager
def head_timeout(timeout_s: float | None = None, *, silence_s: float | None = None) -> Iterator[None]:
    """Wraps or decorates a public call. Its waits then raise `HeadUnreachable` if Ray's head is silent (head.py).

    timeout_s: the call's timeout. Once it has passed, a silence of `SILENCE_S_MIN` raises.
    silence_s: how long a silence raises even before the timeout, or in a call without one. Default: `SILENCE_S_MAX` if
    `timeout_s` is given.

    With neither argument, the limits of the enclosing call hold. Without an enclosing call, `SILENCE_S` raises.
    """
    with IN_USE:  # after another thread's `ray.shutdown()`, the call's next step would start a new Ray cluster
        if (name := connection()) is not None:
            _guard_task_ids()
            with scope(_head_of(name), timeout_s, silence_s):
                yield
            return
    yield  # no head to watch: the wrapped call reports the missing connection


def head_failure(outcome: Outcome) -> HeadUnreachable | None:
    """Returns the error to raise if a wait of this process has found the head silent, and it still is. Never blocks."""
    name = connection()
    if name is None or _head_of(name).silent_s < SILENCE_S_MIN:
        return None
    return _head_of(name).error(outcome)


def find_actor(name: str) -> Any:
    """Returns the handle of our actor with this name, or None if there is none. Raises `RayError` if the lookup fails,
    and `UnsupportedEnvironment`."""
    reject_dead_connection()
    try:
        return ask_head(lambda: ray.get_actor(name, namespace=NAMESPACE))
    except ValueError, AssertionError:  # Ray asserts if the creator was killed before Ray had the class
        return None


def actor_names() -> list[str]:
    """Returns the names of all our live or restarting actors. Raises what `find_actor` does."""
    reject_dead_connection()
    rows = ask_head(lambda: ray.util.list_named_actors(all_namespaces=True))
    return [row["name"] for row in rows if row["namespace"] == NAMESPACE]


def group_names() -> list[str]:
    """Returns the sorted names of the groups that have a keeper. Raises what `find_actor` does."""
    return sorted(name.split(":")[1] for name in actor_names() if name.startswith("raft:") and name.endswith(":keeper"))


def unknown_store(group: str) -> UnknownStore:
    """Returns the error for a group that was not found, with a hint if another one runs. Raises like `find_actor`."""
    return UnknownStore.of(group, [name for name in group_names() if name != group])


def members_with(group: str, *parts: str) -> set[MemberId]:
    """Returns the members that have a live or restarting actor among `parts` ("peer", "server"). Raises `RayError` if
    the lookup fails, and `UnsupportedEnvironment`."""
    found = {member_of(name, group, part) for name in actor_names() for part in parts}
    return {member_id for member_id in found if member_id is not None}


def create_or_find(name: str, create: Callable[[], Any]) -> tuple[Any, bool]:
    """Returns the handle of the named actor, and whether `create` made it; another process may win the race.

    Ray raises `ValueError` for a taken name, but also for many other reasons. The name counts as taken only if the
    actor is then found. Otherwise the exception from `create` propagates.
    """
    # Look first. If the head is already lost, this raises before a creation is sent, which the head could run later.
    if (found := find_actor(name)) is not None:
        return found, False
    for attempts_left in reversed(range(CREATE_ATTEMPTS)):
        try:
            return ask_head(create, once=True), True
        except ValueError:
            found = find_actor(name)
            if found is not None:
                return found, False
            if not attempts_left:
                raise
        time.sleep(CREATE_PAUSE_S)
    raise AssertionError("the last attempt returns or raises")


def detached(name: str, *, max_restarts: int) -> dict[str, Any]:
    """Options of every actor that outlives the driver that started its group. A call runs at most once: retries are
    ours."""
    named = {"name": name, "namespace": NAMESPACE, "lifetime": "detached", "num_cpus": 0, **IN_NO_GROUP}
    return named | {"max_restarts": max_restarts, "max_task_retries": 0}


def only_on(node_id: str) -> dict[str, Any]:
    """Options of a task or an actor that must run on the node with this id, and ends with that node."""
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(node_id=node_id, soft=False)}


def inherited_environment() -> Mapping[str, Any]:
    """The runtime environment that Ray gives to every actor and task that this process makes; empty: none.

    Raises `UnsupportedEnvironment`.
    """
    reject_dead_connection()
    if not ray.is_initialized():
        return {}
    inherited: Mapping[str, Any] = ray.get_runtime_context().runtime_env
    return inherited


def _forked() -> None:
    global _is_forked_from_ray  # noqa: PLW0603 - what the process is, and stays
    _is_forked_from_ray = ray.is_initialized()


os.register_at_fork(after_in_child=_forked)


# -- calls that may stay unanswered -----------------------------------------------------------------------------------


def begin(actor: Any, method: str, *arguments: Any) -> Any:
    """Begin a call to an actor. Returns None if the actor is None, lacks the method (another version), or is stalled
    with as many pending calls as Ray allows."""
    try:
        return getattr(actor, method).remote(*arguments)
    except RayError, AttributeError:
        return None


def get(ref: Any, timeout_s: float) -> Any:
    """Like `ray.get`. Raises `HeadUnreachable`, too: only the head can report that an actor has started or died."""
    for slice_s in slices(timeout_s):
        try:
            return ray.get(ref, timeout=slice_s)
        except RayTaskError:  # the actor's own error; it inherits from its cause, which may be a `GetTimeoutError`
            raise
        except GetTimeoutError:
            continue
    raise GetTimeoutError(
        f"a Ray actor gave no answer within {timeout_s:g} s: check the members with {shell_command(None, 'status')}, "
        "or allow a longer timeout"
    )


def wait_for_all(refs: Sequence[Any], timeout_s: float) -> list[Any]:
    """Waits until these calls have ended or the time is up; returns those that ended. Raises `HeadUnreachable`."""
    ready: list[Any] = []
    for slice_s in slices(timeout_s) if refs else ():
        ready = ray.wait(list(refs), num_returns=len(refs), timeout=slice_s)[0]
        if len(ready) == len(refs):
            break
    return ready


def cancel_unfinished(refs: Iterable[Any], *, force: bool = False) -> None:
    """Cancels those of these tasks that have not ended. `force` kills their workers.

    Ray 2.61 can abort a process that cancels a task just after its result has arrived ("Tried to complete task that
    was not pending"), so do not call this on tasks that are about to end. An actor's call may be cancelled directly.
    """
    for ref in refs:
        if not ray.wait([ref], timeout=0)[0]:
            ray.cancel(ref, force=force)


def result_of(ref: Any, timeout_s: float) -> Any:
    """Like `get`, but without Ray's one-time warning about blocking an async actor's loop. For clients' calls.

    Users that connect in `__init__`, as they should, would get a false warning and miss a later real one. Waiting for
    `ref.future()` would not warn either, but that future never completes while Ray unpickles a client for a task.
    """
    with ray_internals.no_blocking_get_warning():
        return get(ref, timeout_s)


def answer_of(ref: Any, timeout_s: float, otherwise: Any = None) -> Any:
    """Returns the result of a call, or `otherwise` if the call failed, timed out or never began."""
    if ref is None:
        return otherwise
    try:
        return get(ref, timeout_s)
    except RayError:
        return otherwise


def answers_of[K](refs: Mapping[K, Any], timeout_s: float, otherwise: Any = None) -> dict[K, Any]:
    """Like `answer_of`, for concurrent calls that share one timeout."""
    ready = wait_for_all([ref for ref in refs.values() if ref is not None], timeout_s)
    return {key: answer_of(ref, ANSWERED_S, otherwise) if ref in ready else otherwise for key, ref in refs.items()}


def ask(name: str, method: str, *arguments: Any, timeout_s: float) -> Any:
    """Call the named actor and return its answer; None if the actor is missing, fails or times out."""
    return answer_of(begin_named(name, method, *arguments), timeout_s)


def begin_named(name: str, method: str, *arguments: Any) -> Any:
    """Like `begin`, for our actor of this name."""
    try:
        return begin(find_actor(name), method, *arguments)
    except RayError:  # the lookup failed
        return None


# -- the wire ---------------------------------------------------------------------------------------------------------

Begin: TypeAlias = Callable[[], Future[Any]]
"""A function that starts a Ray call. It raises if Ray accepts no more calls for that actor."""
Ended: TypeAlias = Callable[[Future[Any]], None]
"""Called once with the finished future, in any thread. Must only record the result."""


FRAGMENT_BYTES: Final = 64 * 1024
"""The longest argument of our Ray calls. Ray puts a much longer argument into its object store. If that is full, the
caller blocks, and so does every later heartbeat. Shorter arguments travel within the call, up to 10 MiB in total."""


def in_fragments(data: bytes) -> list[bytes]:
    """Cuts bytes into arguments of a Ray call; the called method joins them."""
    return [data[at : at + FRAGMENT_BYTES] for at in range(0, len(data), FRAGMENT_BYTES)] or [data]


def call_with_bytes(actor: Any, method: str, data: bytes) -> Future[Any]:
    """Begin a call that carries `data` in fragments. Raises `RayError` when Ray takes no more calls for the actor."""
    future: Future[Any] = getattr(actor, method).remote(*in_fragments(data)).future()
    return future


class Wire:
    """The transport of a process's outgoing calls. It passes them straight to Ray; a subclass injects faults."""

    def send(
        self, dst: int | str, method: str, size_bytes: int, begin: Begin, ended: Ended, dropped: Dropped = ignore_drop
    ) -> None:
        """Make a call with `size_bytes` of arguments to `dst`: a member's number, or `"s0"` for member 0's server.

        Exceptions from `begin` propagate if it runs synchronously."""
        begin().add_done_callback(ended)

    def is_clear(self, dst: int | str, method: str) -> bool:
        """Whether no fault applies to such a call now, so that its caller may bypass `send`. Takes no lock."""
        return True

    def receive(
        self,
        dst: int | str,
        method: str,
        size_bytes: int,
        answer: bytes | None,
        until_s: float,
        dropped: Dropped = ignore_drop,
    ) -> bool:
        """Report a call that has bypassed `send`, with its answer; None if it failed. Takes no lock.

        Returns False if a fault, which began during the call, withholds the answer until this `time.monotonic`."""
        return True

    def finish_sync(self, began_s: float) -> None:
        """Wait until this member's sync, which began at this `time.monotonic`, has taken the time of a slow disk."""

    def close(self) -> None:
        """Stop sending. The `ended` callbacks of calls in flight may never run."""


DIRECT: Final = Wire()
