"""`PeerEnd`: a server watches its peer's process, and reports its death to the other peers to speed up the election.

A real `sleep` process stands for the peer, and the other peers are fakes that record the reports.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import RayError

from raft_actors.core.types import MemberId
from raft_actors.protocol.peer_messages import PeerEnded, decode_ended
from raft_actors.server import peer_link as peer_end_module
from raft_actors.server.peer_link import PeerEnd
from tests.support.server.fake_peer import CLUSTER, attached, until

QUIET_S = 0.05


class Others:
    """The other members' peers, by the names of their actors."""

    def __init__(self) -> None:
        self.told: list[PeerEnded] = []
        self.peers = {"raft:g:peer:0": self._peer(), "raft:g:peer:2": self._peer()}

    def _peer(self) -> Any:
        return SimpleNamespace(peer_ended=SimpleNamespace(remote=lambda data: self.told.append(decode_ended(data))))


@pytest.fixture
def others(monkeypatch: pytest.MonkeyPatch) -> Others:
    others = Others()
    names = [*others.peers, "raft:g:peer:1", "raft:g:peer:3", "raft:g:server:0", "raft:other:peer:0"]
    listed = [{"name": name, "namespace": "raft_actors"} for name in names]
    monkeypatch.setattr("ray.util.list_named_actors", lambda all_namespaces: listed)
    monkeypatch.setattr(peer_end_module, "find_actor", others.peers.get)  # member 3 has just gone
    return others


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process
        process.kill()


@pytest.fixture(autouse=True)
def without_pidfd(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in conda-forge's builds of Python."""
    monkeypatch.delattr("os.pidfd_open", raising=False)


def closed() -> asyncio.Event:
    """The peer's socket has closed, which says nothing about its process."""
    event = asyncio.Event()
    event.set()
    return event


def run_with_watch(scenario: Callable[[PeerEnd], Coroutine[Any, Any, None]]) -> None:
    """Awaits the scenario with member 1's `PeerEnd`, once that has found the other peers."""

    async def run() -> None:
        end = PeerEnd("g", MemberId(1))
        knowing = asyncio.create_task(end.know_others_for_ever())
        await until(lambda: bool(end._others))
        await scenario(end)
        knowing.cancel()

    asyncio.run(run())


def test_all_others_are_told_which_start_has_ended(others: Others, process: subprocess.Popen[bytes]) -> None:
    async def scenario(end: PeerEnd) -> None:
        end.watch(process.pid, attached(), closed())
        await asyncio.sleep(QUIET_S)
        assert not others.told, "it lives"
        process.kill()
        await until(lambda: len(others.told) == 2)

    run_with_watch(scenario)
    assert {(news.cluster_id, news.member_id, news.incarnation.start_count) for news in others.told} == {
        (CLUSTER, 1, 1)
    }


def test_a_second_attachment_takes_the_place_of_the_first(others: Others, process: subprocess.Popen[bytes]) -> None:
    """The peer had cut its application off. The process is the same, and its end is told once."""

    async def scenario(end: PeerEnd) -> None:
        end.watch(process.pid, attached(), closed())
        end.watch(process.pid, replace(attached(), start_count=2), closed())
        process.kill()
        await until(lambda: len(others.told) == 2)
        await asyncio.sleep(QUIET_S)

    run_with_watch(scenario)
    assert [news.incarnation.start_count for news in others.told] == [2, 2]


def test_an_already_dead_process_is_reported_at_once(others: Others, process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()

    async def scenario(end: PeerEnd) -> None:
        end.watch(process.pid, attached(), asyncio.Event())
        await until(lambda: len(others.told) == 2)

    run_with_watch(scenario)


def test_an_invisible_process_is_not_reported(others: Others) -> None:
    """The kernel gives pid 0 for one in another namespace."""

    async def scenario(end: PeerEnd) -> None:
        end.watch(0, attached(), closed())
        await asyncio.sleep(QUIET_S)

    run_with_watch(scenario)
    assert not others.told


def test_one_dead_recipient_does_not_block_the_report_to_the_others(
    others: Others, process: subprocess.Popen[bytes]
) -> None:
    def gone(data: bytes) -> None:
        raise RayError("this actor has died")

    others.peers["raft:g:peer:0"].peer_ended.remote = gone

    async def scenario(end: PeerEnd) -> None:
        end.watch(process.pid, attached(), closed())
        process.kill()
        await until(lambda: bool(others.told))

    run_with_watch(scenario)


def test_a_peer_whose_socket_is_open_is_not_polled(
    others: Others, process: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle member pays nothing for the watch."""
    polls: list[object] = []
    monkeypatch.setattr("psutil.Process.is_running", lambda process: not polls.append(process))

    async def scenario(end: PeerEnd) -> None:
        socket_closed = asyncio.Event()
        end.watch(process.pid, attached(), socket_closed)
        await asyncio.sleep(QUIET_S)
        assert not polls
        socket_closed.set()
        await until(lambda: bool(polls))

    run_with_watch(scenario)
