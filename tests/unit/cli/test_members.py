"""What the command line reads of members: whether a killed leader is replaced, and the rows of `member list`."""

from __future__ import annotations

import pytest

from raft_actors import MemberRow, kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.kv.cli.demo_setup import Killed

pytestmark = pytest.mark.quick


def led_by(leader: int, *, term: int, role: str = "leader") -> kv.types.Status:
    member = MemberStatus(id=leader, state="running", role=role, term=term, leader=leader)  # type: ignore[arg-type]
    return kv.types.Status(name="s", members=(member,))


def test_a_leader_is_replaced_when_a_later_term_has_one() -> None:
    killed = Killed(member=1, pid=1, term=4, at_ns=0)
    assert not killed.is_replaced(led_by(1, term=4))  # Ray has not noticed yet
    assert not killed.is_replaced(led_by(1, term=5, role="follower"))
    assert killed.is_replaced(led_by(1, term=5))


def test_a_members_row_has_the_column_is_without_an_underscore() -> None:
    member = MemberRow(id=1, is_="voter", directory_id="ab", leads=True, lag=0, silent_ms=5)
    assert member.row() == {"id": 1, "is": "voter", "directory_id": "ab", "leads": True, "lag": 0, "silent_ms": 5}
