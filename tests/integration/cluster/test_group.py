"""Tests `raft_actors.start` with a custom state machine on real Ray, and the methods of the peer actors.

The tests kill peers, applications and the keeper. No acknowledged command may be lost or applied twice.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

import raft_actors
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.network.names import NAMESPACE, peer_name
from raft_actors.protocol.application_messages import NotLeader, ReadAt, Started
from raft_actors.simulation.member.memory_storage import MemoryDisk, MemoryStorage
from raft_actors.storage.interface import Storage
from tests.support.cluster.world import (
    FAST,
    PATIENCE_S,
    Load,
    Tally,
    all_running,
    eventually,
    keeper_of,
    kill_process,
    shutting_down,
)

pytestmark = pytest.mark.cluster

KEEPER_POLL_S = 5.0


@pytest.fixture(scope="module")
def group(ray_cluster: None, module_data_dir: str) -> Iterator[raft_actors.Group]:
    """A group of three members that the tests share. Each test must leave it healthy."""
    with shutting_down("tally"):
        yield raft_actors.start("tally", Tally, data_dir=module_data_dir, config=FAST)


@pytest.fixture(autouse=True)
def healthy(request: pytest.FixtureRequest) -> None:
    """Before each test that uses the shared group, waits until all members run."""
    if "group" in request.fixturenames:
        eventually(lambda: all_running("tally"))


def submit_once(group: raft_actors.Group, label: str) -> None:
    result = group.submit(label.encode(), timeout_s=20.0)
    assert result == b"1", f"{label} was applied {result.decode()} times"


def counts(group: raft_actors.Group) -> dict[str, int]:
    found: dict[str, int] = json.loads(group.query(b"", timeout_s=20.0))
    return found


def member_with_role(role: str, group: raft_actors.Group) -> raft_actors.MemberStatus:
    return eventually(lambda: [status for status in group.status() if status.role == role])[0]


class TestAReplicatedCounterLosesNothing:
    """Processes killed at any moment lose no acknowledged command, and no command is applied twice."""

    def kill_and_check(self, group: raft_actors.Group, *pids: int | None) -> None:
        load = Load(lambda label: submit_once(group, label))
        with load:
            kill_process(*pids)
            load.wait_for_more()
            eventually(lambda: all_running("tally"))
        load.check(counts(group))
        assert {status.pid for status in group.status()}.isdisjoint(pids)

    @pytest.mark.slow
    def test_the_leaders_application_reports_its_peers_death_to_the_followers(self, group: raft_actors.Group) -> None:
        """Without the report, the followers would wait for their election timeout."""

        def told() -> int:
            journals = ray.get([peer.events.remote(0, 0) for peer in followers], timeout=10)
            reasons = [event["details"].get("why") for journal in journals for event in journal]
            return reasons.count("the leader's process ended")

        leader = member_with_role("leader", group)
        followers = [peer for member, peer in enumerate(group.peers) if member != leader.id]
        submit_once(group, "before the news")  # the leader's application is attached
        before = told()
        kill_process(leader.pid)
        eventually(lambda: told() > before, within_s=10.0)

    def test_no_command_is_lost_when_all_peers_are_killed_at_once(self, group: raft_actors.Group) -> None:
        self.kill_and_check(group, *(status.pid for status in group.status()))

    def test_no_command_is_lost_when_the_leaders_application_is_killed(self, group: raft_actors.Group) -> None:
        self.kill_and_check(group, member_with_role("leader", group).server_pid)

    def test_no_command_is_lost_when_the_leaders_peer_and_application_are_killed(
        self, group: raft_actors.Group
    ) -> None:
        leader = member_with_role("leader", group)
        self.kill_and_check(group, leader.pid, leader.server_pid)

    def test_no_command_is_lost_when_every_process_is_killed(self, group: raft_actors.Group) -> None:
        members = group.status()
        self.kill_and_check(group, *(status.pid for status in members), *(status.server_pid for status in members))


class TestTheKeeperBringsMembersBack:
    """A member comes back after any death, and so does the keeper."""

    def end_permanently(self, group: raft_actors.Group, member: int) -> None:
        before = group.status()[member]
        ray.kill(group.peers[member], no_restart=True)
        again = eventually(lambda: all_running("tally"), within_s=KEEPER_POLL_S + 20)[member]
        assert again.pid != before.pid
        assert again.directory_id == before.directory_id, "it must come back with its data"
        assert (again.incarnation or 0) > (before.incarnation or 0)

    @pytest.mark.slow
    def test_the_keeper_recreates_a_peer_that_ray_will_not_restart(self, group: raft_actors.Group) -> None:
        self.end_permanently(group, 1)

    def test_a_killed_keeper_restarts_and_still_recreates_members(self, group: raft_actors.Group) -> None:
        keeper = keeper_of("tally")
        (pid,) = [row["pid"] for row in _actors_by_name("raft:tally:keeper")]
        kill_process(pid)
        progress = eventually(lambda: ray.get(keeper.progress.remote(), timeout=10))  # type: ignore[attr-defined]
        assert progress["began"] == "resumed", "a keeper that comes back finds the group, it does not make another one"
        self.end_permanently(group, 2)

    def test_a_client_does_not_subscribe_to_faults_when_the_keeper_is_silent(self, group: raft_actors.Group) -> None:
        """The client cannot learn whether the group allows faults, and a subscription would last until it closes."""
        (pid,) = [row["pid"] for row in _actors_by_name("raft:tally:keeper")]
        os.kill(pid, signal.SIGSTOP)
        try:
            with raft_actors.connect("tally", connect_timeout_s=0.2, label="late") as caller:
                assert caller.query(b"")
                assert not [thread.name for thread in threading.enumerate() if "late" in thread.name]
        finally:
            os.kill(pid, signal.SIGCONT)


def _actors_by_name(name: str) -> list[dict[str, int]]:
    actors = ray._private.state.actors().values()
    return [{"pid": each["Pid"]} for each in actors if each["Name"] == name and each["State"] == "ALIVE"]


class TestPeerMethods:
    """`start`, `get_state`, `verify_authority`, `status`, `describe` and `kill`, as methods of the peer actors."""

    def test_start_appends_on_the_leader_and_returns_not_leader_on_followers(self, group: raft_actors.Group) -> None:
        def one_started() -> list[Started]:
            label = f"started {next(numbers)}"
            found = ray.get([peer.start.remote(label.encode()) for peer in group.peers], timeout=10)
            started = [answer for answer in found if isinstance(answer, Started)]
            named = {answer.leader for answer in found if isinstance(answer, NotLeader)}
            if len(started) != 1 or named != {found.index(started[0])}:
                return []
            submit_once(group, f"behind {label}")  # the log has both in this order, or has lost the first one
            return started if counts(group).get(label) == 1 else []

        numbers = itertools.count()
        (started,) = eventually(one_started)
        assert started.index > 0
        assert started.term > 0

    def test_waiting_calls_of_start_and_verify_authority_do_not_starve_the_others(
        self, group: raft_actors.Group, tmp_path: Path
    ) -> None:
        release_file = tmp_path / "release"

        def stall_proposals_and_reads(
            peer: Any, release_file: Path = release_file, timeout_s: float = 2 * PATIENCE_S
        ) -> None:
            def blocked(*_: object) -> NotLeader:
                until_s = time.monotonic() + timeout_s
                while not release_file.exists() and time.monotonic() < until_s:
                    time.sleep(0.01)
                return NotLeader(leader=None)

            peer.propose = peer.read = blocked

        peer = group.peers[0]
        ray.get(peer.__ray_call__.remote(stall_proposals_and_reads), timeout=PATIENCE_S)
        waiting = [ref for _ in range(5) for ref in (peer.start.remote(b"held"), peer.verify_authority.remote())]
        try:
            ray.get([peer.get_state.remote(), peer.status.remote()], timeout=PATIENCE_S)
        finally:
            release_file.touch()
            ray.get(waiting, timeout=PATIENCE_S)
            ray.get(peer.__ray_call__.remote(lambda it: [delattr(it, name) for name in ("propose", "read")]))

    def test_start_names_the_limit_of_a_command(self, group: raft_actors.Group) -> None:
        peer = eventually(lambda: next((each for each in group.peers if ray.get(each.get_state.remote())[1]), None))
        with pytest.raises(raft_actors.OperationError, match=r"accepts at most \d+ bytes: split") as raised:
            ray.get(peer.start.remote(bytes(10 << 20)), timeout=PATIENCE_S)
        assert raised.value.outcome == "not_done"
        assert 0 < FAST.proposal_bytes_max - raised.value.bytes_max < 200

    def test_one_peer_leads_and_verifies_its_authority(self, group: raft_actors.Group) -> None:
        def one_verified() -> bool:
            states = ray.get([peer.get_state.remote() for peer in group.peers], timeout=10)
            answers = ray.get([peer.verify_authority.remote() for peer in group.peers], timeout=10)
            leading = [leads for _, leads in states]
            verified = [isinstance(answer, ReadAt) for answer in answers]
            return leading.count(True) == 1 and leading == verified and len({term for term, _ in states}) == 1

        eventually(one_verified)

    def test_status_and_describe_identify_the_member(self, group: raft_actors.Group) -> None:
        for number, peer in enumerate(group.peers):
            status, description = ray.get([peer.status.remote(), peer.describe.remote()], timeout=10)
            assert status["state"] == description["state"] == "running"
            assert status["member_id"] == description["member_id"] == number
            assert status["directory_id"] == description["directory_id"]
            assert description["genesis"]
            assert description["group"] == "tally"
            assert status["log_bytes"] > 0
            assert status["pid"] == description["pid"] != os.getpid()

    def test_kill_can_be_called_twice_and_the_peer_restarts(self, group: raft_actors.Group) -> None:
        peer = group.peers[0]
        pid = group.status()[0].pid
        assert ray.get([peer.kill.remote(), peer.kill.remote()], timeout=20) == [None, None]
        eventually(lambda: all_running("tally"))
        assert group.status()[0].pid != pid

    def test_a_killed_peer_exits_although_its_calls_to_another_member_hang(self, group: raft_actors.Group) -> None:
        leader, follower = member_with_role("leader", group), member_with_role("follower", group)
        left, stopped = psutil.Process(leader.pid), psutil.Process(follower.pid)
        stopped.suspend()
        try:
            submit_once(group, "while one stands still")  # leaves a call to the suspended member in flight
            ray.get(group.peers[leader.id].kill.remote(), timeout=20)
            left.wait(timeout=15)
        finally:
            stopped.resume()

    def test_connecting_to_an_unknown_group_names_it_in_the_error(self, ray_cluster: None) -> None:
        with pytest.raises(raft_actors.UnknownStore, match="no store 'nobody' runs"):
            raft_actors.connect("nobody")


def open_memory(
    path: str, *, group: str, member_id: MemberId, segment_bytes_max: int, allow_unsafe_data_dir: bool
) -> Storage:
    """A custom storage factory, as a user would write one."""
    return MemoryStorage.open(MemoryDisk(directory_id=DirectoryId(os.urandom(16))), group=group, member_id=member_id)


class TestCustomStorage:
    @pytest.mark.slow
    def test_a_group_on_in_memory_storage_writes_no_file(self, group_name: str, tmp_path: Path) -> None:
        with raft_actors.start(
            group_name, Tally, members=1, data_dir=str(tmp_path), config=FAST, storage=open_memory
        ) as group:
            submit_once(group, "x")
            assert counts(group) == {"x": 1}
            assert ray.get_actor(peer_name(group_name, MemberId(0)), namespace=NAMESPACE)
        assert list(tmp_path.iterdir()) == []
