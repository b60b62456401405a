"""`NodeAgent` pauses and kills processes and breaks their disks. It is tested on real child processes.

For each timed fault the agent starts a guard: a process that sleeps, and undoes the fault even if the agent has died.
"""

from __future__ import annotations

import os
import pickle
import signal
import subprocess
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from unittest.mock import Mock

import psutil
import pytest

import raft_actors.faults.node_agent
from raft_actors.common import system
from raft_actors.core.types import MemberId
from raft_actors.errors import DirectoryLocked, FaultFailed, TargetGone
from raft_actors.faults.node_agent import CHUNK_BYTES, NodeAgent
from raft_actors.storage.custom import LabelledStorage, locked_folder
from raft_actors.storage.directory import open_data_directory
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import member_path
from tests.support.peer.running import wait_for

LONG_S = 61 + os.getpid() % 1000 / 1000
"""A duration unique to this test process, which distinguishes its guards from those of parallel test runs."""
"""No test lasts this long, so a `sleep` of this length belongs to a guard."""


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[NodeAgent]:
    found = NodeAgent("g", str(tmp_path))
    yield found
    found.end_all()


@pytest.fixture
def start() -> Iterator[Callable[[], psutil.Process]]:
    """Yields a function that starts a process named like a Ray actor."""
    started: list[subprocess.Popen[bytes]] = []

    def run() -> psutil.Process:
        process = subprocess.Popen(["ray::echo"], executable="/bin/cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        started.append(process)
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(b"?\n")
        process.stdin.flush()
        assert process.stdout.readline() == b"?\n", "the process is not running"
        return psutil.Process(process.pid)

    yield run
    for process in started:
        process.kill()
        process.communicate()


Start = Callable[[], psutil.Process]


class TestPauses:
    def test_a_process_paused_twice_stays_paused_until_the_second_pause_ends(
        self, agent: NodeAgent, start: Start
    ) -> None:
        process = start()
        with mock.patch.object(psutil.Process, "resume") as resume:
            for _ in range(2):
                assert agent.stop(LONG_S, process.pid)
                assert process.status() == psutil.STATUS_STOPPED
        assert not resume.called, "the process must not run between the two"
        wait_for(lambda: len(guards()) == 1)
        assert agent.end("run", process.pid) == 0
        assert process.status() != psutil.STATUS_STOPPED

    def test_a_peer_stays_paused_when_its_server_is_killed(self, agent: NodeAgent, start: Start) -> None:
        peer, server = start(), start()
        assert agent.stop(LONG_S, peer.pid, server.pid)
        assert agent.kill(server.pid)
        assert peer.status() == psutil.STATUS_STOPPED
        assert agent.end("run", peer.pid) == 0

    def test_pausing_a_slowed_process_stops_it_completely(self, agent: NodeAgent, start: Start) -> None:
        process = start()
        assert agent.slow(LONG_S, 10, 5, process.pid)
        assert agent.stop(LONG_S, process.pid)
        assert {process.status() for _ in range(200)} == {psutil.STATUS_STOPPED}

    @pytest.mark.long
    def test_a_pause_that_ended_leaves_no_process_behind(self, agent: NodeAgent, start: Start) -> None:
        process = start()
        agent.stop(LONG_S, process.pid)
        deadline_s = time.monotonic() + 10
        while not (guard := guards()):
            assert time.monotonic() < deadline_s, "the pause has no guard process"
        agent.end("run", process.pid)
        _, alive = psutil.wait_procs(guard, timeout=10)
        assert alive == []


class TestVeryShortFaults:
    """On a busy machine, the agent can wait for a core for longer than a fault lasts."""

    @pytest.fixture(autouse=True)
    def late_agent(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def late(look: Callable[..., Any], *arguments: Any) -> Any:
            time.sleep(0.05)
            return look(*arguments)

        for name in ("_state", "file_size_limits"):
            look = getattr(raft_actors.faults.node_agent, name)
            monkeypatch.setattr(raft_actors.faults.node_agent, name, partial(late, look))

    @pytest.mark.parametrize(("fault", "arguments"), [("stop", ()), ("slow", (1, 10_000))])
    def test_the_processes_stop_and_run_again(
        self, agent: NodeAgent, start: Start, fault: str, arguments: tuple[int, ...]
    ) -> None:
        peer, server = start(), start()
        assert getattr(agent, fault)(0.001, *arguments, peer.pid, server.pid)
        wait_for(lambda: psutil.STATUS_STOPPED not in (peer.status(), server.status()))

    @pytest.mark.linux("prlimit")
    def test_the_disk_fails_and_works_again(self, agent: NodeAgent, start: Start) -> None:
        process = start()
        assert agent.fail_disk(0.001, process.pid)
        wait_for(lambda: process.rlimit(psutil.RLIMIT_FSIZE)[0] != 0)


class TestRaceWithProcessExit:
    def test_a_fault_on_a_zombie_process_raises_target_gone(self, agent: NodeAgent, start: Start) -> None:
        """A zombie still has its pid, but no command line."""
        process = start()
        process.kill()
        wait_for(lambda: process.status() == psutil.STATUS_ZOMBIE)
        for hit in (agent.kill, partial(agent.stop, LONG_S), partial(agent.fail_disk, LONG_S)):
            with pytest.raises(TargetGone):
                hit(process.pid)
        assert not guards()

    @pytest.mark.linux("prlimit")
    def test_a_disk_fault_succeeds_even_if_the_process_dies_of_it_at_once(
        self, agent: NodeAgent, start: Start, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        process, limit = start(), psutil.Process.rlimit

        def and_write(self: psutil.Process, *arguments: Any) -> Any:
            if len(arguments) == 1:
                return limit(self, *arguments)
            limit(self, *arguments)
            os.kill(self.pid, signal.SIGXFSZ)
            os.waitpid(self.pid, 0)

        monkeypatch.setattr(psutil.Process, "rlimit", and_write)
        assert agent.fail_disk(LONG_S, process.pid)


def guards() -> list[psutil.Process]:
    """Returns the sleeping guard processes of this test run."""
    return [each for each in psutil.process_iter(["cmdline"]) if each.info["cmdline"] == ["sleep", f"{LONG_S:.3f}"]]


class TestDisks:
    def test_a_disk_fault_is_rejected_on_macos(self, agent: NodeAgent, start: Start) -> None:
        process = start()
        with mock.patch.object(system, "sys", platform="darwin"), pytest.raises(FaultFailed, match="on Linux"):
            agent.fail_disk(LONG_S, process.pid)
        assert agent.end("disk", process.pid) is None

    @pytest.mark.linux("prlimit")
    def test_a_disk_that_failed_twice_is_repaired(self, agent: NodeAgent, start: Start) -> None:
        process = start()
        before = process.rlimit(psutil.RLIMIT_FSIZE)
        for _ in range(2):
            assert agent.fail_disk(LONG_S, process.pid)
            assert process.rlimit(psutil.RLIMIT_FSIZE)[0] == 0
        assert agent.end("disk", process.pid) == 0
        assert process.rlimit(psutil.RLIMIT_FSIZE) == before

    @pytest.mark.linux("prlimit")
    def test_a_disk_is_repaired_in_time_though_the_agent_died(
        self, agent: NodeAgent, start: Start, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Else the process would end at its next write, long after the fault. The agent's own timer is left out."""
        never = SimpleNamespace(start=lambda: None, cancel=lambda: None)
        monkeypatch.setattr(raft_actors.faults.node_agent.threading, "Timer", lambda *_: never)
        process = start()
        before = process.rlimit(psutil.RLIMIT_FSIZE)
        agent.fail_disk(0.1, process.pid)
        wait_for(lambda: process.rlimit(psutil.RLIMIT_FSIZE) == before)

    def test_kill_and_lock_can_be_repeated_while_the_directory_is_locked(
        self, agent: NodeAgent, start: Start, tmp_path: Path
    ) -> None:
        for _ in range(2):
            process = start()
            assert agent.kill_and_lock(0, process.pid)
            assert not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
        waits = start()
        assert agent.wipe(0, waits.pid)
        assert not waits.is_running() or waits.status() == psutil.STATUS_ZOMBIE
        with pytest.raises(DirectoryLocked):
            open_member_0(tmp_path)
        assert agent.unlock(0)
        open_member_0(tmp_path)()

    def test_the_snapshot_that_is_damaged_is_the_newest(self, agent: NodeAgent, start: Start, tmp_path: Path) -> None:
        """A starting member reads only its newest snapshot."""
        open_member_0(tmp_path)()
        path = Path(member_path(str(tmp_path), "g", MemberId(0)))
        names = [f"snap-{index:020d}-00000000.snap" for index in (3, 20, 100)]
        for name in names:
            (path / name).write_bytes(b"x" * 100)
        agent.kill_and_lock(0, start().pid)
        assert {agent.damage(0, "snapshot", seed, start().pid).split()[0] for seed in range(8)} == {names[-1]}

    def test_the_process_is_not_killed_if_there_is_no_file_to_damage(
        self, agent: NodeAgent, start: Start, tmp_path: Path
    ) -> None:
        open_member_0(tmp_path)()
        process = start()
        with pytest.raises(FaultFailed, match="nothing was damaged"):
            agent.damage(0, "snapshot", 1, process.pid)
        assert process.is_running()
        assert process.status() != psutil.STATUS_ZOMBIE


def open_member_0(data_dir: Path) -> Callable[[], None]:
    """Opens member 0's data directory, and returns the function that closes it."""
    path = member_path(str(data_dir), "g", MemberId(0))
    return open_data_directory(path, group="g", member_id=MemberId(0), allow_unsafe_data_dir=True, files=Files()).close


def test_ending_the_fault_while_the_object_store_fills_frees_all_objects(
    agent: NodeAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    held: list[weakref.ref[object]] = []

    def put(value: pickle.PickleBuffer) -> pickle.PickleBuffer:
        held.append(weakref.ref(value))
        if len(held) == 3:
            agent.end_all()
        return value

    monkeypatch.setattr(raft_actors.faults.node_agent.ray, "put", put)
    monkeypatch.setattr(raft_actors.faults.node_agent.ray, "get", lambda value, timeout: value)
    assert not agent.fill_object_store(LONG_S, 8 * CHUNK_BYTES, 1)
    assert [each() for each in held] == [None] * 3


class TestAPersister:
    @pytest.fixture
    def agent(self, tmp_path: Path) -> Iterator[NodeAgent]:
        found = NodeAgent("g", str(tmp_path), has_persister=True)
        yield found
        found.end_all()

    def test_one_without_a_folder_is_kept_down_and_cannot_be_wiped(self, agent: NodeAgent, tmp_path: Path) -> None:
        path = member_path(str(tmp_path), "g", MemberId(0))
        with pytest.raises(FaultFailed, match=r"nothing was wiped: call kill\(0, stay_down=True\)"):
            agent.wipe(0)
        assert agent.kill_and_lock(0)
        with pytest.raises(DirectoryLocked):
            LabelledStorage(Mock(), path, "g", MemberId(0), allow_unsafe=True)
        assert agent.unlock(0)
        assert not os.path.exists(path)

    def test_a_restarted_peer_that_got_the_lock_first_is_killed(
        self, agent: NodeAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        os.makedirs(path := member_path(str(tmp_path), "g", MemberId(0)), mode=0o700)
        with ExitStack() as peer:
            peer.enter_context(locked_folder(path))
            monkeypatch.setattr("raft_actors.faults.node_agent.ask", lambda *_, **__: {"pid": 7})
            monkeypatch.setattr(agent, "kill", lambda *pids: pids == (7,) and peer.close())
            agent.kill_and_lock(0)
            assert agent.is_locked(0)
