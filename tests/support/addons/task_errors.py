"""The matchers of tests/support/error_cases.py for the errors of Serve tasks."""

from __future__ import annotations

from raft_actors.serve import TaskFailed
from tests.support.error_cases import Case

TASK_INTERRUPTED = Case(TaskFailed, "its replica was lost")
TIME_LIMIT_EXCEEDED = Case(TaskFailed, "time_limit")
