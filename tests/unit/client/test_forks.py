"""Clients in a forked child process, which lacks the parent's threads and must never hang waiting for them.

A call that needs the parent's Ray connection or pending operations raises. A client of `FakeServers` needs no Ray, so
it starts new threads in the child and works.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace

import pytest

import raft_actors
import raft_actors.network.actors
from raft_actors import kv
from raft_actors.client import remote_recorder, shared_client
from raft_actors.client.remote_recorder import RemoteRecorder
from raft_actors.client.sender import GroupClient
from raft_actors.common.process import keep_from_forks
from raft_actors.faults.control import ActorLink, Faults
from raft_actors.kv.config import Limits
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.recorder import RunClock
from tests.support import error_cases
from tests.support.client.interrupts import submit
from tests.support.client.world import FakeGroup, FakeServers

# these tests fork on purpose
pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")

LONG_S = 30.0
STUCK_S = 10
"""A child that has not answered by then waits for a thread that it does not have."""


def in_a_child(do: Callable[[], object]) -> str:
    """Runs the function in a forked child, and returns its result as text, or the name of its error."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(STUCK_S)
        try:
            said = str(do())
        except BaseException as failure:
            said = error_cases.name_of(failure, "FORKED_PROCESS", "RAY_NOT_INITIALISED")
        os.write(writer, said.encode())
        os._exit(0)
    os.close(writer)
    with open(reader, "rb") as answer:
        said = answer.read().decode()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0, "the child hung"
    return said


def test_a_child_keeps_no_connection_open_that_its_parent_has_ended() -> None:
    """Otherwise the other end would not notice the parent's death while a forked worker lives."""
    ours, other = socket.socketpair()
    keep_from_forks(ours)
    begun, begin = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(begin, b"!")
        signal.pause()
    try:
        os.read(begun, 1)
        ours.close()
        other.settimeout(LONG_S)
        assert other.recv(1) == b""
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        for descriptor in (begun, begin):
            os.close(descriptor)
        other.close()


@pytest.fixture
def connected(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Makes this process appear connected to Ray."""
    context = SimpleNamespace(get_session_name=lambda: "session", get_worker_id=lambda: "worker", namespace="app")
    ray = SimpleNamespace(is_initialized=lambda: True)
    monkeypatch.setattr(raft_actors.network.actors, "runtime_context", lambda: context)
    monkeypatch.setattr("raft_actors.backends.runtime_context", lambda: context)
    monkeypatch.setattr(raft_actors.network.actors, "ray", ray)
    yield
    shared_client.close_all()


CLIENT = kv.Client("prod")
CALLS: dict[str, Callable[[], object]] = {
    "a client of the parent": lambda: CLIENT.get("a"),
    "the same in a coroutine": lambda: asyncio.run(CLIENT.aio.get("a")),
    "connect": lambda: kv.connect("prod"),
    "start": lambda: kv.start("prod"),
    "status": lambda: kv.status("prod"),
    "a group of the parent": lambda: raft_actors.Group("prod").query(b""),
    "its peers": lambda: raft_actors.Group("prod").peers,
    "its members": lambda: kv.membership("prod").list(),
    "its faults": lambda: Faults("prod", ActorLink("prod", None)).subscribers(),
}


@pytest.mark.usefixtures("connected")
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_the_child_of_a_connected_parent_rejects_all_calls(call: Callable[[], object]) -> None:
    assert in_a_child(call) == "FORKED_PROCESS"


@pytest.mark.usefixtures("connected")
def test_a_recording_client_can_be_unpickled_in_the_child() -> None:
    """`multiprocessing.Pool` never answers when its child cannot read an argument."""
    recorder = RemoteRecorder("prod", None, RunClock.start(), Fingerprinter())
    data = pickle.dumps(kv.Client("prod", record=recorder))
    recorder.close()
    assert in_a_child(lambda: pickle.loads(data)) == repr(CLIENT)


def test_the_child_of_an_unconnected_parent_is_told_to_call_ray_init() -> None:
    assert in_a_child(lambda: CLIENT.get("a")) == "RAY_NOT_INITIALISED"


def test_waiting_for_a_parents_pending_operation_raises_in_the_child() -> None:
    servers = FakeServers()
    caller = GroupClient("test", servers)
    ended = submit(caller, b"x", LONG_S)
    assert ended.result(LONG_S) == b"1"
    servers.answering = False
    pending = submit(caller, b"x", LONG_S)
    assert in_a_child(ended.result) == str(b"1")
    assert in_a_child(pending.result) == in_a_child(pending.exception) == "FORKED_PROCESS"
    caller.close()


def test_without_ray_coroutines_work_in_both_parent_and_child() -> None:
    def ask(client: kv.Client) -> object:
        return asyncio.run(client.aio.get("a", "nothing"))

    async def main() -> object:
        waiting = asyncio.create_task(parent.aio.get("a", "nothing"))
        await asyncio.sleep(0)
        assert in_a_child(lambda: ask(parent)) == "nothing"
        return await waiting

    servers = FakeServers(FakeGroup(machine=lambda: KVMachine(Limits())))
    parent = kv.Client("test", make_client=lambda: GroupClient("test", servers))
    assert ask(parent) == "nothing"
    assert asyncio.run(main()) == "nothing"
    parent.close()


def test_an_exiting_child_does_not_flush_the_parents_recorder() -> None:
    """The parent may hold the lock for sending recorded operations, and the child would wait for that lock forever."""
    recorder = RemoteRecorder("g", None, RunClock.start(), Fingerprinter())
    with recorder._sending:
        assert in_a_child(remote_recorder._flush_at_exit) == "None"
    recorder.close()
