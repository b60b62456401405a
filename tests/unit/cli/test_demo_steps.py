"""A step of the demo waits while there is progress, and its failure names the step and what to do."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import click
import psutil
import pytest
import ray
from click.testing import CliRunner
from ray.exceptions import GetTimeoutError

from raft_actors import kv
from raft_actors.kv.cli import demo_jobs, demo_run, demo_steps
from raft_actors.kv.cli.demo_steps import STALL_S, NotInTime, results_of, step
from raft_actors.kv.cli.main import cli


@pytest.mark.parametrize(
    ("failure", "load", "advice"),
    [
        (GetTimeoutError("Get timed out."), 10_000, "overloaded .* Stop other programs"),
        (GetTimeoutError("Get timed out."), 0, "see Ray's logs"),
        (PermissionError(13, "Permission denied", "/runs"), 10_000, "--record-dir that are writable"),
        (kv.errors.ConfigError("give another record_dir"), 0, "Correct that"),
        (Exception("Ray raises plain exceptions too"), 0, "see Ray's logs"),
    ],
)
def test_a_failure_names_its_step_its_cause_and_what_to_do(
    failure: Exception, load: int, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "getloadavg", lambda: (load, 0, 0))
    with pytest.raises(click.ClickException, match=advice) as raised, step("loading the data"):
        raise failure
    assert raised.value.message.startswith(f"The demo failed while loading the data: {failure}")


def test_a_failing_clean_up_does_not_hide_the_failed_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo_run, "ray_running", mock.MagicMock())
    monkeypatch.setattr(demo_run, "library_words", lambda _: {})
    monkeypatch.setattr(kv, "start", mock.Mock(side_effect=GetTimeoutError("the first failure")))
    monkeypatch.setattr(kv, "shutdown", mock.Mock(side_effect=GetTimeoutError("the second failure")))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    result = CliRunner().invoke(cli, ["demo"])
    assert result.exit_code == 2
    assert list(tmp_path.iterdir()) == [], "the temporary data is removed"
    assert "Error: The demo failed while starting the store: the first failure." in result.stderr


def test_a_slow_step_says_that_it_still_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    said = threading.Event()
    monkeypatch.setattr(demo_steps, "REMINDER_S", 0.001)
    monkeypatch.setattr(demo_steps, "say", lambda line: line.startswith("Still starting Ray, after") and said.set())
    with step("starting Ray"):
        assert said.wait(60)


def test_each_call_that_ends_renews_the_time_for_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    def wait(calls: list[float], timeout: float) -> tuple[list[float], list[float]]:
        """A call is the number of seconds by which it ends later than the call before."""
        return (calls[:1], calls[1:]) if calls[0] <= timeout else ([], calls)

    monkeypatch.setattr(ray, "wait", wait)
    monkeypatch.setattr(ray, "get", list)
    assert results_of([STALL_S] * 3) == [STALL_S] * 3
    with pytest.raises(NotInTime, match="2 of 3 calls are still open"):
        results_of([1, STALL_S + 1, 1])


def test_slow_jobs_are_awaited_and_stalled_jobs_are_not_called_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    def drain(*unfinished: int) -> None:
        jobs = mock.Mock(**{"state.side_effect": [SimpleNamespace(unfinished=count) for count in unfinished]})
        demo_jobs._wait_until_drained(jobs, [])

    clock = mock.Mock()
    clock.monotonic = lambda: 0.6 * STALL_S * clock.sleep.call_count
    monkeypatch.setattr(demo_jobs, "time", clock)
    monkeypatch.setattr(demo_jobs, "ray", mock.Mock(**{"wait.return_value": ([], [])}))
    drain(3, 3, 2, 2, 1, 1, 0)
    with pytest.raises(NotInTime, match="2 of 100 jobs are unfinished"):
        drain(3, 2, 2, 2, 0)
