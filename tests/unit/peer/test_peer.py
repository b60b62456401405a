"""The lifecycle of a `Peer`: startup, joining or bootstrapping a group, failure and kill.

The `begin` fixture starts a peer with real threads on a `Node`: a fake machine with an in-memory disk (node.py). A
failed peer may leave a STOPPED file, which keeps it failed across restarts.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from raft_actors.core.types import MemberId
from raft_actors.errors import (
    DirectoryLocked,
    DirectoryNotWritable,
    LogDamaged,
    PeerFailed,
    StorageError,
    StorageFailed,
)
from raft_actors.peer import peer as peer_module
from raft_actors.peer.engine import CHECK_VARIABLE
from raft_actors.peer.runtime import Runtime
from raft_actors.protocol.application_messages import NotLeader, NotReady
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.entries import encode_genesis
from raft_actors.protocol.peer_messages import Join, decode_hello, encode_join
from tests.support.peer.running import DAEMONS, LONG_S, wait_for
from tests.support.storage.disks import directory_id
from tests.unit.peer.node import (
    ATTACH,
    ONE,
    QUICK,
    Begin,
    Link,
    Node,
    error_of,
    failures_of,
    genesis,
    other_directory_id,
    runtime_of,
    state_of,
    wait_for_state,
)


@pytest.fixture
def quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_module, "LOCK_RETRY_S", (0.001, 0.002))
    monkeypatch.setattr(peer_module, "IO_RETRY_S", (0.001, 0.002))


def recorded_waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Makes a peer's waits return at once, and returns the list in which their durations are recorded."""
    waits: list[float] = []

    class Impatient(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            assert timeout is not None, "a wait without a deadline"
            waits.append(timeout)
            return self.is_set()

    monkeypatch.setattr(peer_module, "threading", SimpleNamespace(**{**vars(threading), "Event": Impatient}))
    return waits


class TestBringUp:
    def test_the_constructor_returns_while_the_directory_is_still_being_opened(self, begin: Begin) -> None:
        node = Node()
        node.may_open.clear()
        peer = begin(node)
        assert state_of(peer) == "starting"
        node.may_open.set()
        wait_for_state(peer, "uninitialised")

    def test_an_empty_directory_is_uninitialised_and_known_by_its_id(self, begin: Begin) -> None:
        peer = begin(Node())
        wait_for_state(peer, "uninitialised")
        described = peer.describe()
        assert (described["directory_id"], described["start_count"]) == (directory_id(1), 1)
        assert described["genesis"] is None

    def test_a_directory_of_the_group_runs_and_greets_the_others(self, begin: Begin) -> None:
        node = Node(genesis(1, 2, 3))
        node.disk.start_count = 6
        peer = begin(node)
        wait_for_state(peer, "running")
        assert peer.describe()["genesis"] == encode_genesis(genesis(1, 2, 3))
        assert node.others == (MemberId(2), MemberId(3))
        hello = decode_hello(node.hello)
        assert (hello.sender, hello.incarnation.directory_id, hello.incarnation.start_count) == (
            ONE,
            directory_id(1),
            7,
        )

    def test_faults_alone_turn_on_no_check_after_every_event(
        self, begin: Begin, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        in_tests = begin(Node(genesis(1, 2, 3)), faults=True)
        wait_for_state(in_tests, "running")
        monkeypatch.delenv(CHECK_VARIABLE)
        for_users = begin(Node(genesis(1, 2, 3)), faults=True)
        wait_for_state(for_users, "running")
        assert [runtime_of(peer).engine._check_every_event for peer in (in_tests, for_users)] == [True, False]

    def test_a_directory_that_the_configuration_does_not_list_is_recovering(self, begin: Begin) -> None:
        """The peer may receive entries, but is part of no quorum."""
        peer = begin(Node(genesis(1, 2, 3, directory_ids=other_directory_id)))
        wait_for_state(peer, "recovering")

    @pytest.mark.usefixtures("quick_retries")
    def test_a_locked_directory_is_tried_again_and_says_who_holds_it(self, begin: Begin) -> None:
        node = Node()
        node.rejecting = DirectoryLocked("held by process 4711 of another raylet; it is waited for")
        peer = begin(node)
        wait_for(lambda: "held by process 4711" in error_of(peer))
        assert state_of(peer) == "starting"
        node.rejecting = None
        wait_for_state(peer, "uninitialised")
        assert peer.describe()["error"] is None

    @pytest.mark.usefixtures("quick_retries")
    @pytest.mark.parametrize("rejection", [DirectoryLocked("held by process 4711"), StorageFailed("the disk is full")])
    def test_a_rejection_that_repeats_is_a_failure_until_the_directory_opens(
        self, begin: Begin, monkeypatch: pytest.MonkeyPatch, rejection: StorageError
    ) -> None:
        monkeypatch.setattr(peer_module, "SUCCESSOR_S", 0.01)
        node = Node()
        node.rejecting = rejection
        peer = begin(node)
        wait_for(lambda: peer.describe()["failure"] == f"it cannot open its data directory: {rejection}")
        node.rejecting = None
        wait_for_state(peer, "uninitialised")
        assert peer.describe()["failure"] is None

    def test_waits_for_the_lock_grow_to_300_ms(self, begin: Begin, monkeypatch: pytest.MonkeyPatch) -> None:
        waits = recorded_waits(monkeypatch)
        node = Node()
        node.rejections = [DirectoryLocked("held by process 4711")] * 7
        wait_for_state(begin(node), "uninitialised")
        assert waits == [0.05, 0.1, 0.2, 0.3, 0.3, 0.3, 0.3]

    def test_waits_after_io_errors_grow_from_one_second_to_four(
        self, begin: Begin, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        waits = recorded_waits(monkeypatch)
        node = Node()
        node.rejections = [StorageFailed("the disk is full"), OSError("input/output error")] * 4
        wait_for_state(begin(node), "uninitialised")
        assert waits == [1.0, 2.0, *[4.0] * 6]
        assert node.end_reasons == []

    @pytest.mark.usefixtures("quick_retries")
    @pytest.mark.parametrize(
        "rejection", [StorageFailed("the disk is full"), DirectoryNotWritable("mounted late, or read-only for a while")]
    )
    def test_an_io_error_while_opening_is_reported_and_retried(self, begin: Begin, rejection: StorageError) -> None:
        node = Node()
        node.rejecting = rejection
        peer = begin(node)
        wait_for(lambda: "cannot read or write the data directory" in error_of(peer))
        assert error_of(peer).endswith(str(rejection))
        assert state_of(peer) == "starting"
        node.rejecting = None
        wait_for_state(peer, "uninitialised")

    def test_damage_fails_with_its_text_and_leaves_a_stopped_file(self, begin: Begin) -> None:
        node = Node()
        node.rejecting = LogDamaged("wal-3: crc mismatch at byte 4128; replace this member")
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert error_of(peer) == "wal-3: crc mismatch at byte 4128; replace this member"
        wait_for(lambda: node.stopped == f"damaged data: {error_of(peer)}")

    def test_a_damaged_directory_still_reports_its_id(self, begin: Begin) -> None:
        """Without the id, the keeper could not tell a replaced member from a new one, and would wait a minute."""
        node = Node()
        node.rejecting = LogDamaged("damaged")
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert peer.describe()["directory_id"] == node.disk.directory_id

    def test_a_stopped_file_keeps_the_peer_failed_until_a_manual_restart(self, begin: Begin) -> None:
        node = Node()
        node.stopped = "engine: AssertionError: a term went back"
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert "engine: AssertionError: a term went back" in error_of(peer)
        assert error_of(peer).endswith("run `raft-kv --name rig restart-member 1`")
        assert not node.opening.is_set()
        peer.restart()
        assert (node.stopped, node.end_reasons) == (None, ["restarted by hand"])
        wait_for_state(begin(node), "uninitialised")

    def test_a_foreign_directory_fails_and_may_be_tried_by_the_next_process(self, begin: Begin) -> None:
        """No STOPPED file is written, so putting the right directory there is enough."""
        node = Node()
        node.rejecting = StorageError("belongs to store 'other'; give each member its own")
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert error_of(peer) == "belongs to store 'other'; give each member its own"
        assert failures_of(peer) == [error_of(peer)]
        assert node.stopped is None
        node.rejecting = None
        wait_for_state(begin(node), "uninitialised")

    def test_a_bug_while_opening_is_a_failure_with_its_name(self, begin: Begin) -> None:
        node = Node()
        node.rejecting = ValueError("no such segment")
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert error_of(peer) == "bring-up: ValueError: no such segment"

    def test_a_stopped_file_that_cannot_be_written_is_among_the_failures(self, begin: Begin) -> None:
        node = Node()
        node.rejecting, node.unwritable = LogDamaged("damaged"), OSError("read-only file system")
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert failures_of(peer) == ["damaged", "STOPPED file: read-only file system"]


class TestJoin:
    """A leader invites a new member by sending it the group's genesis record."""

    RECORD = genesis(2, 3)

    def test_an_empty_directory_stores_the_genesis_and_is_recovering(self, begin: Begin) -> None:
        node = Node()
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        peer.join(encode_join(Join(directory_id=directory_id(1), genesis=self.RECORD)))
        assert (state_of(peer), node.disk.groups) == ("recovering", [(self.RECORD,)])
        peer.kill(LONG_S)
        wait_for_state(begin(node), "recovering")

    @pytest.mark.parametrize(
        "invitation",
        [
            encode_join(Join(directory_id=other_directory_id(1), genesis=RECORD)),
            encode_join(Join(directory_id=directory_id(1), genesis=genesis(2, group="other"))),
            encode_join(Join(directory_id=directory_id(1), genesis=RECORD))[:-1],
            b"",
        ],
        ids=["another directory", "another group", "cut off", "nothing"],
    )
    def test_an_invitation_that_is_not_for_this_directory_is_ignored(self, begin: Begin, invitation: bytes) -> None:
        node = Node()
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        peer.join(invitation)
        assert (state_of(peer), node.disk.groups) == ("uninitialised", [])

    def test_a_running_member_ignores_another_genesis(self, begin: Begin) -> None:
        """Two clusters never become one."""
        node = Node(holding=genesis(1))
        peer = begin(node)
        wait_for_state(peer, "running")
        peer.join(encode_join(Join(directory_id=directory_id(1), genesis=self.RECORD)))
        assert (state_of(peer), node.disk.groups) == ("running", [(genesis(1),)])


class TestBootstrap:
    """Idempotent, and only into an empty directory that is named for this member."""

    def test_bootstrap_is_idempotent(self, begin: Begin) -> None:
        node, record = Node(), encode_genesis(genesis(1, 2, 3))
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        assert peer.bootstrap(record) is None
        assert state_of(peer) == "running"
        assert peer.bootstrap(record) is None
        assert peer.bootstrap(encode_genesis(genesis(1, 2))) == "member 1 belongs to another cluster already"
        assert node.disk.groups == [(genesis(1, 2, 3),)]
        peer.kill(LONG_S)
        again = begin(node)
        wait_for_state(again, "running")
        assert again.bootstrap(record) is None

    @pytest.mark.parametrize(
        ("record", "why"),
        [
            (encode_genesis(genesis(2, 3)), "does not name member 1"),
            (encode_genesis(genesis(1, group="other")), "the record is of store 'other'"),
            (
                encode_genesis(genesis(1, 2, directory_ids=other_directory_id)),
                "names another data directory for member 1",
            ),
            (b"", "no genesis record: "),
            (encode_genesis(genesis(1))[:-1], "no genesis record: "),
        ],
        ids=["not named", "other group", "other directory", "nothing", "cut off"],
    )
    def test_a_genesis_that_is_not_for_this_directory_is_rejected(self, begin: Begin, record: bytes, why: str) -> None:
        node = Node()
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        assert why in str(peer.bootstrap(record))
        assert (state_of(peer), node.disk.groups) == ("uninitialised", [])

    def test_a_peer_fails_if_its_threads_cannot_start(self, begin: Begin, monkeypatch: pytest.MonkeyPatch) -> None:
        """Otherwise a repeated bootstrap would succeed, although the member never runs."""

        def start(runtime: Runtime) -> None:
            raise RuntimeError("can't start new thread")

        monkeypatch.setattr(Runtime, "start", start)
        node, record = Node(), encode_genesis(genesis(1))
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        assert peer.bootstrap(record) == "startup failed: RuntimeError: can't start new thread"
        wait_for_state(peer, "failed")

    def test_bootstrap_is_rejected_while_starting_failed_or_killed(self, begin: Begin) -> None:
        record = encode_genesis(genesis(1))
        node = Node()
        node.may_open.clear()
        peer = begin(node)
        assert peer.bootstrap(record) == "member 1 is starting"
        node.rejections = [LogDamaged("damaged")]
        node.may_open.set()
        wait_for_state(peer, "failed")
        assert peer.bootstrap(record) == "member 1 is failed"
        assert failures_of(peer) == ["damaged"]
        assert peer.bootstrap(record) == "member 1 is killed"
        assert node.disk.groups == []

    def test_a_disk_failure_during_bootstrap_ends_the_process(self, begin: Begin) -> None:
        """What is on the disk is not known any more; only a fresh recovery can tell."""
        node = Node()
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        node.disk.broken = True
        assert "the disk is broken" in str(peer.bootstrap(encode_genesis(genesis(1))))
        assert node.ended.wait(LONG_S)
        assert state_of(peer) == "failed"
        assert "the disk is broken" in node.end_reasons[0]
        assert node.stopped is None


class TestFailure:
    def test_a_dead_daemon_fails_the_member_and_is_named_timing_sensitive(self, begin: Begin) -> None:
        """The STOPPED file keeps an automatic restart by Ray from hiding the failure."""
        node = Node(genesis(1, 2, 3))
        node.transport.failure = ValueError("no route")
        peer = begin(node, QUICK)  # its first pre-vote kills the daemon that sends it
        wait_for_state(peer, "failed")
        why = "sync log entries: ValueError: no route"
        assert error_of(peer) == why
        wait_for(lambda: node.stopped is not None)
        wait_for(lambda: node.disk.holder is None)
        assert node.stopped == why
        assert node.transport.closed
        assert failures_of(peer) == [why]
        wait_for_state(begin(node), "failed")

    def test_a_failed_member_still_reports_its_state_timing_sensitive(self, begin: Begin) -> None:
        node = Node(genesis(1, 2, 3))
        node.transport.failure = ValueError("no route")
        peer = begin(node, QUICK)
        wait_for(lambda: node.stopped is not None)
        assert peer.status()["error"] == "sync log entries: ValueError: no route"
        assert peer.propose(b"") == NotLeader(leader=None)
        assert peer.get_state() == (0, False)
        assert peer.running() == NotReady(
            why="member 1 is failed: sync log entries: ValueError: no route", has_failed=True
        )

    def test_a_write_that_fails_ends_the_process_and_leaves_no_stopped_file_timing_sensitive(
        self, begin: Begin
    ) -> None:
        node = Node(genesis(1))
        peer = begin(node, QUICK)
        wait_for_state(peer, "running")
        node.disk.broken = True  # before its first vote, or before the first entry that it is given
        while not node.ended.is_set():
            peer.propose(join_batches([raw_batch([b"x"])]), 10)
        assert node.end_reasons[0].startswith("disk: StorageFailed: the disk is broken")
        assert node.stopped is None

    def test_kill_waits_for_a_stop_that_is_under_way_timing_sensitive(
        self, begin: Begin, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Both end the same daemons and close the same files: the lock must not be free before they are done."""
        node = Node(genesis(1, 2, 3))
        node.transport.failure = ValueError("no route")
        node.may_stop.clear()
        peer = begin(node, QUICK)
        wait_for_state(peer, "failed")
        wait_for(lambda: node.transport.closed)
        stopping = peer._failure_cleanup
        assert stopping is not None
        wait = stopping.join

        def join(timeout: float | None = None) -> None:
            assert node.disk.holder is not None
            node.may_stop.set()
            wait(timeout)

        monkeypatch.setattr(stopping, "join", join)
        assert failures_of(peer) == ["sync log entries: ValueError: no route"]
        assert node.stopped == "sync log entries: ValueError: no route"
        assert node.disk.holder is None


class TestKill:
    def test_killing_an_uninitialised_peer_frees_the_directory(self, begin: Begin) -> None:
        node = Node()
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        for _ in range(2):
            peer.kill(LONG_S)
            assert (state_of(peer), node.disk.holder) == ("killed", None)

    def test_killing_a_running_peer_leaves_no_thread(self, begin: Begin) -> None:
        node = Node(genesis(1, 2, 3))
        peer = begin(node)
        wait_for_state(peer, "running")
        link = Link()
        runtime_of(peer).server_attaches(ATTACH, link)
        assert link.ready.wait(LONG_S)
        peer.kill(LONG_S)
        peer.kill(LONG_S)
        assert (state_of(peer), node.disk.holder) == ("killed", None)
        assert (link.closed, node.transport.closed) == (True, True)
        assert node.stopped is None
        assert not (DAEMONS | {"bring-up", "stop"}) & {thread.name for thread in threading.enumerate()}
        assert peer.running() == NotReady(why="member 1 is killed")

    def test_a_second_kill_reports_the_same_failures(self, begin: Begin) -> None:
        node = Node()
        node.rejecting = LogDamaged("damaged")
        peer = begin(node)
        wait_for_state(peer, "failed")
        assert failures_of(peer) == failures_of(peer) == ["damaged"]
        assert state_of(peer) == "killed"
        assert error_of(peer) == "damaged"

    def test_kill_during_startup_does_not_wait_for_the_directory(self, begin: Begin) -> None:
        """What is opened later is closed at once, and the state stays."""
        node = Node(genesis(1))
        node.may_open.clear()
        peer = begin(node)
        assert node.opening.wait(LONG_S)
        peer.kill(0.0)
        assert state_of(peer) == "killed"
        node.may_open.set()
        wait_for(lambda: node.disk.start_count == 1 and node.disk.holder is None)
        assert state_of(peer) == "killed"
        assert peer.receive(b"") is None

    def test_kill_ends_the_wait_for_the_lock_timing_sensitive(self, begin: Begin) -> None:
        node = Node()
        node.rejecting = DirectoryLocked("held by process 4711")
        peer = begin(node)
        wait_for(lambda: "4711" in error_of(peer))
        peer.kill(LONG_S)
        assert state_of(peer) == "killed"
        assert "bring-up" not in {thread.name for thread in threading.enumerate()}

    def test_a_second_kill_does_not_succeed_while_the_first_is_running(self, begin: Begin) -> None:
        node = Node()
        node.may_open.clear()
        peer = begin(node)
        assert node.opening.wait(LONG_S)
        with ThreadPoolExecutor(max_workers=1) as other:
            first = other.submit(peer.kill, LONG_S)
            wait_for(peer._kill_requested.is_set)
            with pytest.raises(PeerFailed, match=r"kill: did not end within 0\.0 s; the peer is still stopping"):
                peer.kill(0.0)
            node.may_open.set()
            first.result(LONG_S)
        peer.kill(LONG_S)

    def test_bootstrap_is_rejected_during_a_kill(self, begin: Begin) -> None:
        """A bootstrap that comes in between would start daemons on files that are about to be closed."""
        node = Node()
        peer = begin(node)
        wait_for_state(peer, "uninitialised")
        peer._kill_requested.set()  # as `kill` does first
        assert peer.bootstrap(encode_genesis(genesis(1))) == "member 1 is being killed"
        assert node.disk.groups == []
        peer._kill_requested.clear()
