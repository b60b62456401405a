"""A leader postpones compactions for a member that catches up, within limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core import snapshotting
from raft_actors.core.effects import Compact
from raft_actors.core.events import CompactionRequested, FreeSpaceMeasured
from raft_actors.core.messages import InstallSnapshot
from raft_actors.core.types import FreeSpace
from tests.support.core.builders import SETTINGS, Peer, offer_reply, snapshot, some, steady_state_leader

pytestmark = pytest.mark.quick

LOW = FreeSpace(ordinary_bytes=1000, exempt_bytes=2000, urgent_bytes=3000, is_disk=True, cause="a low disk")


def with_lagging_member() -> Peer:
    """A leader with ten entries, whose log begins after the first. Member 2 has no entry, and is offered that one."""
    peer = steady_state_leader()
    for _ in range(10):
        peer.propose()
        peer.sync()
        peer.accepted(1)
    peer.stored(snapshot(1, 1))
    peer.do(CompactionRequested(now_ms=peer.now_ms))
    for request in list(peer.sent):
        peer.fail(request)
    peer.beat()
    assert peer.stored(snapshot(1, 2)) == [Compact(to=1)]
    return peer


def answer_offer(peer: Peer, match_index: int, free_space: FreeSpace | None = None) -> None:
    request = peer.newest(2)
    assert isinstance(request.envelope.message, InstallSnapshot)
    peer.answer(replace(offer_reply(request.envelope.message, match_index), free_space=free_space), 2, to=request)


def compactions(peer: Peer, *snapshot_indexes: int) -> list[int]:
    return [each.to for index in snapshot_indexes for each in some(peer.stored(snapshot(1, index)), Compact)]


def test_the_log_follows_the_member_snapshot_by_snapshot() -> None:
    peer = with_lagging_member()
    assert compactions(peer, 4, 6) == []
    answer_offer(peer, 5)
    assert compactions(peer, 8) == [4]
    peer.accepted(2)
    assert compactions(peer, 9) == [8]


def test_the_number_of_kept_snapshots_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshotting, "KEPT_SNAPSHOTS_MAX", 2)
    assert compactions(with_lagging_member(), 3, 4, 5, 6) == [2, 3]


def test_the_kept_bytes_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = with_lagging_member()
    monkeypatch.setattr(snapshotting, "KEPT_BYTES_MAX", peer.state.log.size_of_last(3))
    assert compactions(peer, 3, 4, 9) == []
    assert compactions(peer, 10) == [9]


@pytest.mark.parametrize("why", ["silent member", "full member", "low disk", "compacted for space", "stepped down"])
def test_all_that_was_kept_goes_with_the_next_snapshot(why: str) -> None:
    peer = with_lagging_member()
    assert compactions(peer, 3, 4) == []
    if why == "full member":
        answer_offer(peer, 0, replace(LOW, ordinary_bytes=0))
    elif why == "low disk":
        peer.do(FreeSpaceMeasured(now_ms=peer.now_ms, free_space=LOW))
    elif why == "compacted for space":
        assert some(peer.do(CompactionRequested(now_ms=peer.now_ms)), Compact) == [Compact(to=4)]
    else:
        peer.wait(SETTINGS.check_quorum_ms + 1)
        if why == "stepped down":
            peer.beat()
    assert compactions(peer, 5) == [4]
