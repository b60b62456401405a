"""A shutdown's upload takes as long as its caller allows, in rounds; under a manual clock, without Ray."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.cluster import deadline
from raft_actors.cluster.caller import flushing, shutdown
from raft_actors.cluster.caller.flushing import ROUND_S
from raft_actors.cluster.keeper import actor as keeper
from raft_actors.errors import FlushFailed, Superseded


class SlowUpload:
    def __init__(self) -> None:
        self.now_s, self.ends_s = 0.0, float("inf")
        self.failure: Exception = FlushFailed("403")
        self.rounds_s: list[float] = []
        self.stalls_s = float("inf")
        self.polls = 0

    def poll(self, limit: deadline.Deadline) -> None:
        self.polls += 1
        limit.note("uploaded", min(self.now_s, self.stalls_s))

    def round(self, _: object, timeout_s: float, verifies: bool, on_poll: Callable[[], object]) -> None:
        self.rounds_s.append(timeout_s)
        self.now_s += timeout_s
        on_poll()
        if self.now_s < self.ends_s:
            raise self.failure


@pytest.fixture
def upload(monkeypatch: pytest.MonkeyPatch) -> SlowUpload:
    upload = SlowUpload()
    monkeypatch.setattr(deadline, "time", SimpleNamespace(monotonic=lambda: upload.now_s))
    monkeypatch.setattr(flushing, "_round", upload.round)
    monkeypatch.setattr(shutdown, "peers_of", lambda _: {0: "peer"})
    monkeypatch.setattr(shutdown, "_stamp_log", lambda _: [])
    return upload


def test_a_long_upload_gets_its_time_and_is_polled(upload: SlowUpload) -> None:
    upload.ends_s = 10 * ROUND_S
    assert shutdown._flush("g", None, 100 * ROUND_S, upload.poll) is None
    assert (upload.rounds_s, upload.polls) == ([ROUND_S] * 10, 10)


def test_by_default_the_flush_fails_only_when_the_upload_has_stalled(upload: SlowUpload) -> None:
    upload.stalls_s = 300
    assert shutdown._flush("g", None, USE_DEFAULT, upload.poll) is upload.failure
    assert upload.now_s == 330


@pytest.mark.parametrize(("timeout_s", "rounds_s"), [(2, [2]), (30, [30]), (31, [15.5, 15.5])])
def test_the_flush_fails_at_its_deadline_with_the_cause(
    upload: SlowUpload, timeout_s: float, rounds_s: list[float]
) -> None:
    assert (shutdown._flush("g", None, timeout_s, upload.poll), upload.rounds_s) == (upload.failure, rounds_s)


def test_a_superseded_group_gets_no_second_round(upload: SlowUpload) -> None:
    upload.failure = Superseded("by owner 8")
    assert (shutdown._flush("g", None, 100 * ROUND_S, upload.poll), upload.rounds_s) == (upload.failure, [ROUND_S])


def test_a_keeper_ends_itself_only_when_no_shutdown_stops_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_actor(_: str) -> None:
        raise SystemExit

    answers = [True, True, False]
    monkeypatch.setattr(keeper, "find_actor", find_actor)
    with pytest.raises(SystemExit):
        keeper.end_forgotten("g", SimpleNamespace(wait=lambda _: answers.pop(0), clear=list))
    assert not answers
