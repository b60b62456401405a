"""A shutdown's upload takes as long as its caller allows, in rounds; under a manual clock, without Ray."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raft_actors.cluster.caller import flushing, shutdown
from raft_actors.cluster.caller.flushing import ROUND_S
from raft_actors.cluster.keeper import actor as keeper
from raft_actors.errors import FlushFailed, Superseded


class SlowUpload:
    def __init__(self) -> None:
        self.now_s, self.ends_s = 0.0, float("inf")
        self.failure: Exception = FlushFailed("403")
        self.rounds_s: list[float] = []
        self.calls: list[tuple[object, ...]] = []

    def round(self, _: object, timeout_s: float, verifies: bool) -> None:
        self.rounds_s.append(timeout_s)
        self.now_s += timeout_s
        if self.now_s < self.ends_s:
            raise self.failure


@pytest.fixture
def upload(monkeypatch: pytest.MonkeyPatch) -> SlowUpload:
    upload = SlowUpload()
    monkeypatch.setattr(flushing, "time", SimpleNamespace(monotonic=lambda: upload.now_s))
    monkeypatch.setattr(flushing, "_round", upload.round)
    monkeypatch.setattr(shutdown, "peers_of", lambda _: {0: "peer"})
    monkeypatch.setattr(shutdown, "_stamp_log", lambda _: [])
    monkeypatch.setattr(shutdown, "begin", lambda *call: upload.calls.append(call))
    return upload


def test_a_long_upload_gets_its_time_and_keeps_the_keeper_stopped(upload: SlowUpload) -> None:
    upload.ends_s = 10 * ROUND_S
    assert shutdown._flush("g", "keeper", None, 100 * ROUND_S) is None
    assert (upload.rounds_s, upload.calls) == ([ROUND_S] * 10, [("keeper", "stop")] * 9)


@pytest.mark.parametrize(("timeout_s", "rounds_s"), [(2, [2]), (30, [30]), (31, [15.5, 15.5])])
def test_the_flush_fails_at_its_deadline_with_the_cause(
    upload: SlowUpload, timeout_s: float, rounds_s: list[float]
) -> None:
    assert (shutdown._flush("g", None, None, timeout_s), upload.rounds_s) == (upload.failure, rounds_s)


def test_a_superseded_group_gets_no_second_round(upload: SlowUpload) -> None:
    upload.failure = Superseded("by owner 8")
    assert (shutdown._flush("g", None, None, 100 * ROUND_S), upload.rounds_s) == (upload.failure, [ROUND_S])


def test_a_keeper_ends_itself_only_when_no_shutdown_stops_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_actor(_: str) -> None:
        raise SystemExit

    answers = [True, True, False]
    monkeypatch.setattr(keeper, "find_actor", find_actor)
    with pytest.raises(SystemExit):
        keeper.end_forgotten("g", SimpleNamespace(wait=lambda _: answers.pop(0), clear=list))
    assert not answers
