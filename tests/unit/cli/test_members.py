"""What the command line reads of members: whether a killed leader is replaced, and the rows of `member list`."""

from __future__ import annotations

import threading
from itertools import chain, repeat
from unittest.mock import DEFAULT, Mock

import pytest

from raft_actors import MemberRow, kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.kv.cli import demo_setup
from raft_actors.kv.cli.demo_setup import Killed, StatusPoller
from raft_actors.kv.cli.demo_steps import NotInTime


def led_by(leader: int, *, term: int, role: str = "leader") -> kv.types.Status:
    member = MemberStatus(id=leader, state="running", role=role, term=term, leader=leader)  # type: ignore[arg-type]
    return kv.types.Status(name="s", members=(member,))


def test_a_leader_is_replaced_when_a_later_term_has_one() -> None:
    killed = Killed(member=1, pid=1, term=4, at_ns=0)
    assert not killed.is_replaced(led_by(1, term=4))  # Ray has not noticed yet
    assert not killed.is_replaced(led_by(1, term=5, role="follower"))
    assert killed.is_replaced(led_by(1, term=5))


def test_a_wait_for_a_status_ends_with_that_status_its_timeout_or_a_failed_poll(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(demo_setup, "POLL_S", 0.001)
    monkeypatch.setattr(kv, "status", status := Mock(return_value=led_by(1, term=4)))
    with StatusPoller("s") as poller:
        with pytest.raises(NotInTime, match=r"in vain for member 2 \(member 1 running, leader in term 4\)"):
            poller.wait_for(lambda found: found.leader == 2, "member 2", 0.0)
        status.return_value = led_by(2, term=5)
        assert poller.wait_for(lambda found: found.leader == 2, "member 2", 60) is status.return_value
        status.side_effect = chain([OSError("one poll")], repeat(DEFAULT))
        with pytest.raises(OSError, match="one poll"):
            poller.wait_for(lambda _: False, "nothing", 60)
    assert "watch-s" not in [thread.name for thread in threading.enumerate()]


def test_a_members_row_has_the_column_is_without_an_underscore() -> None:
    member = MemberRow(id=1, is_="voter", directory_id="ab", leads=True, lag=0, silent_ms=5)
    assert member.row() == {"id": 1, "is": "voter", "directory_id": "ab", "leads": True, "lag": 0, "silent_ms": 5}
