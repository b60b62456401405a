"""`RayProcess`: answers a durable actor's questions about its Ray actor, and restarts or ends it (interface.py).

For example, the actor "counter" in the namespace "jobs" keeps its state under the key "jobs/counter", and a call's id
is Ray's task id, which a retry has too. The answers come from Ray's runtime context and from Ray's head. If the head
is silent, most methods give the cautious answer: for example, another actor does not count as dead.
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import os
import re
import threading
from concurrent.futures import Future
from typing import Any, Final

import ray
from ray.actor import ActorClass, ActorHandle
from ray.exceptions import RayError, RayTaskError

from raft_actors.errors import HeadUnreachable
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.layout import UNNAMED
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout, runtime_context, was_restarted
from raft_actors.network.head import ask_head

ANONYMOUS_NAMESPACE: Final = re.compile("[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
"""Ray gives a job without a namespace a random UUID."""
FREE_NAME_S: Final = 2.0
"""Seconds for which a creation waits for Ray's head, which `get_if_exists` does not always need."""
HANDLE_ATTRIBUTES: Final = dir(ActorHandle)
"""These names of a handle hide the actor's methods of the same name."""
END_AFTER_S: Final = 5.0
"""Seconds for which a replaced actor still answers its calls with `ActorReplaced`. Ray does not say when an answer has
left, and on a busy node that takes a while."""


def is_actor_factory(cls: type) -> bool:
    """Whether this is the class of what `ray.remote` returns. Ray derives it from the user's class."""
    return issubclass(cls, ActorClass)


def find_actor(name: str, namespace: str | None) -> Any:
    """Raises `ValueError` if there is no such actor, and `HeadUnreachable`."""
    with head_timeout():
        return ask_head(lambda: ray.get_actor(name, namespace))


def call_own_actor(method: str, argument: object) -> Future[Any]:
    """Calls the actor of this process through Ray, from any thread. Such a handle does not keep the actor alive.

    The call has no retries. A process that exits waits for its own calls, so after `exit_actor` it would wait for ever
    for the retry of this one."""
    own_method = getattr(runtime_context().current_actor, method).options(max_task_retries=0)
    future: Future[Any] = own_method.remote(argument).future()
    return future


def current_job() -> str:
    """See `Process.job`. Every cluster counts its job ids from 1."""
    job = "" if connection() is None else f"{runtime_context().get_session_name()} {runtime_context().get_job_id()}"
    return hashlib.sha256(job.encode()).hexdigest()[:16]


def _actor_row(actor_id: str) -> ray_internals.ActorTableRow | None:
    """Raises `HeadUnreachable`."""
    with head_timeout():
        return ray_internals.actor_row(actor_id)


def is_running(actor_id: str) -> bool:
    """Whether Ray knows this actor, and has not ended it. Raises `HeadUnreachable`."""
    return connection() is not None and (row := _actor_row(actor_id)) is not None and row.state != "DEAD"


def free_name(name: str, namespace: str | None) -> None:
    """Frees the name if a dead actor has it, such as an older class whose constructor has raised. Unless that actor is
    detached or killed, Ray keeps its name while its creator has a handle, and `get_if_exists` would return it."""
    with contextlib.suppress(ValueError, HeadUnreachable), head_timeout(FREE_NAME_S):
        row = None if connection() is None else ray_internals.find_actor_row(found := find_actor(name, namespace))
        if row is not None and row.state == "DEAD":
            ask_head(lambda: ray.kill(found))


class StreamFailed(BaseException):
    """Ray turns a generator's `Exception` into the next item, which it may drop in a retry. Any other exception fails
    the whole task, and reaches the caller after the last item. This one is unpickled as the error that it wraps."""

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, (self.args, 0)


# -- the host ---------------------------------------------------------------------------------------------------------


