"""Runs `ApplicationActor` as a plain object on one event loop, connected by a real socket to a fake peer.

`run_with_actor(scenario)` calls the coroutine `scenario` with a `Pair`: the actor, and the peer that the test plays.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from raft_actors.core.types import LogIndex, MemberId
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import Applied, Attached, ReadAt
from raft_actors.protocol.batches import encode_batch
from raft_actors.protocol.client_messages import (
    ANSWER,
    QUERY_ANSWER,
    Answer,
    Consistency,
    Query,
    QueryAnswer,
    encode_query,
    encode_submit,
)
from raft_actors.protocol.frames import IpcKind
from raft_actors.server.actor import ApplicationActor
from raft_actors.server.machine import MachineSource
from tests.support.server import builders
from tests.support.server.builders import Journal, batch
from tests.support.server.fake_peer import CLUSTER, LONG_S, Connection, FakePeer, attached, until

LONG_MS = int(LONG_S * 1000)


class Context:
    """A fake of Ray's runtime context."""

    def __init__(self) -> None:
        self.run_count = 0
        self.watched: list[tuple[int, Attached]] = []
        """The peer processes that the actor has asked to watch."""
        self.ended = threading.Event()
        self.current_actor = self
        self.run = self

    def get_node_id(self) -> str:
        return "node"

    def remote(self) -> None:
        self.run_count += 1


done, found = partial(builders.done, cluster_id=CLUSTER), partial(builders.found, cluster_id=CLUSTER)
"""The answers of an actor, which name its cluster."""


class Pair:
    """An actor, and the peer that it finds."""

    def __init__(self, actor: ApplicationActor, listening: FakePeer) -> None:
        self.actor = actor
        self.listening = listening

    async def attached(self, applied_index: int = 0) -> tuple[Connection, application_messages.Attach]:
        """Accepts the actor's next connection and attach request, and waits until the actor is attached."""
        peer = await self.listening.accept()
        request = await peer.answer_attach(attached(applied_index))
        answer = await peer.apply(
            application_messages.Apply(epoch=request.epoch, first_index=LogIndex(1), entries=()), 10**6
        )
        assert isinstance(answer, Applied)
        return peer, request

    def submit(self, *commands: bytes, timeout_ms: int = LONG_MS) -> asyncio.Task[Answer]:
        """One batch of these commands."""
        given = encode_batch(batch(next(_SEQUENCES), *commands, opens=0))
        data = encode_submit(given, timeout_ms=timeout_ms, attempt=1)
        return asyncio.create_task(decoded(self.actor.submit(data), ANSWER.decode))

    def query(
        self, *requests: bytes, consistency: Consistency = "linearizable", timeout_ms: int = LONG_MS
    ) -> asyncio.Task[QueryAnswer]:
        data = encode_query(Query(requests=list(requests), consistency=consistency, timeout_ms=timeout_ms))
        return asyncio.create_task(decoded(self.actor.query(data), QUERY_ANSWER.decode))

    async def error(self) -> Any:
        return (await self.actor.status())["error"]


_SEQUENCES = itertools.count(1)


async def decoded(call: Coroutine[Any, Any, bytes], decode: Callable[[bytes], Any]) -> Any:
    async with asyncio.timeout(LONG_S):
        return decode(await call)


async def answer_read(peer: Connection, index: int) -> None:
    """Takes the next request for a read index, and answers it."""
    number = (await peer.take(IpcKind.READ)).number
    await peer.send(
        (IpcKind.READ_ANSWER, number, application_messages.READ_ANSWER.encode(ReadAt(index=LogIndex(index))))
    )


def run_with_actor(scenario: Callable[[Pair], Coroutine[Any, Any, None]], machine: MachineSource = Journal) -> None:
    """Starts an actor and a fake peer, and awaits `scenario` with both."""

    @asynccontextmanager
    async def running() -> AsyncIterator[Pair]:
        with FakePeer() as listening:
            actor = ApplicationActor("group", MemberId(0), machine)
            actor._ports.connector.ask_for_address = lambda: listening.address  # type: ignore[method-assign]
            life = asyncio.create_task(actor.run())
            try:
                yield Pair(actor, listening)
            finally:
                listening.close()  # as the end of the peer; a transport must not be left to the collector
                await until(lambda: actor._server.link is None)
                life.cancel()

    async def run() -> None:
        async with running() as pair:
            await scenario(pair)

    asyncio.run(run())
