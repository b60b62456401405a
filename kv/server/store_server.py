"""`StoreServer`: what a member's server decides for the key-value store, beyond what it does for any state machine.

It serves watches (change_log.py), gives a new store its first write number, and logs the wall clock's readings. The Ray
actor (actor.py) and a simulation run the same class.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final, cast

from raft_actors.common.failures import Failures
from raft_actors.core.types import MemberId
from raft_actors.errors import OperationError
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import commands
from raft_actors.kv.protocol.watch import HOLD_MS, encode_answer
from raft_actors.kv.server.change_log import Watched, Watchers
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.wall_clocks import WallClocks
from raft_actors.protocol.application_messages import Apply, ApplyAnswer, ArchiveState, Attached
from raft_actors.protocol.client_messages import QUERY_ANSWER, Query, QueryDone, encode_query
from raft_actors.protocol.frames import IpcKind
from raft_actors.server.machine import MachineSource, StateMachine
from raft_actors.server.ports import ServerPorts
from raft_actors.server.server import CALLS_MAX, LOG, Server
from raft_actors.server.settings import HostLimits
from raft_actors.sockets.client_listener import Method, Reply

WATCHERS_MAX: Final = CALLS_MAX // 2
"""Watchers may use half of the call slots, and waiting tasks a quarter; the rest stay free for prompt answers."""
TIMEOUT_MS: Final = 2000
"""How long one attempt at one server may take."""


class StoreServer(Server):
    """One member's copy of the store, and its callers. `machine` must create a `KVMachine`."""

    def __init__(
        self,
        group: str,
        member_id: MemberId,
        machine: MachineSource,
        limits: HostLimits | None,
        ports: ServerPorts,
        failures: Failures,
    ) -> None:
        super().__init__(group, member_id, machine, limits, ports, failures)
        self.store = KVMachine(Limits())
        """The state machine that was created most recently; until the first one, an empty placeholder."""
        self.wall_clocks: WallClocks | None = None
        """Set by the Ray actor. A simulated store never stops, and so needs no readings."""
        self._has_warned = False
        self._watchers = Watchers(self._watched, self._confirm, WATCHERS_MAX)

    def _create_machine(self, settings: bytes) -> StateMachine:
        self.store = cast(KVMachine, super()._create_machine(settings))
        return self.store

    def _adopt_attachment(self, attached: Attached) -> None:
        super()._adopt_attachment(attached)
        if self.wall_clocks is not None:
            self.wall_clocks.note_election_timeout(attached.election_ms)

    def takes_writes(self) -> bool:
        return self.wall_clocks is None or self.wall_clocks.admits_write(self.store.key_clock.start_id)

    def preface(self) -> Sequence[bytes]:
        """A new store first skips to the clock, so that its versions are above those of a deleted store. And every
        write follows a current reading of the wall clock, because the store may be killed right after it."""
        preface = [] if self.store.write_count else [commands.encode_skip(self._ports.wall_us(), from_a_state=False)]
        if self.wall_clocks is not None:
            reading, logged = self.wall_clocks.reading(), self.store.key_clock
            # The log may have a reading that this server has not applied yet, so `NO_READING` is never left out.
            if not reading.start_id or (reading.start_id, reading.latest_ms) != (logged.start_id, logged.latest_ms):
                preface.append(commands.encode_clock(reading))
            if logged.start_id and not reading.start_id and not self._has_warned:
                self._has_warned = True
                LOG.warning(
                    "store=%s member=%s cannot compare its clock with a majority of the members, so keys with a TTL "
                    "keep their remaining time across the store's last stop, or its next: check the members' status",
                    self._group,
                    self._member_id,
                )
        return preface

    def client_methods(self) -> Mapping[IpcKind, Method]:
        return {**super().client_methods(), IpcKind.WATCH: self.watch}

    def gauges(self) -> dict[str, int]:
        return {**self.store.gauges(), "watchers": len(self._watchers)}

    def apply_entries(self, request: Apply, is_time_up: Callable[[], bool]) -> ApplyAnswer | None:
        """Applies entries, like any server, then notifies the watchers."""
        if self.wall_clocks is not None:
            self.wall_clocks.note_leader()
        answer = super().apply_entries(request, is_time_up)
        self._watchers.applied()
        return answer

    def peer_reports_archive(self, archive: ArchiveState) -> None:
        super().peer_reports_archive(archive)
        if archive.rejection is not None:
            self._watchers.end_all(archive.rejection)

    def watch(self, data: bytes, reply: Reply) -> None:
        """Answers with the changes since the caller's position. A timer ends the wait after `HOLD_MS`."""
        if self._flushes.rejection is not None:
            reply(encode_answer(self._flushes.rejection))
            return

        def answer(news: bytes) -> None:
            hold_timer.cancel()
            reply(news)

        def expire() -> None:
            # A timer may fire a moment early, or after a long pause, in which the last confirmation has become old.
            self._watchers.expire(max(now_ms + HOLD_MS, self._ports.now_ms()))

        now_ms = self._ports.now_ms()
        hold_timer = self._ports.call_later(HOLD_MS / 1000, expire)
        self._watchers.watch(data, now_ms, answer)

    def _watched(self) -> Watched:
        return self.store.watched()

    def _confirm(self, done: Callable[[bool], None]) -> None:
        """Catches up with the newest acknowledged write, then calls `done` with whether that succeeded."""

        async def ask() -> None:
            has_caught_up = False
            try:
                with contextlib.suppress(OperationError):
                    has_caught_up = await self._catch_up()
            finally:  # even after a bug: the watch call holds a slot until `done` runs
                done(has_caught_up)

        self._ports.spawn(ask())

    async def _catch_up(self) -> bool:
        # Any key will do: a linearizable read returns only after this server has applied the read index.
        request = commands.encode_get("-", limits=self.store.limits)
        query = Query(requests=[request], consistency="linearizable", timeout_ms=TIMEOUT_MS)
        answer = QUERY_ANSWER.decode(await self.await_reply(self.query, encode_query(query)))
        return isinstance(answer, QueryDone) and not answer.failed
