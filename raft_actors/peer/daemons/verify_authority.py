"""The daemon "verify authority": ends the reads for which a leader could not confirm in time that it still leads.

The confirmation itself is a round of heartbeats, which the core counts (core/reads.py).
"""

from __future__ import annotations

import threading
from functools import partial

from raft_actors.common.clock import Clock
from raft_actors.peer.daemons.queues import Queues
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.replication.timers import PeerTimers


def run_verify_authority(queues: Queues, timers: PeerTimers, clock: Clock, stop: threading.Event) -> None:
    """Abandon the reads that no majority confirmed in time."""
    waiting = queues.waiting
    while not stop.is_set():  # checked after `take_overdue`, which may have cleared the stop's wake-up
        waiting.has_deadlines.wait()
        if not stop.wait(timers.read_check_interval_s):
            for read_id in waiting.take_overdue(clock.now_ms()):
                queues.inbox.put(partial(_abandon_read, queues, read_id))


def _abandon_read(queues: Queues, read_id: int, engine: PeerEngine) -> None:
    engine.abandon_read(read_id)
    queues.waiting.resolve(read_id, None)
