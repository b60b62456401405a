"""The daemon "sync log entries": replicates the log, by sending the engine's requests to the other peers.

The core decides what each follower gets (core/replication.py). Requests for votes and snapshots take the same queue.
"""

from __future__ import annotations

import threading

from raft_actors.core.messages import Envelope
from raft_actors.core.types import RpcId
from raft_actors.peer.daemons.queues import Inbox, Queues
from raft_actors.peer.environment import METHODS, Transport
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.peer_messages import decode_envelope, encode_envelope


def run_sync_log_entries(queues: Queues, stop: threading.Event) -> None:
    """Begin the queued calls in order. No call waits for its reply, so a slow peer delays no other."""
    while not stop.is_set():
        if (begin_call := queues.calls.get()) is not None:
            begin_call()


def send_request(transport: Transport, inbox: Inbox, rpc_id: RpcId, envelope: Envelope) -> None:
    """The usual call: encode a Raft request and send it. Its reply, or its failure, becomes a job for the engine."""

    def ended(data: bytes | None) -> None:
        inbox.put(lambda engine: engine.call_ended(rpc_id, envelope.to, _decoded(data)))

    transport.call(envelope.to, METHODS[type(envelope.message)], encode_envelope(envelope), ended)


def _decoded(data: bytes | None) -> Envelope | None:
    """Decode a reply. Malformed bytes count as no reply."""
    if data is None:
        return None
    try:
        return decode_envelope(data)
    except Malformed:
        return None
