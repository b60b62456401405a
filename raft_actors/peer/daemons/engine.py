"""The daemon "engine": the only thread that steps the Raft core.

Other threads put jobs into its inbox. A job calls `PeerEngine` (peer/engine.py), which never waits for I/O: it fills
the queues of the other daemons.
"""

from __future__ import annotations

import threading
import time
from contextlib import closing
from functools import partial

from raft_actors.common.process import StallGauge, freeze_old_objects
from raft_actors.peer.daemons.queues import Queues
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.event_journal import EventJournal
from raft_actors.peer.replication.timers import PeerTimers
from raft_actors.recording.schema import STALL, STALL_MS_MIN


def run_engine(
    engine: PeerEngine,
    queues: Queues,
    timers: PeerTimers,
    stalls: StallGauge,
    journal: EventJournal,
    stop: threading.Event,
) -> None:
    """Run the jobs in order of arrival, and the engine's periodic work when it is due."""
    inbox = queues.inbox
    with closing(inbox):  # a job that raises may leave the state half changed, so no job may follow
        while not stop.is_set():
            inbox.wait(timers.tick_at_s - time.monotonic())
            if time.monotonic() >= timers.tick_at_s:
                inbox.put(partial(_tick, timers, stalls, journal))
            inbox.run_queued(engine)
            if queues.writes:
                queues.disk.wake()  # only now, so that the writes of these jobs share one sync


def _tick(timers: PeerTimers, stalls: StallGauge, journal: EventJournal, engine: PeerEngine) -> None:
    if (stall := stalls.check(timers.tick_at_s)).ms >= STALL_MS_MIN:
        journal.note(STALL, {"process": "peer", **stall._asdict()})
    timers.begin_tick(time.monotonic())
    engine.tick()
    freeze_old_objects()
