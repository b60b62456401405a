"""Builds the requests of leases, and of the wait queues behind locks, semaphores, elections and barriers.

leases.py has their bytes, and requests.py explains the fields of a `StoreRequest`.
"""

from __future__ import annotations

from functools import partial

from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import history_rows as rows
from raft_actors.kv.protocol import leases as lease_commands
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.leases import Enter
from raft_actors.kv.protocol.requests import StoreRequest
from raft_actors.kv.protocol.results import WaitPosition, WaitQueueState


def grant(limits: Limits, ttl_s: float, holder: bytes) -> StoreRequest[int]:
    data = lease_commands.encode_grant(round(ttl_s * 1000), holder, limits=limits)
    return StoreRequest("grant_lease", data, results.decode_version, is_urgent=True, measure=rows.version_columns)


def enter(limits: Limits, entry: Enter) -> StoreRequest[WaitPosition | None]:
    """Request to join a wait queue. Its result is None if the entry would have to wait, and may not."""
    data = lease_commands.encode_enter(entry, limits=limits)
    return StoreRequest("enter", data, results.decode_entered, is_urgent=True).about(entry.name, rows.position_columns)


def withdraw(lease_id: int, name: str) -> StoreRequest[WaitPosition]:
    """Request to end a contender's lease, unless its result says that the lease `holds`."""
    data = lease_commands.encode_for_lease(Opcode.WITHDRAW_V2, lease_id)
    measure = partial(rows.position_columns, otherwise="rejected")
    return StoreRequest("withdraw", data, results.decode_position, is_urgent=True).about(name, measure)


def wait_queue(limits: Limits, entry: Enter) -> StoreRequest[WaitQueueState]:
    """Request for the state of the wait queue as this entry would find it. The entry does not join."""
    query = lease_commands.encode_enter(entry, limits=limits)
    return StoreRequest("wait_queue", query, results.decode_wait_queue, "linearizable").about(entry.name)


def position(lease_id: int, name: str) -> StoreRequest[WaitPosition]:
    query = lease_commands.encode_for_lease(Opcode.STANDING, lease_id)
    return StoreRequest("standing", query, results.decode_position, "linearizable").about(name, rows.position_columns)


def confirm(lease_id: int, name: str) -> StoreRequest[WaitPosition]:
    """Request for a lease's position, as a write that also confirms that a party at a barrier is present."""
    data = lease_commands.encode_for_lease(Opcode.STANDING_V2, lease_id)
    return StoreRequest("confirm", data, results.decode_position, is_urgent=True).about(name, rows.position_columns)
