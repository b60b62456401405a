"""The daemon "election timer": tells the engine that no leader was heard in time (Raft §5.2).

A leader has no election timeout. There the daemon times the delayed appends to followers on standby (core/standby.py),
and the early heartbeats (core/loss.py).
"""

from __future__ import annotations

import threading

from raft_actors.config import RaftConfig
from raft_actors.peer.daemons.queues import Queues
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.replication.timers import TICK_S


def run_election_timer(engine: PeerEngine, queues: Queues, config: RaftConfig, stop: threading.Event) -> None:
    """Queue the job of the engine's deadline, once, when that deadline passes.

    The job checks the deadline again, because earlier jobs in the inbox may have moved it.
    """
    queued_deadline = None
    with queues.timers:  # so that no notification is lost between the check and the wait
        while not stop.is_set():
            deadline = engine.deadline()
            if deadline is None:
                queues.timers.wait()
                continue
            at_ms, job = deadline
            wait_s = (at_ms - engine.now_ms()) / 1000
            if wait_s <= 0:
                if deadline != queued_deadline:
                    queues.inbox.put(job)
                queued_deadline, wait_s = deadline, TICK_S
            # A restarted election timer does not wake this thread, so look again before it can be due.
            queues.timers.wait(min(wait_s, config.election_timeout_ms_min / 1000))
