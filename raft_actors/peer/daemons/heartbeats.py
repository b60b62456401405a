"""The daemon "heartbeats": tells the engine that a heartbeat interval has ended.

A leader then sends AppendEntries to its followers (Raft §5.2), and a candidate repeats its requests for votes.
"""

from __future__ import annotations

import threading

from raft_actors.core.state import State
from raft_actors.peer.daemons.queues import Queues
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.replication.timers import PeerTimers, needs_heartbeats


def run_heartbeats(state: State, queues: Queues, timers: PeerTimers, stop: threading.Event) -> None:
    """Emit one event per heartbeat interval, for as long as the role needs them."""
    while not stop.is_set():
        with queues.timers:
            queues.timers.wait_for(lambda: needs_heartbeats(state) or stop.is_set())
        if not stop.wait(timers.heartbeat_interval_s) and needs_heartbeats(state):
            queues.inbox.put(PeerEngine.heartbeat_due)
