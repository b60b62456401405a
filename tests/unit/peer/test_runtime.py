"""`Runtime`, the daemon threads of a running peer: three peers in one process, with real threads and time, no Ray."""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from raft_actors.common.clock import MonotonicClock
from raft_actors.config import RaftConfig
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.events import ElectionTimedOut, PeerStarted, RequestReceived
from raft_actors.core.messages import Envelope, RequestVote
from raft_actors.core.types import EntryId, Incarnation, LogIndex, MemberId, RequestId, Term, WriteClass
from raft_actors.peer import engine as engine_module
from raft_actors.peer.daemons.verify_authority import run_verify_authority
from raft_actors.peer.delivery.state_hash import HashReport
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.environment import Done
from raft_actors.peer.membership import Membership
from raft_actors.peer.replication.timers import PeerTimers
from raft_actors.peer.snapshots import Saved
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import ClusterId, HashPoint, ReadAt, Started
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.protocol.peer_messages import encode_envelope
from raft_actors.protocol.slices import SLICE_REQUEST, SliceRequest, checked
from raft_actors.simulation.member.memory_storage import MemoryDisk, MemoryStorage
from tests.support.peer.running import DAEMONS, LONG_S, QUICK, Application, InProcess, Peer, runtime_of, wait_for
from tests.support.storage.disks import GROUP, directory_id
from tests.unit.peer.node import QUIET, Unreachable, genesis


@pytest.fixture
def peers() -> Iterator[dict[MemberId, Peer]]:
    members = tuple(
        Member(member_id=MemberId(number), directory_id=directory_id(number), voter=True) for number in (1, 2, 3)
    )
    genesis = Genesis(
        cluster_id=cluster_id_of(GROUP, members, b""),
        group=GROUP,
        configuration=Configuration(members=members),
        settings=b"",
    )
    group: dict[MemberId, Peer] = {}
    with ThreadPoolExecutor(max_workers=16, thread_name_prefix="call") as workers:
        for number in (1, 2, 3):
            group[MemberId(number)] = Peer(number, genesis, InProcess(group, workers), QUICK)
        for peer in group.values():
            peer.runtime.start()
        for peer in group.values():
            peer.attach()
            assert peer.application.ready.wait(LONG_S), "never attached"
        yield group
        for peer in group.values():
            peer.runtime.stop(LONG_S)


def leader_of(peers: dict[MemberId, Peer]) -> Peer:
    leaders: list[Peer] = []

    def is_found() -> bool:
        leaders.extend(peer for peer in peers.values() if peer.leads)
        return bool(leaders)

    wait_for(is_found)
    return leaders[0]


def test_three_peers_elect_commit_apply_and_read_timing_sensitive(peers: dict[MemberId, Peer]) -> None:
    answer = propose(peers, b"x")
    wait_for(lambda: all(b"x" in peer.application.journal.commands for peer in peers.values()))
    read = None
    while not isinstance(read, ReadAt):
        read = leader_of(peers).runtime.read(1000)
    assert read.index >= answer.index
    assert not any(peer.failures for peer in peers.values())


