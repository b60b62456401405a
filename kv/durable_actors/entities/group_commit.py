"""Lets the entities of one host share their commits, so that 50 calls of 50 entities do not cost 50 store commits.

Suppose that Bob's and Eve's commits are ready while Ann's is in flight. They wait, and then leave as one store commit,
a *group commit*, with the conditions and the changes of both. Before it leaves, a group commit waits briefly for as
many commits as the host had at the end of the last one (commit/gathering.py). So a lone caller never waits.

A group commit applies whole or not at all, and still compares and rewrites each entity's head key (commit/owner.py). So
each entity learns what it would have learned alone:

    the group commit                       each entity's commit
    is applied                             is applied
    fails a condition, or is rejected      was not applied, and is sent alone, so only the one at fault fails
    meets an outage, or gets no answer     raises a copy of that error, and its entity settles the outcome

Group commits have no thread of their own. The thread of the first waiting commit sends the group commit, and then wakes
the next sender.
"""

from __future__ import annotations

import copy
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from raft_actors.client.operation_rows import LAST_OP_ID
from raft_actors.client.timeouts import finite_s
from raft_actors.errors import OperationError, RaftActorsError, ServiceUnavailable, Timeout
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.commit.gathering import Gathering
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE
from raft_actors.kv.durable_actors.store import EncodedCommit, timeout_of
from raft_actors.kv.protocol.results import Committed

SHARED_BYTES_MAX: Final = 64 * 1024
"""A larger commit is sent alone."""
GROUP_BYTES_MAX: Final = 1024 * 1024


@dataclass(slots=True, eq=False)
class _Waiter:
    commit: EncodedCommit
    woken: threading.Event = field(default_factory=threading.Event)
    """Set when the waiter's group commit has ended, or the waiter has to send the next group commit."""
    has_left: bool = False
    """Whether the commit has become part of a group commit."""
    outcome: Committed | BaseException | None = None
    """None after the group commit: the commit was not applied, and has to be sent alone."""
    op_id: str | None = None
    """The group commit's operation in a recorded run."""


class GroupCommitter:
    """Joins commits into group commits, and sends one at a time. Thread-safe."""

    def __init__(self, store: Client) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._waiters: deque[_Waiter] = deque()
        """The commits of the group commit in flight, and those after them. The first waiter is the sender."""
        self._gathering = Gathering(self._waiters, self._lock)

    def commit(self, commit: EncodedCommit) -> Committed:
        """Does what `commit.send` does, after a wait of at most the client's timeout for the earlier group commits. The
        result may have the versions of further keys."""
        if commit.size_bytes > SHARED_BYTES_MAX:
            return commit.send(self._store)
        waiter = _Waiter(commit)
        with self._lock:
            self._waiters.append(waiter)
            self._gathering.note_arrival()
            is_first = len(self._waiters) == 1
        if not is_first:
            self._wait(waiter)
        if not waiter.has_left:
            self._send_group()
        if waiter.outcome is None:
            return commit.send(self._store)
        LAST_OP_ID.set(waiter.op_id)
        if isinstance(waiter.outcome, BaseException):
            raise waiter.outcome
        return waiter.outcome

    def _wait(self, waiter: _Waiter) -> None:
        """Returns when the waiter is woken. Raises `Timeout` if its commit has not left in time: in an outage each
        group commit takes a whole timeout, and any number of group commits may be ahead."""
        if waiter.woken.wait(finite_s(timeout_s := timeout_of(self._store))):
            return
        with self._lock:
            if not (waiter.has_left or waiter.woken.is_set()):
                self._waiters.remove(waiter)
                raise Timeout(
                    f"the store has not answered the earlier commits of this entity's host within {timeout_s:g} s, so "
                    "this commit was not sent: check the store with `raft-kv status`, and call again",
                    outcome="not_done",
                )
        waiter.woken.wait()

    def _send_group(self) -> None:
        joined, members = EncodedCommit(), list[_Waiter]()
        with self._lock:
            self._gathering.wait()
            for waiter in self._waiters:
                if members and not _fit_together(joined, waiter.commit):
                    break
                joined.add(waiter.commit)
                members.append(waiter)
                waiter.has_left = True
        outcome: Committed | BaseException
        began_s = time.monotonic()
        try:
            outcome = joined.send(self._store)
        except BaseException as failure:  # every member raises it
            outcome = failure
        _distribute(outcome, members)
        with self._lock:
            self._gathering.note_duration(time.monotonic() - began_s)
            self._gathering.expected_count = len(self._waiters)
            for _ in members:
                self._waiters.popleft()
            if self._waiters:
                self._waiters[0].woken.set()
        for waiter in members:
            waiter.woken.set()


def _fit_together(first: EncodedCommit, second: EncodedCommit) -> bool:
    key_count = len(first.changes) + len(second.changes)
    return key_count <= KEYS_AT_ONCE and first.size_bytes + second.size_bytes <= GROUP_BYTES_MAX


def _distribute(outcome: Committed | BaseException, members: Sequence[_Waiter]) -> None:
    """Gives each member of a group commit its own outcome, by the table at the head of this file."""
    if isinstance(outcome, Committed):
        is_rejected = not outcome.held
    else:
        is_not_done = isinstance(outcome, OperationError) and outcome.outcome == "not_done"
        is_rejected = is_not_done and not isinstance(outcome, ServiceUnavailable)
    for waiter in members:
        waiter.op_id = LAST_OP_ID.get()
        if len(members) == 1:
            waiter.outcome = outcome
        elif not is_rejected:  # an error is copied, because its entity may change the error's `outcome`
            waiter.outcome = copy.copy(outcome) if isinstance(outcome, RaftActorsError) else outcome
