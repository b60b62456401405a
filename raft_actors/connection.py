"""This process's connection to Ray: whether there is one, actors by their names, calls with an answer in time, and the
wire.

Never:  the called actor and the purpose (peer/transport.py, client/ray_servers.py), faults (faults/wire.py).

`Wire` is the seam where a group that was started with `faults=True` loses, delays and holds calls. In all others
`DIRECT` is there, and nothing that could do so.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, Final, Protocol, TypeAlias, TypeVar

import ray
import ray.util
from ray import WORKER_MODE
from ray._private import worker
from ray.exceptions import RayError
from ray.util.client import ray as ray_client

from raft_actors.core.types import MemberId
from raft_actors.errors import ForkedProcess, RayNotInitialised
from raft_actors.faults.rules import Node
from raft_actors.names import NAMESPACE, member_of

K = TypeVar("K")

IN_NO_GROUP: Final = {"scheduling_strategy": "DEFAULT"}
"""Option of every actor that has no other strategy. Without one, Ray puts it into the placement group of the task that
makes it, where a pin finds no room, and ends it with that group."""

CREATE_ATTEMPTS: Final = 10
CREATE_PAUSE_S: Final = 0.05
"""A name that is taken may be free a moment later, and taken again; not for ever."""
ANSWERED_S: Final = 0.1
"""For an answer that is there, or will not be."""

_is_cut_off = False
"""Whether this process was forked from one that was connected. Ray's threads and locks did not come along: each call
would hang, `ray.init` and `ray.shutdown` too, and it takes the connection for a good one."""
_of_worker: str | None = None
"""The one connection of a worker. Ray ends the process of one that asks for its own name behind its end, whatever is
still to be done at exit."""
_has_left_ray = False
"""Whether this is a worker whose connection has ended with it, before what Python does at exit."""


def leave_ray() -> None:
    """To be called at exit: a worker can ask Ray for nothing any more."""
    global _has_left_ray  # noqa: PLW0603 - what the process is, and stays
    _has_left_ray = _of_worker is not None


def has_left_ray() -> bool:
    """Whether Ray cannot be asked any more, though the connection was good until now."""
    return _has_left_ray


def connection() -> str | None:
    """Names the present connection; another one after `ray.shutdown()` and `ray.init()`, None where there is none.

    A handle of a connection that is over must not be used: Ray would end this process. The first driver of every Ray
    has the same worker id, so the session belongs to it.
    """
    global _of_worker  # noqa: PLW0603 - what the process is, and stays
    if _is_cut_off or _has_left_ray or not ray.is_initialized():
        return None
    if _of_worker is not None:
        return _of_worker
    context = ray.get_runtime_context()
    try:
        name = f"{context.get_session_name()} {context.get_worker_id()}"
    except AttributeError:  # it is just being shut down, and has no session any more
        return None
    if context.worker.mode == WORKER_MODE:
        _of_worker = name
    return name


def require_ray() -> None:
    """Raises `RayNotInitialised` unless this process is connected, as a driver or worker of its own; `ForkedProcess`
    where it never will be."""
    refuse_in_a_fork()
    if ray_client.is_connected():
        raise RayNotInitialised(
            "this process is behind Ray Client (ray://), from where no store can be reached: run it on a node of the "
            "cluster, with ray.init(address='auto')"
        )
    if not ray.is_initialized():
        raise RayNotInitialised("no Ray in this process: call ray.init() or ray.init(address='auto') first")


def refuse_in_a_fork() -> None:
    """Raises `ForkedProcess` where the parent was connected: whatever asks Ray would never have an answer."""
    if _is_cut_off:
        raise ForkedProcess(
            "this process was forked from one that was connected to Ray, and cannot use that connection; nothing was "
            "done: start it with multiprocessing.get_context('spawn'), or call ray.init() only after the fork"
        )


def find_actor(name: str) -> Any:
    """The handle of one of our actors, or None when there is none of this name. Raises `RayError` where Ray does not
    say, and `ForkedProcess`."""
    refuse_in_a_fork()
    try:
        return ray.get_actor(name, namespace=NAMESPACE)
    except (ValueError, AssertionError):  # Ray asserts where who created it was killed before Ray had its class
        return None


def members_with(group: str, *parts: str) -> set[MemberId]:
    """Members of the group that have such an actor now ("peer", "server"), alive or being restarted. Raises `RayError`
    where Ray does not say, and `ForkedProcess`."""
    refuse_in_a_fork()
    rows = ray.util.list_named_actors(all_namespaces=True)
    names = [row["name"] for row in rows if row["namespace"] == NAMESPACE]
    found = {member_of(name, group, part) for name in names for part in parts}
    return {member_id for member_id in found if member_id is not None}


def create_or_find(name: str, create: Callable[[], Any]) -> tuple[Any, bool]:
    """The handle of our actor of this name, and whether `create` has made it; another process may be first.

    Ray says by a `ValueError` that a name is taken, and many other things: it means the name only where the name is
    found. Raises what `create` raises otherwise.
    """
    for attempts_left in reversed(range(CREATE_ATTEMPTS)):
        try:
            return create(), True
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


def inherited_environment() -> Mapping[str, Any]:
    """The runtime environment that Ray gives to every actor and task that this process makes; empty: none.

    Raises `ForkedProcess`.
    """
    refuse_in_a_fork()
    if not ray.is_initialized():
        return {}
    inherited: Mapping[str, Any] = ray.get_runtime_context().runtime_env
    return inherited


def _forked() -> None:
    global _is_cut_off  # noqa: PLW0603 - what the process is, and stays
    _is_cut_off = ray.is_initialized()


os.register_at_fork(after_in_child=_forked)


# -- calls that may stay unanswered -----------------------------------------------------------------------------------


def begin(actor: Any, method: str, *arguments: Any) -> Any:
    """Call an actor. None where there is none, where it has no such method, being of another version, and where Ray
    takes no more calls for it: it stands still, and as many wait as may."""
    try:
        return getattr(actor, method).remote(*arguments)
    except (RayError, AttributeError):
        return None


def result_of(ref: Any, timeout_s: float) -> Any:
    """Result of a call, like `ray.get`, for what clients ask. In an async actor `ray.get` warns, once, of a blocked
    event loop: those who connect in `__init__`, as they should, would read it for nothing, and miss it for a call of
    their own. A future of Ray would not warn either, but is never done while Ray unpickles a client for a task."""
    has_warned = getattr(worker, "blocking_get_inside_async_warned", True)  # no public name
    worker.blocking_get_inside_async_warned = True
    try:
        return ray.get(ref, timeout=timeout_s)
    finally:
        worker.blocking_get_inside_async_warned = has_warned


def answer_of(ref: Any, timeout_s: float, otherwise: Any = None) -> Any:
    """The result of a call, or `otherwise` where it failed, is not over in time, or was not begun."""
    if ref is None:
        return otherwise
    try:
        return ray.get(ref, timeout=timeout_s)
    except RayError:
        return otherwise


def answers_of(refs: Mapping[K, Any], timeout_s: float, otherwise: Any = None) -> dict[K, Any]:
    """Answers of calls that were begun together, each like `answer_of`: they share the time."""
    begun = [ref for ref in refs.values() if ref is not None]
    if begun:
        ray.wait(begun, num_returns=len(begun), timeout=timeout_s)
    return {key: answer_of(ref, ANSWERED_S, otherwise) for key, ref in refs.items()}


def ask(name: str, method: str, *arguments: Any, timeout_s: float) -> Any:
    """The answer of our actor of this name; None where there is none, or it gives none in time."""
    return answer_of(begin_named(name, method, *arguments), timeout_s)


def begin_named(name: str, method: str, *arguments: Any) -> Any:
    """Like `begin`, for our actor of this name."""
    try:
        return begin(find_actor(name), method, *arguments)
    except RayError:  # Ray does not say whether it is there
        return None


# -- the wire ---------------------------------------------------------------------------------------------------------

Begin: TypeAlias = Callable[[], Future[Any]]
"""Makes the call. May raise what Ray raises when it takes no more calls for that actor."""
Ended: TypeAlias = Callable[[Future[Any]], None]
"""Called once with the future that is done, in any thread. Must only take note."""


PIECE_BYTES: Final = 64 * 1024
"""Ray puts a longer argument into its object store. Where others keep that full, the caller waits for room, and so
does every heartbeat behind it. Up to 10 MiB of shorter ones travel within the call."""


def in_pieces(data: bytes) -> list[bytes]:
    """Cuts bytes into arguments of a Ray call; the called method joins them."""
    return [data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES)] or [data]


def call_with_bytes(actor: Any, method: str, data: bytes) -> Future[Any]:
    """Begin a call that carries `data` in pieces. Raises `RayError` when Ray takes no more calls for the actor."""
    future: Future[Any] = getattr(actor, method).remote(*in_pieces(data)).future()
    return future


class Wire(Protocol):
    """How calls leave a process."""

    def send(self, dst: Node, method: str, size_bytes: int, begin: Begin, ended: Ended) -> None:
        """Make a call whose arguments have this size. Raises what `begin` raises, if it is called here and now."""
        ...

    def close(self) -> None:
        """Carry nothing any more; `ended` of calls that are under way may never be called."""
        ...


class _Direct:
    """Nothing between the caller and Ray."""

    def send(self, dst: Node, method: str, size_bytes: int, begin: Begin, ended: Ended) -> None:
        """Like `Wire.send`."""
        begin().add_done_callback(ended)

    def close(self) -> None:
        """Like `Wire.close`: there is nothing to end."""


DIRECT: Final[Wire] = _Direct()
