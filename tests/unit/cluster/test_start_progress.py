"""What the caller of a slow start sees: its progress, and a timeout that names an overloaded machine."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller import first_write, group, progress
from raft_actors.cluster.caller.progress import REPEAT_S, SLOW_S, ProgressLog
from raft_actors.errors import StartTimeout
from raft_actors.kv import lifecycle
from tests.support.kv.waiters import until


@pytest.fixture(params=["store", "state machine"])
def start(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[..., object]:
    """A public start in which the given function stands for the wait for the keeper and the members."""
    for module, name in ((first_write, "_committed_write"), (first_write, "_warn"), (lifecycle, "connect")):
        monkeypatch.setattr(module, name, Mock())
    monkeypatch.setattr(group, "connect", Mock())

    def started(wait: Callable[..., object], **options: Any) -> object:
        monkeypatch.setattr(first_write, "start_group", lambda *args: (wait(*args), "created")[1])
        machine: Any = object
        return kv.start("s", **options) if request.param == "store" else raft_actors.start("s", machine, **options)

    return started


def test_a_log_gets_each_phase_once_and_the_news_of_a_slow_phase() -> None:
    log = ProgressLog()
    for now_s, report, is_logged in [
        (0, "", False),
        (0, "checking: reading", True),
        (1, "checking: belongs to owner 2", False),
        (SLOW_S, "checking: belongs to owner 2", True),
        (SLOW_S + 1, "checking: belongs to owner 3", False),
        (SLOW_S + REPEAT_S, "checking: belongs to owner 3", True),
        (SLOW_S + REPEAT_S + 1, "checking: belongs to owner 4", False),
        (100, "checking: belongs to owner 3", True),
        (100, "starting: 0 of 3", True),
        (100, "waiting", True),
    ]:
        assert log.accepts(report, now_s) is is_logged, (now_s, report)


def test_a_start_prints_its_progress_only_once_it_is_slow(
    start: Callable[..., object], monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(monotonic=Mock(return_value=0))
    monkeypatch.setattr(progress, "time", clock)
    monkeypatch.setattr(progress, "REFRESH_S", 0.001)
    monkeypatch.setattr("sys.stderr", stderr := io.StringIO())

    def stall(*_: object) -> None:
        for count, now_s in enumerate((3, 8, 23), start=1):
            clock.monotonic.return_value = now_s
            until(lambda count=count: stderr.getvalue().count("\n") == count)

    start(lambda *_: clock.monotonic.configure_mock(return_value=2.9))
    clock.monotonic.return_value = 0
    start(stall)
    assert stderr.getvalue().splitlines() == [
        *(f"store 's' after {now_s} s: starting the keeper" for now_s in (3, 8, 23)),
        "store 's' after 23 s: waiting for a leader",
        "store 's' after 23 s: ready (created)",
    ]


def test_a_start_with_on_progress_or_without_stderr_prints_nothing(
    start: Callable[..., object], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "QUIET_S", 0)
    reports: list[str] = []
    start(Mock(), on_progress=reports.append)
    with monkeypatch.context() as daemon:
        daemon.setattr("sys.stderr", None)
        start(Mock())
    assert (reports, capsys.readouterr()) == (["waiting for a leader"], ("", ""))


@pytest.mark.parametrize(("load", "is_named"), [(7.0, False), (9.0, True)])
def test_a_timeout_names_an_overloaded_machine(
    start: Callable[..., object], load: float, is_named: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "getloadavg", lambda: (load, 0, 0))
    monkeypatch.setattr(psutil, "cpu_count", lambda: 4)
    with pytest.raises(StartTimeout, match=r"^member 2 is late") as timeout:
        start(Mock(side_effect=StartTimeout("member 2 is late", waiting_for={2: "late"})))
    error = pickle.loads(pickle.dumps(timeout.value))
    assert ("This machine is overloaded (load average 9 on 4 cores)" in str(error)) is is_named
    assert (error.waiting_for, error.retryable) == ({2: "late"}, True)


def test_a_start_rejects_a_state_machine_that_is_no_class() -> None:
    factory: Any = Mock()
    with pytest.raises(TypeError, match="pass the class itself"):
        raft_actors.start("s", factory)
