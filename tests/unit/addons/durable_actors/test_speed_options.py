"""The choices that make an actor faster: stale reads, and the hint to let calls overlap."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import ConfigError, kv
from raft_actors.addons.durable_actors.calls import hints
from tests.support.addons.durable import PlayedProcess

pytestmark = pytest.mark.usefixtures("rig")


def counter(**settings: Any) -> Any:
    @kv.durable(**settings)
    class Counter:
        def __init__(self) -> None:
            self.count = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    return Counter()


def test_stale_reads_are_a_mark_of_a_method_and_no_setting() -> None:
    with pytest.raises(ConfigError, match=r"@kv\.stale"):
        counter(consistency="stale")


@pytest.mark.parametrize(
    ("wait_s", "period_s", "warnings"),
    [(0.006, 0.01, 1), (0.004, 0.01, 0), (20.0, 20.0, 0)],
    ids=["busy", "idle", "outage"],
)
def test_the_hint_comes_once_and_only_for_many_short_waits(
    caplog: pytest.LogCaptureFixture, wait_s: float, period_s: float, warnings: int
) -> None:
    hint = hints.ConcurrencyHint("Counter")
    for number in range(5_000):
        hint.note_wait(number * period_s, number * period_s + wait_s)
    assert caplog.text.count("max_concurrency=64") == warnings


@pytest.mark.parametrize("is_serial", [True, False])
def test_only_an_actor_that_takes_one_call_at_a_time_counts_its_waits(
    monkeypatch: pytest.MonkeyPatch, is_serial: bool
) -> None:
    waits = []
    monkeypatch.setattr(PlayedProcess, "takes_one_call_at_a_time", lambda _: is_serial)
    monkeypatch.setattr(hints.ConcurrencyHint, "note_wait", lambda _, *times_s: waits.append(times_s))
    counter().add()
    assert len(waits) == is_serial
