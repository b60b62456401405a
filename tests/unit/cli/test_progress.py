"""How `raft-kv` shows progress in a log and on a terminal."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raft_actors.kv.cli import progress
from raft_actors.kv.cli.progress import showing_progress
from tests.support.kv.waiters import until


def test_a_stalled_phase_is_logged_without_a_further_report(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.cluster.caller.progress.SLOW_S", 0.2)
    say = Mock(wraps=progress.say)
    monkeypatch.setattr(progress, "say", say)
    with showing_progress() as on_progress:
        on_progress("starting: 0 of 3")
        on_progress("starting: member 2 fails")
        until(lambda: say.call_count >= 2)
    assert [line.partition(" s  ")[2] for line in capsys.readouterr().err.splitlines()] == [
        "starting: 0 of 3",
        "starting: member 2 fails",
    ]


def test_a_terminal_gets_one_line_that_is_updated_in_place(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with showing_progress() as on_progress:
        for report in ("checking", "starting: [b]0[/c] of :x: 3", "starting: [1] of 3"):
            on_progress(report)
    shown = capsys.readouterr().err
    assert "starting: [b]0[/c] of :x: 3\r\x1b[2K" in shown
    assert shown.count("\n") == 1
