"""`KVServer`: the Ray actor beside each Raft peer, which holds that member's copy of the keys.

For example, a `kv.Client` sends a put to the leader's server:

1. `Server.submit` (raft_actors/server/server.py) proposes the command to the peer, as a log entry.
2. When a majority has the entry on disk, each member's peer sends it to its server's `apply_entries`.
3. `KVMachine._put` (machine.py) writes the key. The leader's server then answers the client with the new version.

The actor inherits `submit` and `query`, and leaves its decisions to `StoreServer` (store_server.py), which a simulation
runs too. The methods `get`, `put`, `append` and `delete` below take the same steps, for a caller with this actor's
handle. Unlike a client, they do not look for the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from ray.exceptions import RayError

from raft_actors.client.operation import ClientSession, Request
from raft_actors.common.clock import lease_clock_ms
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, DiskFull, IncompatibleVersion, LogFull, OperationError, Superseded
from raft_actors.kv.config import decode_genesis_settings, decode_settings, encode_settings, without_quota
from raft_actors.kv.protocol import commands, results
from raft_actors.kv.protocol.encoded import Versioned
from raft_actors.kv.protocol.requests import Requests, checked_consistency
from raft_actors.kv.protocol.values import opened
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.store_server import TIMEOUT_MS, StoreServer
from raft_actors.kv.server.wall_clocks import WallClocks
from raft_actors.network.actors import find_actor, members_with
from raft_actors.network.names import peer_name
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import NotLeader
from raft_actors.protocol.batches import ClientId, SessionExpired, encode_batch
from raft_actors.protocol.client_messages import (
    ANSWER,
    QUERY_ANSWER,
    Answer,
    Consistency,
    Done,
    Query,
    QueryAnswer,
    QueryDone,
    Unknown,
    encode_query,
    encode_submit,
)
from raft_actors.protocol.codec import Malformed, split_fragments
from raft_actors.protocol.rejections import MachineStopped, NotCaughtUp
from raft_actors.server import settings as application_settings
from raft_actors.server.actor import ApplicationActor
from raft_actors.server.machine import Succession
from raft_actors.server.settings import HostLimits

ASK_EVERY_S: Final = 30.0
"""Seconds between two rounds of questions for the peers' wall clocks."""
RETRY_S: Final = (0.05, 2.0)
"""Shortest and longest pause between those rounds while too few peers have answered."""


