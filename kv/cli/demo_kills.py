"""Kills a process on purpose, and keeps Ray's report of that death out of the output.

`raft-kv demo` kills a leader, a worker and an actor. Ray's warnings about these deaths would look like real failures.
"""

from __future__ import annotations

import os
import re
import signal
from collections import deque
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Any, Final

import ray
import ray.util

from raft_actors.cluster.nodes import pin_to_address
from raft_actors.kv.cli.demo_steps import STALL_S, results_of
from raft_actors.network.actors import IN_NO_GROUP, head_timeout
from raft_actors.network.head import ask_head
from raft_actors.network.local_ray_internals import reports_hidden
from raft_actors.network.priority import with_priority

DEATH_REPORT: Final = re.compile(r"A worker died or was killed .* Worker PID: (\d+)")
RETRY_REPORT: Final = re.compile(r"Task (\S+) failed\. There are \w+ retries remaining")

_killed_pids: Final[deque[int]] = deque(maxlen=100)
"""The ids of the processes that were killed most recently. Ray reports a kill within seconds."""
_failed_tasks: Final[set[str]] = set()
"""The names of the tasks that were running in those processes."""


def kill_process(pid: int, node: str, *, tasks: Iterable[str] = ()) -> None:
    """Sends SIGKILL: directly if `node` is this node's address, else from a task there. Raises ProcessLookupError.

    `tasks`: the names of the process's running tasks, whose retries Ray would report."""
    _failed_tasks.update(tasks)
    _killed_pids.append(pid)
    if node == ray.util.get_node_ip_address():
        _kill_here(pid)
    else:
        options = with_priority(IN_NO_GROUP | pin_to_address(node))
        kill: Any = ray.remote(_kill_here).options(num_cpus=0, max_retries=0, **options)
        with head_timeout(STALL_S):
            killing = ask_head(lambda: kill.remote(pid), once=True)
        results_of([killing])


def _kill_here(pid: int) -> None:
    """Wraps `os.kill`, because Ray cannot run a built-in function as a task."""
    os.kill(pid, signal.SIGKILL)


def own_kills_unreported() -> AbstractContextManager[None]:
    """Within the block, Ray prints no report of a death that `kill_process` caused. It prints all others."""
    return reports_hidden(_is_expected)


def _is_expected(report: str) -> bool:
    if (death := DEATH_REPORT.search(report)) and int(death[1]) in _killed_pids:
        return True
    return (retry := RETRY_REPORT.search(report)) is not None and retry[1] in _failed_tasks
