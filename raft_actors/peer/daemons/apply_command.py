"""The daemon "apply command": sends committed entries to the server, which applies them to the state machine.

The engine decides which entries are next (delivery/feed.py). Its other messages for the server, such as the answer to a
read, take the same queue, and so keep their order among the entries.
"""

from __future__ import annotations

import threading

from raft_actors.peer.daemons.queues import Inbox, Queues
from raft_actors.peer.delivery.feed import ApplyCall
from raft_actors.peer.environment import LinkToServer
from raft_actors.protocol.application_messages import ApplyAnswer


def run_apply_command(queues: Queues, stop: threading.Event) -> None:
    """Send the queued messages in order. A server that reads nothing blocks only this thread."""
    while not stop.is_set():
        if (send := queues.applies.get()) is not None:
            send()


def send_entries(link: LinkToServer, inbox: Inbox, call: ApplyCall) -> None:
    """The usual message: committed entries. The server's answer, or the link's end, becomes a job for the engine."""

    def ended(answer: ApplyAnswer | None) -> None:
        inbox.put(lambda engine: engine.applied(call.call_id, answer))

    link.apply(call, ended)
