"""A simulator check: every queue of a running peer or application stays within its configured limit.

Where the product keeps a counter beside a queue, the two are compared. The check runs only periodically, which is
enough to find a leak.
"""

from __future__ import annotations

from collections import Counter

from raft_actors.core.effects import SendReply
from raft_actors.core.entries import ENTRY_OVERHEAD_BYTES
from raft_actors.core.replication import URGENT_BYTES_MAX, unsettled_bytes
from raft_actors.core.types import WriteClass
from raft_actors.peer.delivery.feed import CALLS_MAX
from raft_actors.peer.engine import PENDING_CALLS_MAX, PeerEngine
from raft_actors.peer.replication.window import CallKind
from raft_actors.peer.snapshots.job import SLICES_AHEAD_MAX
from raft_actors.server.applier import Applier
from raft_actors.server.settings import HostLimits
from tests.simulation.group.checks.violation import Violation

OWN_PROPOSALS_MAX = (CALLS_MAX + 1) * len(WriteClass) * HostLimits().proposals_in_flight_max
"""Of answered calls too, until the answer is here."""


def check_peer(engine: PeerEngine, name: str, waiting_requests: int) -> None:
    """Checks the queues of a running peer."""
    state = engine.state
    members = len(state.configurations.in_force.members)
    _require(name, "open calls", len(engine.window), PENDING_CALLS_MAX * len(CallKind) * members)
    _require(name, "apply calls", len(engine.feed._under_way), CALLS_MAX)
    _require(name, "proposals of its application", len(engine.feed._proposals), OWN_PROPOSALS_MAX)
    held = list(engine._outbox._held)
    replies = sum(1 for message in held if isinstance(message, SendReply))
    _require(name, "replies held for a write", replies, waiting_requests)
    _require(name, "requests held for a write", len(held) - replies, PENDING_CALLS_MAX * len(CallKind) * members)
    job = engine.snapshots._job
    if job is not None:
        _require(name, "slices that are not in a file", job.unwritten, SLICES_AHEAD_MAX)
    leading = state.leading
    if leading is not None:
        _require(name, "reads", len(leading.reads), state.settings.reads_waiting_max)
        noops = ENTRY_OVERHEAD_BYTES * state.current_term
        room = state.settings.uncommitted_bytes_max + URGENT_BYTES_MAX + noops
        _require(name, "uncommitted bytes", unsettled_bytes(state), room)
        for progress in leading.progress.values():
            _require(name, "appends under way", len(progress.appends), state.settings.appends_in_flight_max)


def check_applier(applier: Applier, name: str) -> None:
    """Checks the queues of a running application."""
    proposals, reads = applier._proposals, applier._reads
    limits = proposals._limits
    waiting = proposals._waiting.values()
    tickets = sum(len(each.tickets) for each in waiting)
    if tickets != proposals.waiting_count:
        raise Violation("bounded queues", f"{name} counts {proposals.waiting_count} waiting callers, {tickets} wait")
    _require(name, "waiting attempts", tickets, limits.attempts_waiting_max)
    commands_waiting = sum(each.attempt.command_count for each in waiting)
    _require(name, "commands of waiting attempts", commands_waiting, limits.attempts_waiting_commands_max)
    bytes_waiting = sum(each.attempt.size_bytes for each in waiting)
    _require(name, "bytes of waiting attempts", bytes_waiting, limits.attempts_waiting_bytes_max)
    classes = Counter(entry[0].attempt.write_class for entry in proposals._in_flight.values())
    _require(name, "open proposals of a class", max(classes.values(), default=0), limits.proposals_in_flight_max)
    _require(name, "remembered attempts", len(proposals._ended), limits.attempts_remembered_max)
    _require(name, "hash points", len(applier._state_hash._hash_points), applier._state_hash._hash_points_max)
    _require(name, "waiting reads", reads.waiting_count, limits.reads_waiting_max)
    sessions = applier._sessions
    _require(name, "sessions", len(sessions._sessions), sessions.limits.sessions_max)
    for session in sessions._sessions.values():
        kept = session.applied
        command_count, bytes_kept = sum(each.command_count for each in kept), sum(len(each.results) for each in kept)
        _require(name, "results of a session", command_count, sessions.limits.commands_max)
        largest = max((len(each.results) for each in kept), default=0)  # two may pass when the window is nearly full
        _require(name, "bytes of a session", bytes_kept, sessions.limits.result_bytes_max + 2 * largest)
        if (session.command_count, session.result_bytes) != (command_count, bytes_kept):
            raise Violation(
                "bounded queues", f"{name} counts {session.command_count} results, {command_count} are kept"
            )


def _require(name: str, what: str, count: int, limit: int) -> None:
    if count > limit:
        raise Violation("bounded queues", f"{name} holds {count} {what}, at most {limit}")
