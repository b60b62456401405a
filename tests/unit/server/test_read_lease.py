"""A server that holds a read lease answers `consistency="lease"` reads without asking its peer.

`run_with_actor` (running.py) runs the server without Ray. The test plays the peer and sets the clock.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raft_actors.core.entries import READ_LEASE_MS
from raft_actors.core.types import LogIndex
from raft_actors.protocol.application_messages import (
    READ,
    READ_ANSWER,
    AskReadLease,
    Epoch,
    NotLeader,
    Read,
    ReadAnswer,
    ReadAt,
)
from raft_actors.protocol.client_messages import QUERY_ANSWER, Consistency, Query, QueryAnswer, encode_query
from raft_actors.protocol.frames import IpcKind
from raft_actors.server import actor as actor_module
from raft_actors.server.reads import RENEWAL_MS, WANTED_MS, ReadLease
from tests.support.server.builders import apply_request, entry
from tests.support.server.fake_peer import Connection, until
from tests.unit.server.running import LONG_MS, Pair, found, run_with_actor

pytestmark = pytest.mark.usefixtures("context")

DEPOSED = NotLeader(leader=None)


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_ms=10_000)
    monkeypatch.setattr(actor_module, "lease_clock_ms", lambda: clock.now_ms)
    return clock


async def take(peer: Connection, kind: type[Read | AskReadLease]) -> int:
    frame = await peer.take(IpcKind.READ)
    assert isinstance(READ.decode(frame.payload), kind)
    return frame.number


async def send(peer: Connection, number: int, answer: ReadAnswer) -> None:
    await peer.send((IpcKind.READ_ANSWER, number, READ_ANSWER.encode(answer)))


async def holding(pair: Pair, index: int = 0) -> tuple[Connection, Epoch]:
    """Makes a first lease read, and grants the lease that the server requests for it."""
    peer, attach = await pair.attached()
    first = pair.query(b"all", consistency="lease")
    await send(peer, await take(peer, AskReadLease), ReadAt(index=LogIndex(index)))
    await send(peer, await take(peer, Read), ReadAt(index=LogIndex(0)))
    assert await first == found(b"all:", applied_index=0)
    return peer, attach.epoch


def socket_call(pair: Pair, consistency: Consistency = "lease") -> list[QueryAnswer]:
    """Calls as a client's socket does. The list gets the answer."""
    answers: list[QueryAnswer] = []
    query = encode_query(Query(requests=[b"all"], consistency=consistency, timeout_ms=LONG_MS))
    pair.actor._server.client_methods()[IpcKind.QUERY](query, lambda data: answers.append(QUERY_ANSWER.decode(data)))
    return answers


def test_the_holder_answers_within_the_call_until_the_lease_ends(clock: SimpleNamespace) -> None:
    async def run(pair: Pair) -> None:
        await holding(pair)
        clock.now_ms += READ_LEASE_MS - 1
        assert socket_call(pair) == [found(b"all:", applied_index=0)]
        clock.now_ms += 1
        assert socket_call(pair) == []
        assert (await pair.actor.status())["requests"]["lease_read"]["operations"] == 1

    run_with_actor(run)


def test_a_linearizable_read_never_trusts_the_lease() -> None:
    async def run(pair: Pair) -> None:
        peer, _ = await holding(pair)
        read = pair.query(b"all")
        await send(peer, await take(peer, Read), DEPOSED)
        assert await read == DEPOSED

    run_with_actor(run)


def test_the_holder_applies_the_entry_of_its_lease_first() -> None:
    async def run(pair: Pair) -> None:
        peer, epoch = await holding(pair, index=1)
        answers = socket_call(pair)
        assert answers == []
        await peer.apply(apply_request(1, entry(b"x"), epoch=epoch))
        assert answers == [found(b"all:x", applied_index=1)]

    run_with_actor(run)


def test_the_lease_ends_with_its_attachment() -> None:
    async def run(pair: Pair) -> None:
        peer, _ = await holding(pair)
        peer.close()
        await until(lambda: pair.actor._server.link is None)
        assert socket_call(pair) == [DEPOSED]

    run_with_actor(run)


def test_without_a_clock_that_counts_sleep_no_lease_is_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(pair: Pair) -> None:
        peer, _ = await pair.attached()
        read = pair.query(b"all", consistency="lease")
        await send(peer, await take(peer, Read), DEPOSED)
        assert await read == DEPOSED

    monkeypatch.setattr(actor_module, "COUNTS_SLEEP", False)
    run_with_actor(run)


def test_the_lease_is_renewed_between_reads(clock: SimpleNamespace) -> None:
    async def run(pair: Pair) -> None:
        peer, _ = await holding(pair)
        clock.now_ms += RENEWAL_MS
        await take(peer, AskReadLease)

    run_with_actor(run)


def test_a_lease_counts_from_before_its_request(clock: SimpleNamespace) -> None:
    async def run(pair: Pair) -> None:
        peer, _ = await pair.attached()
        first = pair.query(b"all", consistency="lease")
        number = await take(peer, AskReadLease)
        clock.now_ms += READ_LEASE_MS
        await send(peer, number, ReadAt(index=LogIndex(0)))
        await send(peer, await take(peer, Read), DEPOSED)
        assert await first == DEPOSED
        assert socket_call(pair) == []

    run_with_actor(run)


@pytest.mark.parametrize(("answer", "count"), [(ReadAt(index=LogIndex(1)), WANTED_MS // RENEWAL_MS), (DEPOSED, 1)])
def test_renewals_happen_only_for_a_while_after_a_read(answer: ReadAnswer, count: int) -> None:
    lease, asked_ms = ReadLease(), []
    for now_ms in range(3 * WANTED_MS):
        if now_ms == WANTED_MS:
            lease.want(now_ms)
        if lease.begin_renewal(now_ms):
            asked_ms.append(now_ms)
            lease.end_renewal(answer)
    assert asked_ms == [WANTED_MS + turn * RENEWAL_MS for turn in range(count)]