def test_each_duty_runs_only_in_its_own_daemon_timing_sensitive(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the start of three peers, through an election, lone writes and reads, to their stop."""
    threads: defaultdict[str, set[str]] = defaultdict(set)

    def watch(owner: object, name: str, duty_of: Callable[..., str]) -> None:
        original = getattr(owner, name)

        def watched(*arguments: Any) -> Any:
            threads[duty_of(*arguments)].add(threading.current_thread().name)
            return original(*arguments)

        monkeypatch.setattr(owner, name, watched)

    watch(engine_module, "step", lambda _, event: "construction" if isinstance(event, PeerStarted) else "step")
    watch(InProcess, "call", lambda _, to, method, *rest: "append" if method == "append_entries" else "other call")
    watch(MemoryStorage, "write", lambda *_: "sync")
    watch(MemoryStorage, "mark_synced", lambda *_: "sync")
    watch(Application, "apply", lambda *_: "delivery")
    watch(Application, "read_answered", lambda *_: "read answer")
    peers: dict[MemberId, Peer] = request.getfixturevalue("peers")
    for number in range(20):
        leader, entry = leader_of(peers), join_batches([raw_batch([b"from the server"])])
        leader.runtime.server_proposes(entry, leader.application, 2 * number, WriteClass.ORDINARY)
        leader.runtime.server_reads(application_messages.Read(), leader.application, 2 * number + 1)
        propose(peers, b"%d" % number)
    wait_for(lambda: all(b"19" in peer.application.journal.commands for peer in peers.values()))
    assert [peer.runtime.stop(LONG_S) for peer in peers.values()] == [[], [], []]
    assert threads == {
        "construction": {threading.current_thread().name},
        "step": {"engine"},
        "append": {"sync log entries"},
        "other call": {"sync log entries"},
        "sync": {"disk"},
        "delivery": {"apply command"},
        "read answer": {"apply command"},
    }


def test_a_stopped_leader_is_replaced_and_leaves_no_thread_timing_sensitive(peers: dict[MemberId, Peer]) -> None:
    leader = leader_of(peers)
    began_s = time.monotonic()
    assert leader.runtime.stop(LONG_S) == []
    assert time.monotonic() - began_s < LONG_S / 2
    others = {number: peer for number, peer in peers.items() if peer is not leader}
    leader_of(others)
    for peer in others.values():
        assert peer.runtime.stop(LONG_S) == []
    assert not DAEMONS & {thread.name for thread in threading.enumerate()}


def test_membership_is_readable_while_state_hashes_disagree_timing_sensitive(peers: dict[MemberId, Peer]) -> None:
    """Adding another member may be the only way to settle the disagreement."""
    leader = leader_of(peers)
    engine = leader.runtime.engine
    for member, state_hash in (1, b"a" * 16), (2, b"b" * 16):
        report = HashReport(
            cluster_id=ClusterId(engine.genesis.cluster_id),
            directory_id=directory_id(member),
            computed_by=directory_id(member),
            agreed=False,
            hash_points=(HashPoint(index=LogIndex(1024), state_hash=state_hash),),
        )
        leader.runtime.query(partial(PeerEngine.hashes_reported, report=report), int(LONG_S * 1000))
    assert engine.state_hashes.in_doubt
    assert isinstance(leader.runtime.membership(int(LONG_S * 1000)), Membership)


def test_calls_to_a_stopped_runtime_return_none_timing_sensitive(peers: dict[MemberId, Peer]) -> None:
    for peer in peers.values():
        assert peer.runtime.stop(LONG_S) == []
    for peer in peers.values():
        assert peer.runtime.propose(b"", int(LONG_S * 1000)) is None
        assert peer.runtime.read(int(LONG_S * 1000)) is None


def test_a_broken_disk_is_reported_with_its_daemons_name_timing_sensitive(peers: dict[MemberId, Peer]) -> None:
    leader = leader_of(peers)
    leader.disk.broken = True
    leader.runtime.propose(join_batches([raw_batch([b"x"])]), 1000)
    assert leader.failed.wait(LONG_S)
    assert leader.failures[0].startswith("disk: StorageFailed: the disk is broken")
    assert [str(failure) for failure in leader.runtime.stop(LONG_S)] == leader.failures[:1]


def test_a_malformed_message_is_counted_and_not_answered_timing_sensitive(peers: dict[MemberId, Peer]) -> None:
    runtime = peers[MemberId(1)].runtime
    assert runtime.receive(b"not a message") is None
    runtime.hashes_reported(b"neither")
    wait_for(lambda: runtime.gauges()["dropped"] == {"malformed": 2})


def test_an_idle_follower_sleeps_between_heartbeats_and_wakes_for_an_entry_timing_sensitive() -> None:
    """This peer gets no messages. Its engine thread wakes once per long interval, and at once when there is work."""
    config = RaftConfig(
        heartbeat_interval_ms=5_000,
        election_timeout_ms_min=20_000,
        election_timeout_ms_max=60_000,
        check_quorum_ms=60_000,
    )
    runtime, failures = runtime_of(1, genesis(), MemoryDisk(directory_id=directory_id(1)), Unreachable(), config)
    ticks: list[float] = []
    runtime.engine.tick = lambda: ticks.append(time.monotonic())  # type: ignore[method-assign]
    runtime.start()
    wait_for(lambda: len(ticks) == 1)
    time.sleep(0.2)
    assert len(ticks) == 1
    runtime.query(lambda engine: engine._ports.tick_soon(), 1000)
    wait_for(lambda: len(ticks) == 2)
    assert ticks[1] - ticks[0] < 5
    began_s = time.monotonic()
    assert (runtime.stop(LONG_S), failures) == ([], [])
    assert time.monotonic() - began_s < 2, "a daemon slept on"


def test_a_candidates_heartbeats_repeat_the_calls_that_fail() -> None:
    """Within one campaign: its election timeout is ten minutes."""

    class Dead(Unreachable):
        def call(self, to: MemberId, method: str, data: bytes, done: Done) -> None:
            calls[to] += 1
            done(None)

    calls: Counter[MemberId] = Counter()
    runtime, _ = runtime_of(1, genesis(1, 2, 3), MemoryDisk(directory_id=directory_id(1)), Dead(), QUIET)
    runtime.start()
    try:
        now_ms = runtime.engine.now_ms()
        timeout = ElectionTimedOut(now_ms=now_ms, timer_id=runtime.engine.state.timer_id)
        runtime.query(lambda engine: engine.handle(timeout), int(LONG_S * 1000))
        wait_for(lambda: min(calls[MemberId(2)], calls[MemberId(3)]) >= 3)
        assert runtime.engine.state.campaign == 1
    finally:
        runtime.stop(LONG_S)


def test_the_read_watcher_does_not_miss_a_stop_just_before_it_sleeps() -> None:
    runtime, _ = runtime_of(1, genesis(), MemoryDisk(directory_id=directory_id(1)), Unreachable(), QUICK)
    has_deadlines = runtime._queues.waiting.has_deadlines

    class StoppedMeanwhile(threading.Event):
        """A stop event that is set between the daemon's pause and its next check."""

        def wait(self, timeout: float | None = None) -> bool:
            self.set()
            has_deadlines.set()
            return False

    has_deadlines.set()
    arguments = (runtime._queues, PeerTimers(QUICK, 0.0), MonotonicClock(), StoppedMeanwhile())
    daemon = threading.Thread(target=run_verify_authority, args=arguments, daemon=True)
    daemon.start()
    daemon.join(2.0)
    assert not daemon.is_alive()


class Voter:
    """A running follower that hears only from the test. Granting a vote costs it one write."""

    def __init__(self, rpc_deadline_ms: int = int(2 * LONG_S * 1000)) -> None:
        self.disk = MemoryDisk(directory_id=directory_id(1))
        config = replace(QUIET, rpc_deadline_ms=rpc_deadline_ms)
        self.runtime, self.failures = runtime_of(1, genesis(1, 2, 3), self.disk, Unreachable(), config)
        self.is_blocked, self.may_continue = threading.Event(), threading.Event()
        self.runtime.start()

    def block(self, *_: object) -> None:
        self.is_blocked.set()
        assert self.may_continue.wait(LONG_S)

    def request(self) -> Envelope:
        return Envelope(
            cluster_id=genesis(1, 2, 3).cluster_id,
            sender=MemberId(2),
            incarnation=Incarnation(directory_id=directory_id(2), start_count=1),
            to=MemberId(1),
            message=RequestVote(term=Term(1), last_entry=EntryId(Term(0), LogIndex(0))),
        )

    def begin_slow_vote(self) -> None:
        """Returns once the engine is in a job that will vote when `may_continue` is set."""

        def vote(engine: PeerEngine) -> None:
            self.block()
            engine.handle(RequestReceived(now_ms=engine.now_ms(), request_id=RequestId(0), envelope=self.request()))

        self.runtime.run(vote)
        assert self.is_blocked.wait(LONG_S)

    @property
    def has_written(self) -> bool:
        return self.runtime.gauges()["log_syncs"] > 0


class TestStopping:
    def test_the_job_in_progress_gets_its_write_and_no_later_job_runs(self) -> None:
        voter, later = Voter(), list[PeerEngine]()
        voter.begin_slow_vote()
        voter.runtime.run(later.append)
        with ThreadPoolExecutor(1) as pool:
            stopping = pool.submit(voter.runtime.stop, LONG_S)
            wait_for(lambda: "snapshot" not in {thread.name for thread in threading.enumerate()})
            asked_early = [writer.name for writer in voter.runtime.writers if writer._stop.is_set()]
            voter.may_continue.set()
            assert stopping.result(LONG_S) == []
        assert asked_early == ["snapshot"], "the disk must outlive the engine"
        assert (voter.has_written, later) == (True, [])

    def test_a_hung_job_is_reported_and_writes_nothing_after_the_stop(self) -> None:
        voter = Voter()
        voter.begin_slow_vote()
        assert str(voter.runtime.stop(0.1)[0]).startswith("engine: did not end")
        for writer in voter.runtime.writers:  # the storage may be closed after this
            writer.wait()
        voter.may_continue.set()
        assert voter.runtime.stop(LONG_S) == []
        assert (voter.runtime.engine.state.current_term, voter.has_written) == (1, False)

    def test_a_failing_job_is_reported_once_and_no_later_job_runs_or_is_kept(self) -> None:
        voter, later = Voter(), list[PeerEngine]()

        def broken(engine: PeerEngine) -> None:
            voter.runtime.run(later.append)
            raise ValueError("two leaders in a term")

        voter.runtime.run(broken)
        wait_for(lambda: voter.failures)
        voter.runtime.run(later.append)
        assert len(voter.runtime._queues.inbox) == 0
        raised = [str(failure) for failure in voter.runtime.stop(LONG_S)]
        assert raised == voter.failures == ["engine: ValueError: two leaders in a term"]
        assert later == []

    @pytest.mark.parametrize("ended_by", ["deadline", "stop"])
    def test_a_request_whose_write_hangs_ends_without_a_reply(
        self, ended_by: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        voter = Voter(rpc_deadline_ms=200) if ended_by == "deadline" else Voter()
        monkeypatch.setattr(MemoryStorage, "write", voter.block)
        with ThreadPoolExecutor(1) as pool:
            reply = pool.submit(voter.runtime.receive, encode_envelope(voter.request()))
            assert voter.is_blocked.wait(LONG_S)
            assert voter.runtime.query(lambda engine: engine.state.current_term, int(LONG_S * 1000)) == 1
            if ended_by == "stop":
                assert str(voter.runtime.stop(0.1)[-1]).startswith("disk: did not end")
            assert reply.result(LONG_S / 2) is None
        voter.may_continue.set()
        assert voter.runtime.stop(LONG_S) == []


def propose(peers: dict[MemberId, Peer], *commands: bytes) -> Started:
    """Retries until a leader has applied the commands. On a busy machine, leadership may change in between."""

    def attempt(leader: Peer) -> Started | None:
        started = leader.runtime.propose(join_batches([raw_batch(commands)]), 1000)
        if not isinstance(started, Started):
            return None
        engine = leader.runtime.engine
        wait_for(lambda: engine.feed.applied_index >= started.index or engine.state.current_term != started.term)
        return started if engine.state.current_term == started.term else None

    while (started := attempt(leader_of(peers))) is None:
        pass
    return started


def save(peer: Peer, known: int) -> int:
    """Saves a snapshot beyond the given index, and returns the snapshot's index."""
    wait_for(lambda: peer.runtime.engine.feed.applied_index > known)
    saved = None
    while not isinstance(saved, Saved):
        saved = peer.runtime.save_snapshot(1000)
    assert saved.index in peer.disk.snapshots
    return saved.index


def read_through(peer: Peer, restore: application_messages.Restore) -> Iterator[memoryview]:
    """The peer's snapshot, as its server reads it."""
    offset, ends = 0, False
    while not ends:
        request = SliceRequest(
            cluster_id=restore.cluster_id,
            asker=directory_id(9),
            term=restore.term,
            index=restore.index,
            offset=offset,
            bytes_max=1000,
            by_reference=True,
        )
        found = peer.runtime.read_snapshot(SLICE_REQUEST.encode(request))
        assert found is not None, "gone"
        yield from checked(found[0], memoryview(found[1]))
        offset, ends = found[0].end_offset, found[0].ends


def test_a_lagging_member_catches_up_from_a_snapshot_timing_sensitive(
    peers: dict[MemberId, Peer],
) -> None:
    leader = leader_of(peers)
    lagging = next(peer for peer in peers.values() if peer is not leader)
    lagging.transport.cut_off = True
    others = {number: peer for number, peer in peers.items() if peer is not lagging}
    saved = dict.fromkeys(others, 0)
    for round_ in range(2):  # then their logs begin at the first one
        propose(others, *(b"%d-%d" % (round_, number) for number in range(100)))
        saved = {number: save(peer, saved[number]) for number, peer in others.items()}
    wait_for(lambda: "install_snapshot" in lagging.transport.missed)
    lagging.transport.cut_off = False
    wait_for(lambda: bool(lagging.disk.snapshots))
    before = lagging.application
    wait_for(lambda: before.closed)  # the lagging member's next entry has been compacted everywhere

    before.applier.detach()
    lagging.attach(cluster_id=lagging.cluster_id)
    restore = before.restores.get(timeout=LONG_S)
    restored = Application()
    restored.applier.restore(read_through(lagging, restore))
    assert restored.applier.applied_index == restore.index > before.applier.applied_index
    lagging.attach(restored, cluster_id=restore.cluster_id)
    assert restored.ready.wait(LONG_S)
    propose(peers, b"the end")
    wait_for(lambda: all(b"the end" in peer.application.journal.commands for peer in peers.values()))
    wait_for(lambda: len({tuple(peer.application.journal.commands) for peer in peers.values()}) == 1)
    assert not any(peer.failures for peer in peers.values())
