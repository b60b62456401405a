"""Tests how a caller treats its helper process. A small program stands in for the helper, so no Ray is needed."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.shipping import job_environment
from raft_actors.errors import StartFailed, StartTimeout

pytestmark = pytest.mark.long


def call_helper(monkeypatch: pytest.MonkeyPatch, program: str, timeout_s: float = 30.0) -> int:
    monkeypatch.setattr(job_environment, "PROGRAM", f"import os, pickle, sys, time; {program}")
    monkeypatch.setattr(job_environment, "inherited_environment", lambda: {"pip": ["x"]})
    monkeypatch.setattr(job_environment, "ray", Mock(get_runtime_context=lambda: Mock(gcs_address="head")))
    deadline = Deadline(timeout_s)
    return job_environment.call_outside_job(lambda *_: 0, deadline, timed_out=StartTimeout, failed=StartFailed)


def test_a_result_counts_at_once_and_a_helper_that_is_slow_to_exit_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = r"print('\nraft-actors:', pickle.dumps({'result': os.getpid()}).hex(), flush=True)"
    pid = call_helper(monkeypatch, f"{answer}; time.sleep(600)")
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_a_helper_that_crashes_or_hangs_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(StartFailed, match="no Ray here"):
        call_helper(monkeypatch, "sys.exit('no Ray here')")
    with pytest.raises(StartTimeout):
        call_helper(monkeypatch, "time.sleep(600)", timeout_s=0.1)
