"""The snapshot manager when a new leader offers a snapshot while another one is being fetched or taken.

With one of three members dead, nothing commits until the lagging member has its snapshot. So a dead source must be
abandoned quickly, but a transfer that makes progress must not restart. `Bench` is in snapshot_bench.py.
"""

from __future__ import annotations

import pytest

from raft_actors.core.types import EntryId, LogIndex
from raft_actors.peer.snapshots.files import FileStep
from raft_actors.peer.snapshots.manager import OFFER_EXPIRY_HEARTBEATS
from tests.support.core.builders import snapshot
from tests.unit.peer.snapshot_bench import CONFIG, DEADLINE_MS, Bench

AT_20 = EntryId(1, 20)


def test_a_stalled_fetch_is_abandoned_for_the_new_offer() -> None:
    bench = Bench().fetching()
    first = bench.job
    bench.lose_slice().now_ms += 2 * DEADLINE_MS
    bench.offered(snapshot(1, 20), source=2)
    assert bench.abandoned_jobs == [first]
    assert bench.manager.error is None, "abandoning a stalled fetch is not an error"
    bench.filed(FileStep.ENDED, job=first)
    bench.offered(snapshot(1, 20), source=2)
    assert [to for to, _, _ in bench.ports.fetched] == [1, 2]


@pytest.mark.parametrize("what", ["same leader", "recent progress", "the disk is slow", "all slices received"])
def test_a_fetch_continues_unless_it_stalls_and_another_leader_offers(what: str) -> None:
    bench = Bench().fetching()
    bench.now_ms += 2 * DEADLINE_MS - 1
    match what:
        case "same leader":
            bench.now_ms += 1
        case "recent progress":
            bench.deliver_slice(last=AT_20).written()
            bench.now_ms += 2 * DEADLINE_MS - 1
        case "the disk is slow":
            bench.deliver_slice(last=AT_20).now_ms += 2 * DEADLINE_MS
        case _:
            bench.deliver_slice(last=AT_20, ends=True).written().now_ms += 2 * DEADLINE_MS
    bench.offered(snapshot(1, 20), source=1 if what == "same leader" else 2)
    assert not bench.abandoned_jobs


def test_an_own_snapshot_is_abandoned_for_an_offer() -> None:
    bench = Bench().taking().deliver_slice()
    own = bench.job
    bench.offered(snapshot(1, 20), source=2)
    assert bench.abandoned_jobs == [own]
    assert bench.manager.error is None
    bench.filed(FileStep.ENDED, job=own)
    bench.offered(snapshot(1, 20), source=2)
    assert [to for to, _, _ in bench.ports.fetched] == [2]


def test_a_failed_own_snapshot_does_not_delay_a_fetch() -> None:
    bench = Bench().taking().reject()
    bench.filed(FileStep.ENDED)
    bench.poll()
    assert len(bench.slice_requests) == 1, "the failed snapshot is not retried yet"
    bench.offered(snapshot(1, 20), source=2)
    assert [to for to, _, _ in bench.ports.fetched] == [2]


@pytest.mark.parametrize("by_hand", [False, True])
def test_an_own_snapshot_does_not_restart_between_two_offers(by_hand: bool) -> None:
    """Otherwise each offer would only abandon the own snapshot, and the fetch would never begin."""
    bench = Bench().taking()
    if by_hand:
        bench.manager.want(1, LogIndex(8))
    for _ in range(5):
        bench.offered(snapshot(1, 20), source=2)
        bench.filed(FileStep.ENDED)
        for _ in range(6):
            bench.poll(20)
    assert [to for to, _, _ in bench.ports.fetched][:1] == [2]
    assert len(bench.slice_requests) == 1


def test_an_own_snapshot_resumes_when_the_offers_stop() -> None:
    bench = Bench().taking()
    bench.offered(snapshot(1, 20), source=2)
    bench.filed(FileStep.ENDED)
    bench.poll(OFFER_EXPIRY_HEARTBEATS * CONFIG.heartbeat_interval_ms)
    assert len(bench.slice_requests) == 2


def test_the_backoff_for_one_source_does_not_apply_to_another() -> None:
    bench = Bench().fetching().reject()
    bench.filed(FileStep.ENDED)
    bench.offered(snapshot(1, 20), source=1)
    assert len(bench.ports.fetched) == 1
    bench.offered(snapshot(1, 20), source=2)
    assert [to for to, _, _ in bench.ports.fetched] == [1, 2]
