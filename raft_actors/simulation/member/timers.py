"""Waits for a peer's timers on the timeline, in place of the daemon threads of raft_actors/peer/daemons."""

from __future__ import annotations

from collections import deque

from raft_actors.peer.disk.schedule import SWEEP_S
from raft_actors.peer.replication.timers import ASK_TIMEOUT_MS, PeerTimers, needs_heartbeats
from raft_actors.simulation.member.peer import PeerProcess
from raft_actors.simulation.member.surroundings import TimedMember
from raft_actors.simulation.timeline import TimelineAlarm


class SimulatedTimers:
    """The timers of one peer process. Each `TimelineAlarm` stands for a sleeping thread."""

    def __init__(self, member: TimedMember, process: PeerProcess) -> None:
        self._process = process
        self._engine = process.engine
        self._clock = clock = member.clock
        self._rpc_deadline_ms = member.world.config.rpc_deadline_ms
        self._timers = PeerTimers(member.world.config, clock.now_s())
        self._reads: deque[tuple[int, int]] = deque()
        """The deadline and the id of each recent read, oldest first."""
        self._deadline_alarm = TimelineAlarm(clock, process, self._deadline_due)
        self._heartbeat_alarm = TimelineAlarm(clock, process, self._heartbeat_due)
        self._tick_alarm = TimelineAlarm(clock, process, self._tick)
        self._read_alarm = TimelineAlarm(clock, process, self._abandon_reads)
        self._request_alarm = TimelineAlarm(clock, process, self._abandon_requests)
        self._sweep_alarm = TimelineAlarm(clock, process, self._sweep)
        self.changed()
        self._schedule_tick()
        self._sweep_alarm.ring_within(clock.delay_us(SWEEP_S))

    # -- elections and heartbeats -------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Reschedules the timers after the engine's deadline or role has changed."""
        if (deadline := self._engine.deadline()) is not None:
            self._deadline_alarm.ring_within(self._clock.until_us(deadline[0]))
        if needs_heartbeats(self._engine.state):
            self._heartbeat_alarm.ring_within(self._clock.delay_us(self._timers.heartbeat_interval_s))

    def _deadline_due(self) -> None:
        if (deadline := self._engine.deadline()) is not None:
            at_ms, job = deadline
            if at_ms <= self._clock.now_ms():
                job(self._engine)
        self.changed()

    def _heartbeat_due(self) -> None:
        if needs_heartbeats(self._engine.state):
            self._engine.heartbeat_due()
            self.changed()

    # -- ticks --------------------------------------------------------------------------------------------------------

    def tick_soon(self) -> None:
        if self._timers.tick_soon(self._clock.now_s()):
            self._schedule_tick()

    def _schedule_tick(self) -> None:
        self._tick_alarm.ring_within(self._clock.delay_us(self._timers.tick_at_s - self._clock.now_s()))

    def _tick(self) -> None:
        self._timers.begin_tick(self._clock.now_s())
        self._schedule_tick()
        self._engine.tick()

    def _sweep(self) -> None:
        self._sweep_alarm.ring_within(self._clock.delay_us(SWEEP_S))
        self._process.slices.reader.sweep()

    # -- callers that wait too long -----------------------------------------------------------------------------------

    def read_began(self, read_id: int) -> None:
        self._reads.append((self._clock.now_ms() + ASK_TIMEOUT_MS, read_id))
        self._read_alarm.ring_within(self._clock.delay_us(self._timers.read_check_interval_s))

    def _abandon_reads(self) -> None:
        while self._reads and self._reads[0][0] <= self._clock.now_ms():
            self._process.abandon_read(self._reads.popleft()[1])
        if self._reads:
            self._read_alarm.ring_within(self._clock.delay_us(self._timers.read_check_interval_s))

    def request_waits(self, received_ms: int) -> None:
        """Another peer's request has no answer yet. The thread that carries it waits for `rpc_deadline_ms`."""
        self._request_alarm.ring_within(self._clock.until_us(received_ms + self._rpc_deadline_ms))

    def _abandon_requests(self) -> None:
        for request_id, request in list(self._process.open_requests.items()):
            if self._clock.now_ms() < request.received_ms + self._rpc_deadline_ms:
                self.request_waits(request.received_ms)
                return
            self._process.abandon_request(request_id)