class RayProcess:
    """The `Process` of a Ray actor."""

    has_neighbours = False
    retries_exceptions = True

    def __init__(self) -> None:
        self._context = runtime_context()
        self.actor_id: str = self._context.get_actor_id()
        self.is_named = bool(self._context.get_actor_name())
        self.private_key: str = UNNAMED + self.actor_id
        self.former_key: str | None = None
        self.cluster: str | None = self._context.get_session_name()
        self.has_own_process = True
        self._history_key = f"durable-crashes-{self.actor_id[:5]}"
        """The key of the crash history on Ray's head. No process could delete the key after the actor's end, so all
        actors whose ids begin with the same five digits share one key. The value names the actor that wrote it."""
        self._omitted_namespace: str | None = None
        """The actor's namespace, if the default key leaves it out."""

    def default_key(self) -> str:
        name: str = self._context.get_actor_name()
        if not name:
            return self.private_key
        with head_timeout():
            namespace = self._find_namespace(name)
        # The next job gets another anonymous namespace, and must find the state. So the key leaves that namespace out,
        # unless the user has chosen it for this actor.
        if ANONYMOUS_NAMESPACE.fullmatch(namespace):
            if namespace == self._context.namespace:
                self._omitted_namespace = namespace
                return name
            self.former_key = name
        return f"{namespace}/{name}"

    def _find_namespace(self, name: str) -> str:
        """The runtime context has only the job's namespace, and not the one of `.options(namespace=...)`."""
        rows = ask_head(lambda: ray.util.list_named_actors(all_namespaces=True))
        for namespace in (row["namespace"] for row in rows if row["name"] == name):
            with contextlib.suppress(ValueError):  # an actor of that name has just ended
                if find_actor(name, namespace) == self._context.current_actor:
                    return str(namespace)
        raise DurableActorError(f"Ray no longer knows this actor by the name {name!r}: create the actor again")

    def job(self) -> str:
        return current_job()

    def is_detached_in_namespace(self) -> bool:
        row = _actor_row(self.actor_id) if self._omitted_namespace is None else None
        return row is not None and row.owner_worker_id is None

    def is_restarted(self) -> bool:
        try:
            with head_timeout():
                return ask_head(was_restarted)
        except HeadUnreachable:
            return True

    def will_restart(self) -> bool:
        with contextlib.suppress(HeadUnreachable):
            row = _actor_row(self.actor_id)
            has_used_all_restarts = row is not None and 0 <= row.max_restarts <= row.restarts  # -1 means no limit
            return not has_used_all_restarts
        return True

    def is_dead(self, actor_id: str) -> bool:
        with contextlib.suppress(HeadUnreachable):
            return (row := _actor_row(actor_id)) is not None and row.state == "DEAD"
        return False

    def is_running(self, actor_id: str) -> bool:
        return is_running(actor_id)

    def is_unknown(self, actor_id: str) -> bool:
        with contextlib.suppress(HeadUnreachable):  # a head that does not know this actor either cannot be trusted
            return _actor_row(actor_id) is None and _actor_row(self.actor_id) is not None
        return False

    def is_other_tenant(self, actor_id: str) -> bool:
        if self._omitted_namespace is None or (row := _actor_row(actor_id)) is None:
            return False
        return bool(row.state != "DEAD" and row.namespace != self._omitted_namespace)

    def call_id(self, method: str) -> str | None:
        # Only the method that Ray has invoked gets the task's id. `__ray_call__` may run several methods in one task.
        is_invoked = self._context.get_task_function_name().rpartition(".")[2] == method
        return self._context.get_task_id() if is_invoked else None  # `__ray_call__` may call several under one id

    def sent_s(self) -> float | None:
        return None

    def is_retry(self) -> bool:
        return ray_internals.attempt_number() > 0

    def read_history(self) -> str | None:
        with contextlib.suppress(HeadUnreachable, RayError), head_timeout():
            writer, _, text = (ray_internals.read_from_head(self._history_key) or b"").decode().partition(" ")
            return text if writer == self.actor_id else None
        return None

    def write_history(self, text: str) -> None:
        with contextlib.suppress(HeadUnreachable, RayError), head_timeout():
            ray_internals.write_to_head(self._history_key, f"{self.actor_id} {text}")

    def takes_one_call_at_a_time(self) -> bool:
        # Ray does not tell an actor its `max_concurrency`, but runs the calls of any other actor in further threads.
        return threading.current_thread() is threading.main_thread()

    def failed_stream(self, failure: Exception) -> BaseException:
        # Ray too passes on the cause of another task's error, so that the caller can catch the cause's class.
        failed = StreamFailed(failure.cause if isinstance(failure, RayTaskError) else failure)
        failed.__cause__ = failure  # for the traceback that Ray shows to the caller
        return failed

    def restart(self) -> None:
        os._exit(1)

    def end(self) -> None:
        # `exit_actor` works only in a call's own thread, and replaces the error that says why.
        timer = threading.Timer(END_AFTER_S, ray.kill, [self._context.current_actor], {"no_restart": True})
        timer.daemon = True
        timer.start()
