"""Keeps a lost call from costing a whole timer, by sending more for as long as the network loses calls.

Suppose that a lone caller writes, and the append is lost. Only the reply to a later call shows that, and the caller
causes none. So the write would wait for the standbys' delay, and after a second loss for the next heartbeat.

A leader therefore remembers a lost call for a while. Meanwhile no voter is on standby (standby.py), and a commit or a
read that is late causes an *early heartbeat*, like TCP's tail loss probe (RFC 8985). Its reply confirms the read, or
shows that the append is lost. Only the moment of sending changes, so safety does not depend on it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raft_actors.core.effects import Effect, SendRequest
from raft_actors.core.events import LossDetected
from raft_actors.core.replication import broadcast
from raft_actors.core.state import Awaited, EarlyHeartbeat, Leading, State

LOSS_REMEMBERED_MS: Final = 2_000
LATE_FACTOR: Final = 2
LATE_MARGIN_MS: Final = 2
"""A commit or a read is late after the usual response time times this factor, plus this margin."""


def remember_loss(leading: Leading, loss: LossDetected) -> None:
    leading.lost_calls[loss.rpc_id] = loss.now_ms
    leading.late_after_ms = LATE_FACTOR * loss.response_ms + LATE_MARGIN_MS


def forget_old_losses(leading: Leading, now_ms: int) -> None:
    while leading.lost_calls:
        rpc_id, detected_ms = next(iter(leading.lost_calls.items()))
        if now_ms < detected_ms + LOSS_REMEMBERED_MS:
            return
        del leading.lost_calls[rpc_id]


def heartbeat_if_late(state: State, leading: Leading, now_ms: int, out: list[Effect]) -> None:
    """Time what the leader waits for, and send a round of heartbeats if that is late. The wait doubles with each round,
    because the cause may be an outage or a slow disk."""
    awaited = _awaited(state, leading) if leading.lost_calls else None
    early = leading.early_heartbeat
    if awaited is None:
        leading.early_heartbeat = None
    elif early is None or early.awaited != awaited:  # a new wait begins
        leading.early_heartbeat = EarlyHeartbeat(awaited, since_ms=now_ms, wait_ms=leading.late_after_ms)
    elif now_ms >= early.due_ms:
        leading.early_heartbeat = EarlyHeartbeat(awaited, since_ms=now_ms, wait_ms=2 * early.wait_ms)
        _broadcast_early(state, leading, now_ms, out)


def _broadcast_early(state: State, leading: Leading, now_ms: int, out: list[Effect]) -> None:
    """The requests are marked, so that they take none of the regular heartbeats' slots."""
    requests: list[Effect] = []
    broadcast(state, leading, now_ms, requests)
    out += [replace(each, is_early=True) if isinstance(each, SendRequest) else each for each in requests]


def _awaited(state: State, leading: Leading) -> Awaited | None:
    """Returns the oldest uncommitted entry and the oldest unconfirmed read round, or None if there is neither."""
    index = state.commit_index + 1 if state.commit_index < state.log.last.index else None
    beat = leading.reads[0].beat if leading.reads else None
    return None if index is None and beat is None else Awaited(index, beat)
