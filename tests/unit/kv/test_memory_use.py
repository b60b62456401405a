"""The memory that a server keeps for values and clients, measured with tracemalloc.

The cases follow the memory tests of the key/value server lab in MIT's distributed systems course (2024).
"""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors.client.operation import Request
from raft_actors.config import MIB
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import encode_append, encode_get, encode_put
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.protocol.values import encode
from raft_actors.kv.server import change_log
from raft_actors.kv.server.machine import KVMachine
from raft_actors.protocol.batches import Batch, ClientId
from raft_actors.protocol.codec import join_fragments
from raft_actors.server.sessions import Sessions
from raft_actors.server.settings import SessionLimits

LARGE = Limits(value_bytes_max=32 * MIB, batch_bytes_max=64 * MIB)
VALUE_BYTES = 10 * MIB
CLIENTS = 20_000
"""A fifth of the lab's number, which is enough because the cost is linear."""
CLIENT_BYTES = 800
"""The lab allows 200 bytes in Go. A session here is also in a least-recently-used list."""

READER_BYTES = 10
"""As in the lab."""


class Replica:
    """The machine, and the sessions by which each command happens once."""

    def __init__(self) -> None:
        self._machine = KVMachine(LARGE)
        self._sessions = Sessions(SessionLimits(sessions_max=CLIENTS))
        self._index = 0

    def apply(self, command: bytes, *, client: int = 0, sequence: int = 0) -> None:
        """Applies a client's command, which acknowledges all its earlier ones."""
        self._index += 1
        client_id = ClientId(client.to_bytes(16, "big"))
        batch = Batch(client_id=client_id, sequence=sequence, acked_below=sequence, opens=0, commands=[command])
        self._sessions.apply_entry(self._index, 0, [batch], self._run)

    def _run(self, commands: list[bytes]) -> bytes:
        return join_fragments([self._machine.apply(self._index, command) for command in commands])

    def read(self) -> bytes:
        return self._machine.query(encode_get("k", limits=LARGE))


def put(value: str) -> bytes:
    return encode_put("k", encode(value, value_bytes_max=LARGE.value_bytes_max), limits=LARGE)


def append(value: str) -> bytes:
    return encode_append("k", encode(value, value_bytes_max=LARGE.value_bytes_max), limits=LARGE)


def kept_bytes(play: Callable[[Replica], None]) -> int:
    """Runs `play` on a new replica, and returns the bytes that are still allocated afterwards."""
    replica = Replica()
    tracemalloc.start()
    try:
        play(replica)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.fixture
def short_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrinks the history of old values that is kept for watches, which the lab's server does not have."""
    monkeypatch.setattr(change_log, "BYTES_MAX", VALUE_BYTES // 20)


def test_replaced_values_take_no_more_than_the_history() -> None:
    def play(replica: Replica) -> None:
        for sequence in range(5):
            replica.apply(put("x" * VALUE_BYTES), sequence=sequence)
        replica.apply(put(""), sequence=5)

    assert kept_bytes(play) < change_log.BYTES_MAX


@pytest.mark.usefixtures("short_history")
def test_a_large_value_that_was_replaced_is_gone() -> None:
    def play(replica: Replica) -> None:
        replica.apply(put("x" * VALUE_BYTES))
        replica.apply(put(""), sequence=1)

    assert kept_bytes(play) < VALUE_BYTES / 10


@pytest.mark.usefixtures("short_history")
def test_a_large_value_that_was_read_and_replaced_is_gone() -> None:
    def play(replica: Replica) -> None:
        replica.apply(put("x" * VALUE_BYTES))
        assert len(replica.read()) > VALUE_BYTES
        replica.apply(put(""), sequence=1)

    assert kept_bytes(play) < VALUE_BYTES / 10


def test_large_appends_keep_only_the_resulting_value() -> None:
    def play(replica: Replica) -> None:
        replica.apply(append("x" * VALUE_BYTES))
        replica.apply(append("x" * VALUE_BYTES), sequence=1)

    assert 2 * VALUE_BYTES <= kept_bytes(play) <= 3 * VALUE_BYTES


@pytest.mark.parametrize(
    "ask",
    [
        lambda requests, value: requests.put("k", value, None),
        lambda requests, value: requests.append("k", value),
        lambda requests, value: requests.put_many({"k": value}),
    ],
    ids=["put", "append", "put_many"],
)
def test_a_pending_write_holds_its_value_only_once(ask: Callable[[Requests, str], Request[Any]]) -> None:
    """The client keeps the encoded command for retries. The result's decoder must not hold a second copy."""
    requests, value = Requests(group="default", allow_pickle=False, limits=LARGE), "x" * VALUE_BYTES
    tracemalloc.start()
    try:
        request = ask(requests, value)
        kept = request.data, request.decode
        del request
        assert VALUE_BYTES <= tracemalloc.get_traced_memory()[0] < 1.1 * VALUE_BYTES
        assert kept
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_each_writing_client_costs_little_memory() -> None:
    command = put("")

    def play(replica: Replica) -> None:
        for client in range(CLIENTS):
            replica.apply(command, client=client)

    assert kept_bytes(play) <= CLIENTS * CLIENT_BYTES


def test_reading_clients_cost_no_memory() -> None:
    def play(replica: Replica) -> None:
        for _ in range(CLIENTS):
            replica.read()

    assert kept_bytes(play) < CLIENTS * READER_BYTES
