"""What a start reports if its deadline passes while it is asking the keeper."""

from __future__ import annotations

from unittest import mock

import pytest
from ray.exceptions import GetTimeoutError

from raft_actors.cluster.caller import lifecycle
from raft_actors.errors import StartTimeout


def test_a_keeper_that_has_answered_before_is_not_reported_as_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "check_head", mock.Mock())
    monkeypatch.setattr(lifecycle, "get", mock.Mock(side_effect=GetTimeoutError))
    last = {"waiting_for": {2: "the member is still starting"}, "problem": None, "advice": None}
    with pytest.raises(StartTimeout, match="member 2: the member is still starting"):
        lifecycle._next_progress(mock.Mock(), "jobs", lifecycle.Deadline(0), last)
    with pytest.raises(StartTimeout, match="has not started its keeper"):
        lifecycle._next_progress(mock.Mock(), "jobs", lifecycle.Deadline(0), None)