class KVServer(ApplicationActor):
    """One member of a store. Pickled values are not opened here: they come back as `kv.types.Encoded`."""

    server_class = StoreServer
    _server: StoreServer

    def __init__(
        self,
        group: str,
        member_id: MemberId,
        machine: Callable[[bytes], KVMachine],
        limits: HostLimits | None = None,
        start_id: int = 0,
    ) -> None:
        super().__init__(group, member_id, machine, limits, start_id)
        self._server.wall_clocks = WallClocks(start_id, lease_clock_ms, _wall_ms) if start_id else None
        self._session = ClientSession(ClientId(os.urandom(16)), opens=0)
        """The session in which the direct calls `put`, `append` and `delete` are submitted."""

    def __repr__(self) -> str:
        return f"KVServer({self._member})"

    async def run(self) -> None:
        if not self._running and (clocks := self._server.wall_clocks) is not None:
            self._ports.spawn(self._keep_running(partial(_ask_for_ever, clocks, self._group)))
        await super().run()

    async def overdue_key_count(self) -> int:
        return self._server.store.overdue_key_count()

    # -- keys and values -----------------------------------------------------------------------------------------------

    async def get(self, key: str, default: Any = None, consistency: Consistency = "linearizable") -> Any:
        """The value of `key` as this member sees it, or `default`."""
        found = await self.get_versioned(key, consistency)
        return default if found is None else found.value

    async def get_versioned(self, key: str, consistency: Consistency = "linearizable") -> Versioned[Any] | None:
        """The value and its version, or None."""
        request = commands.encode_get(key, limits=self._server.store.limits)
        answer = await self._one_query(request, checked_consistency(consistency))
        found = results.decode_found(answer)
        return None if found is None else Versioned(value=opened(found.value), version=found.version)

    async def put(self, key: str, value: Any, if_version: int | None = None) -> int:
        """Sets the key, if this member leads. Returns the new version."""
        return await self._one_change(self._requests.put(key, value, if_version))

    async def append(self, key: str, value: Any) -> int:
        """Appends to the key, if this member leads. Returns the new version."""
        return await self._one_change(self._requests.append(key, value))

    async def delete(self, key: str, if_version: int | None = None) -> bool:
        """Deletes the key, if this member leads. Returns whether the key existed."""
        return await self._one_change(self._requests.delete(key, if_version))

    async def watch(self, *data: bytes) -> bytes:
        """Returns the changes since the caller's position (change_log.py). Waits a few seconds at most for one."""
        return await self._server.await_reply(self._server.watch, b"".join(data))

    # -- one attempt of a direct call ----------------------------------------------------------------------------------

    @property
    def _requests(self) -> Requests:
        return Requests(group=self._group, allow_pickle=True, limits=self._server.store.limits, reserved=())

    async def _one_query(self, request: bytes, consistency: Consistency) -> bytes:
        query = Query(requests=[request], consistency=consistency, timeout_ms=TIMEOUT_MS)
        answer = QUERY_ANSWER.decode(await self.query(encode_query(query)))
        if isinstance(answer, QueryDone) and not answer.failed:
            (result,) = split_fragments(answer.results)
            return result
        raise self._no_result(answer)

    async def _one_change[T](self, request: Request[T]) -> T:
        answer = await self._one_attempt(request)
        if isinstance(answer, SessionExpired):  # nothing happened, and the answer gave the index for a new session
            answer = await self._one_attempt(request)
        if isinstance(answer, Done):
            (result,) = split_fragments(answer.results)
            return request.decode(result)
        raise self._no_result(answer)

    async def _one_attempt[T](self, request: Request[T]) -> Answer:
        """Submits the command once, as its own batch, in the session that all direct callers of this server share."""
        session = self._session
        batch = session.new_batch([request.data])
        try:
            data = encode_submit(encode_batch(batch), timeout_ms=TIMEOUT_MS, attempt=1, write_class=request.write_class)
            answer = ANSWER.decode(await self.submit(data))
        finally:
            session.end(batch.sequence)
        if isinstance(answer, Done):
            session.answered()
        elif isinstance(answer, SessionExpired) and session is self._session:
            self._session = ClientSession(ClientId(os.urandom(16)), opens=answer.applied_index)
        return answer

    def _no_result(self, answer: Answer | QueryAnswer) -> OperationError:
        """Returns the error for a direct call whose answer has no result."""
        me = f"server {self._member_id} of store {self._group!r}"
        match answer:
            case NotLeader(leader=leader):
                whom = f"ask server {leader}" if leader is not None else "ask another one"
                return OperationError(f"{me} does not lead, nothing happened: {whom}, or use a kv.Client")
            case application_messages.LogFull(is_disk=is_disk, why=why):
                return (DiskFull if is_disk else LogFull)(
                    f"{me} rejected the operation, and nothing happened: {why}; free space on those members"
                )
            case application_messages.Superseded(why=why):
                return Superseded(why)
            case application_messages.AwaitingFirstSnapshot(why=why) | MachineStopped(why=why):
                return OperationError(f"{me} rejected the operation, and nothing happened: {why}; try again later")
            case application_messages.InDoubt():
                return OperationError(f"{me} rejected the operation, because {answer.why}; {answer.advice}")
            case NotCaughtUp():
                return OperationError(f"{me} has not caught up since its start: ask another one, or use a kv.Client")
            case Unknown(why=why):
                return OperationError(
                    f"{me} does not know the outcome of the operation ({why}): repeat it only with a condition",
                    outcome="unknown",
                )
            case _:
                return OperationError(
                    f"{me} rejected the operation, and nothing happened ({type(answer).__name__}): try again later"
                )

    # -- hooks for starting and restoring the store --------------------------------------------------------------------

    @staticmethod
    def first_commands(succession: Succession | None) -> list[bytes]:
        """Returns the commands with which a store continues from an earlier state, as after a restore. They end all
        leases, and raise the write number so that no version is used twice. Unless the store was only stopped, they
        also let its keys keep the time that they had left."""
        keep_time_left = commands.encode_clock(commands.NO_READING)
        if succession is None:
            return [commands.encode_skip(time.time_ns() // 1000, from_a_state=True), keep_time_left]
        pause_ms = commands.PAUSE_MS if succession.has_survivors else 0
        skips = commands.encode_skips_beyond(succession.floor_us, succession.generations, pause_ms=pause_ms)
        return skips if succession.is_newest_state else [*skips, keep_time_left]

    @staticmethod
    def hosts_own_class() -> bool:
        return False

    @staticmethod
    def fixed_settings(settings: bytes) -> bytes:
        """Returns the part of the settings that must be the same at every start of the store.

        That leaves out the release that created the store. It also leaves out the quota, which is replicated state: the
        quota that is passed to a start takes effect only when the store is created.
        """
        try:
            decoded = application_settings.decode_settings(settings)
            limits = without_quota(decode_settings(decoded.machine))
        except ConfigError, Malformed, IncompatibleVersion:  # not a store of this version: they differ anyway
            return settings
        return application_settings.encode_settings(replace(decoded, machine=encode_settings(limits)))

    @staticmethod
    def check_settings(settings: bytes) -> None:
        with contextlib.suppress(ConfigError, Malformed):  # not a store at all, which its members will say
            decode_genesis_settings(settings)


# -- the members' wall clocks ------------------------------------------------------------------------------------------


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


async def _ask_for_ever(clocks: WallClocks, group: str) -> None:
    """Keeps the peers' answers fresh. No peer has more than one open question."""

    async def ask(member_id: MemberId, peer: Any) -> None:
        with contextlib.suppress(RayError):  # the next round asks again
            await clocks.ask(member_id, peer)

    peers: dict[MemberId, Any] = {}
    questions: dict[MemberId, asyncio.Task[None]] = {}
    pause_s = RETRY_S[0]
    while True:
        with contextlib.suppress(RayError):  # Ray's head is down: keep the handles
            peers = await asyncio.to_thread(_find_peers, group)
        for member_id, peer in peers.items():
            if member_id not in questions or questions[member_id].done():
                questions[member_id] = asyncio.create_task(ask(member_id, peer))
        await asyncio.sleep(pause_s)
        pause_s = min(1.1 * pause_s, RETRY_S[1])  # slowly, because a start is waiting
        if not clocks.awaits_answers():
            await asyncio.sleep(ASK_EVERY_S)


def _find_peers(group: str) -> dict[MemberId, Any]:
    found = {member_id: find_actor(peer_name(group, member_id)) for member_id in members_with(group, "peer")}
    return {member_id: peer for member_id, peer in found.items() if peer is not None}
