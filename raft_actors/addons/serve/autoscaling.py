"""Autoscaling by the length of a task queue. This code runs in Serve's controller, and must never block its loop.

Serve calls `QueueLengthPolicy` repeatedly. Each call answers from the latest known length of the queue, and starts the
next poll of the store if one is due. Running tasks count too: Serve 2.61's own policy for task consumers leaves them
out, and so ends the last replica in the middle of a task.
"""

from __future__ import annotations

import math
import threading
import time
from typing import Any, Final

from raft_actors.addons.serve.config import DAY_S, seconds_between
from raft_actors.addons.serve.task_records import store_queue_name
from raft_actors.common.checks import checked
from raft_actors.common.failures import Failures
from raft_actors.common.process import start_daemon
from raft_actors.kv.discovery import connect
from raft_actors.kv.recipes.queue import Queue

STALE_S: Final = 10.0
"""If a poll is overdue by this many seconds, the queue's length is treated as unknown."""


class QueueLengthPolicy:
    """An autoscaling policy that scales a deployment by the length of its task queue.

    The policy adds up waiting tasks, running tasks and ongoing requests, and asks for one replica for every
    `target_ongoing_requests` of them.

    It can scale from and to zero replicas. A delayed task is counted once it is due. While the store does not answer,
    the number of replicas does not decrease.

    Example:
        policy = AutoscalingPolicy(
            policy_function="raft_actors.serve.QueueLengthPolicy", policy_kwargs={"store": "jobs", "queue_name": "q"}
        )
        Worker.options(autoscaling_config=AutoscalingConfig(min_replicas=0, max_replicas=8, policy=policy))
    """

    @checked(poll_interval_s=seconds_between(0.001, DAY_S))
    def __init__(self, *, queue_name: str, store: str = "default", poll_interval_s: float = 1.0) -> None:
        """Serve's controller creates the policy from `policy_kwargs`.

        Args:
            queue_name: The `queue_name` of the `TaskProcessorConfig`.
            store: The name of the store.
            poll_interval_s: Seconds between two reads of the queue's length.

        Raises:
            ConfigError: `poll_interval_s` is out of its range.
        """
        self._queue_name = queue_name
        self._store_name = store
        self._interval_s = poll_interval_s
        self._failures = Failures(f"queue={queue_name}")
        self._queue: Queue | None = None
        self._polling: threading.Thread | None = None
        self._poll_at_s = -math.inf
        self._reading = 0, -math.inf
        """The latest queue length, and the time until which it is valid."""

    def __call__(self, context: Any) -> tuple[float, dict[str, Any]]:
        """Returns the number of replicas according to the latest poll, and starts the next poll if due. Never blocks.

        Args:
            context: Serve's `AutoscalingContext`.
        """
        now_s = time.monotonic()
        # Each poll has its own thread: Serve discards a policy without notice, so no thread may keep running.
        if now_s >= self._poll_at_s and not (self._polling is not None and self._polling.is_alive()):
            self._poll_at_s = now_s + self._interval_s
            self._polling = start_daemon("raft-queue-length", self._poll)
        per_replica, (length, valid_until_s) = context.config.get_target_ongoing_requests(), self._reading
        if now_s >= valid_until_s:
            return max(context.target_num_replicas, context.total_num_requests / per_replica), {"queue_length": None}
        return (length + context.total_num_requests) / per_replica, {"queue_length": length}

    def _poll(self) -> None:
        with self._failures.attempt("the autoscaling policy cannot read the queue's length"):
            if self._queue is None:
                self._queue = connect(self._store_name).queue(store_queue_name(self._queue_name))
            state = self._queue.state(limit=0)
            self._reading = state.waiting + state.claimed, time.monotonic() + self._interval_s + STALE_S
