"""Runs `kv.start`, `connect`, `status` and `shutdown` as a task, for a driver on Ray Client (`ray://`).

Such a driver is outside the cluster, and cannot reach a member. So the call runs on the node of Ray Client's server,
with the packages that the node lacks (packages.py). The call and its result travel as bytes, because that server
unpickles every argument and result, and may lack raft-actors.

Ray Client has no streaming generators. So the task writes its latest progress report to a key on Ray's head, which the
driver polls. The key also shows that the task has begun. From then on, the call's own timeouts bound the wait.
"""

from __future__ import annotations

import logging
import pickle
import secrets
import sys
from collections.abc import Callable
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any, Final, TypeVar

import cloudpickle
import ray
from ray.exceptions import GetTimeoutError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.packages import environment_for_keeper, packages_of
from raft_actors.cluster.phases import STARTING_KEEPER, PhaseReporter
from raft_actors.errors import OperationError
from raft_actors.failures import last_line
from raft_actors.network import ray_internals
from raft_actors.network.actors import inherited_environment, wait_for_all
from raft_actors.network.head import ask_head

T = TypeVar("T")

POLL_S: Final = 0.2


def run_as_task(
    call: Callable[[Callable[[str], None]], T],
    on_progress: Callable[[str], None] = lambda _: None,
    *,
    timeout_s: float | UseDefault | None = USE_DEFAULT,
    for_buckets: bool = False,
) -> T:
    """Returns the result of `call(on_progress)` in a task, or raises its exception. Logs its warnings here.

    `timeout_s` limits the time until the task begins, like a `start_timeout_s`. Raises `OperationError` if the task
    does not begin in time, or dies.
    """
    deadline, key = Deadline(timeout_s), f"ray-client-call-{secrets.token_hex(8)}"
    node_id = ray.get_runtime_context().get_node_id()
    installing = partial(PhaseReporter(on_progress).report, STARTING_KEEPER)
    packages = packages_of(for_buckets=for_buckets)
    runtime_env, _ = environment_for_keeper(packages, [node_id], inherited_environment(), deadline, installing)
    there = NodeAffinitySchedulingStrategy(node_id=node_id, soft=False)
    task = _call_pickled.options(scheduling_strategy=there, runtime_env=runtime_env)
    ref = ask_head(lambda: task.remote(cloudpickle.dumps(partial(_run_here, call, key))))
    try:
        _follow(ref, key, deadline, on_progress)
        result, error, warnings = pickle.loads(ray.get(ref))
    except RayError as failure:
        raise OperationError(
            f"the task that makes this call for Ray Client failed ({last_line(failure)}): call again",
            outcome="unknown",
            retryable=True,
        ) from failure
    finally:
        ray.cancel(ref)  # after a timeout or Ctrl-C
        ray_internals.delete_from_head(key)
    for logger, level, message in warnings:
        logging.getLogger(logger).log(level, "%s", message)
    if error is not None:
        raise error
    return result  # type: ignore[no-any-return]


def _follow(ref: Any, key: str, deadline: Deadline, on_progress: Callable[[str], None]) -> None:
    """Passes the task's reports on until the task has ended. Raises `GetTimeoutError` if it does not begin in time."""
    reported = b""
    while not wait_for_all([ref], POLL_S):
        report = ray_internals.read_from_head(key)
        if report is None and deadline.has_passed:
            raise GetTimeoutError(f"Ray has not started the task within {deadline.timeout_s:.0f} s")
        if report and report != reported:
            on_progress((reported := report).decode())


@ray.remote(num_cpus=0, max_retries=0)
def _call_pickled(call: bytes) -> Any:
    """Ray sends this function by value. It must not refer to any function or class of raft-actors."""
    return pickle.loads(call)()


def _run_here(call: Callable[[Callable[[str], None]], object], key: str) -> bytes:
    """Runs in the task. Returns the pickled result, exception and warnings of the call."""
    report = partial(ray_internals.write_to_head, key)
    report("")
    result = error = None
    logger, handler = logging.getLogger("raft_actors"), BufferingHandler(sys.maxsize)
    logger.addHandler(handler)
    try:
        result = call(report)
    except Exception as failure:  # returned, because Ray would raise a subclass whose message is a traceback
        error = failure
    finally:
        logger.removeHandler(handler)
    return pickle.dumps((result, error, [(each.name, each.levelno, each.getMessage()) for each in handler.buffer]))
