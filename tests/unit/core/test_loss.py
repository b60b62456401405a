"""After a lost call, a leader has no standbys, and sends early heartbeats while a commit or a read is late.

The tests feed events to one core, member 0, with a manual clock.
"""

from __future__ import annotations

import pytest

from raft_actors.core.effects import Effect, ReadConfirmed, SendRequest
from raft_actors.core.events import LeaderTimerFired, LossDetected
from raft_actors.core.loss import LOSS_REMEMBERED_MS
from raft_actors.core.types import RpcId
from tests.support.core.builders import Peer, restored, some
from tests.support.core.standbys import entries_sent, steady

pytestmark = pytest.mark.quick

RESPONSE_MS, LATE_MS = 4, 10


def lose(peer: Peer, rpc_id: int = 0) -> list[Effect]:
    return peer.do(LossDetected(now_ms=peer.now_ms, rpc_id=RpcId(rpc_id), response_ms=RESPONSE_MS))


def after_a_loss() -> Peer:
    lose(peer := steady(), rpc_id=999)
    return peer


def early_rounds(peer: Peer, for_ms: int) -> list[int]:
    """Fires the timer each millisecond. Returns after how many milliseconds both followers got an early heartbeat."""
    rounds = []
    for ms in range(1, for_ms + 1):
        sent = some(peer.do(LeaderTimerFired(now_ms=peer.wait(1).now_ms)), SendRequest)
        if early := [each.envelope.to for each in sent if each.is_early]:
            assert early == [1, 2]
            rounds.append(ms)
    return rounds


class TestStandbys:
    def test_a_loss_ends_the_delay_at_once(self) -> None:
        peer = steady()
        peer.propose()
        assert entries_sent(lose(peer)) == {2: 1}

    @pytest.mark.parametrize(("ms", "active"), [(LOSS_REMEMBERED_MS - 1, {1, 2}), (LOSS_REMEMBERED_MS, {1})])
    def test_they_return_once_the_newest_loss_is_forgotten(self, ms: int, active: set[int]) -> None:
        peer = after_a_loss()
        lose(peer.wait(500))
        peer.wait(ms).sync()
        assert set(entries_sent(peer.propose())) == active

    @pytest.mark.parametrize(("has_another", "active"), [(False, {1}), (True, {1, 2})])
    def test_a_late_reply_takes_back_only_its_own_loss(self, has_another: bool, active: set[int]) -> None:
        peer = after_a_loss() if has_another else steady()
        peer.beat()
        lose(peer, peer.newest(1).rpc_id)
        peer.accepted(1)
        assert set(entries_sent(peer.propose())) == active


class TestEarlyHeartbeats:
    def test_there_are_none_without_a_loss(self) -> None:
        peer = steady()
        peer.propose()
        peer.read()
        assert not early_rounds(peer, 100)

    def test_there_are_none_while_nothing_waits(self) -> None:
        assert not early_rounds(after_a_loss(), 100)

    def test_the_wait_doubles_until_the_loss_is_forgotten(self) -> None:
        peer = after_a_loss()
        peer.propose()
        assert early_rounds(peer, 2 * LOSS_REMEMBERED_MS) == [10, 30, 70, 150, 310, 630, 1270]
        assert peer.state.leading is not None
        assert peer.state.leading.timer_due_ms is None

    def test_later_entries_do_not_postpone_them(self) -> None:
        peer = after_a_loss()
        peer.propose()
        peer.wait(LATE_MS - 1).propose()
        assert early_rounds(peer, 1) == [1]

    def test_a_commit_begins_a_short_wait_for_the_next_entry(self) -> None:
        peer = after_a_loss()
        peer.propose()
        first = peer.newest(1)
        peer.propose()
        peer.sync()
        assert early_rounds(peer, 40) == [10, 30]
        peer.accepted(1, first)
        assert early_rounds(peer, LATE_MS) == [LATE_MS]

    def test_a_reply_confirms_the_read_whose_round_was_lost(self) -> None:
        peer = after_a_loss()
        peer.read()
        assert early_rounds(peer, LATE_MS) == [LATE_MS]
        assert some(peer.accepted(2), ReadConfirmed)
        assert not early_rounds(peer, 100)


def test_a_follower_ignores_a_loss() -> None:
    assert lose(restored()) == []
