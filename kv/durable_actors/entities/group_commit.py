"""Joins the commits of the entities in one process, so that 50 calls of 50 entities do not cost 50 store commits.

Suppose that the commits of the entities Bob and Eve are ready while Ann's is in flight. They wait, and are then sent as
one store commit, a group commit, with the conditions and the changes of both.

If 50 commits were in flight or waiting when the last group commit ended, the same 50 callers will probably commit again
soon. So the next group commit waits briefly until it has 50 commits (commit/gathering.py). A lone caller never waits.

A group commit applies whole or not at all, and still compares and rewrites each entity's head key (commit/owner.py). So
each entity learns what it would have learned alone:

    the group commit                       each entity's commit
    is applied                             is applied
    fails a condition, or is rejected      was not applied, and is sent alone, so only the one at fault fails
    meets an outage, or gets no answer     raises a copy of that error; a barrier write then finds out if it applied

Group commits have no thread of their own. The thread of the first waiting commit sends the group commit, and then wakes
the thread of the first commit that is still waiting, which sends the next group commit.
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
    """One entity's commit, whose thread waits in `GroupCommitter.commit`."""

    commit: EncodedCommit
    woken: threading.Event = field(default_factory=threading.Event)
    """Set when the waiter's group commit has ended, or the waiter has to send the next group commit."""
    is_in_group: bool = False
    """Whether the commit has become part of a group commit."""
    outcome: Committed | BaseException | None = None
    """If this is still None after the group commit, the store has rejected the group, and the commit is sent alone."""
    op_id: str | None = None
    """The id of the store operation that has carried the group commit. A recorded run links the entity's call to it."""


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
        result may also have the versions of the keys that other entities have written in the same group commit."""
        if commit.size_bytes > SHARED_BYTES_MAX:
            return commit.send(self._store)
        waiter = _Waiter(commit)
        with self._lock:
            self._waiters.append(waiter)
            self._gathering.note_arrival()
            is_first = len(self._waiters) == 1
        if not is_first:
            self._wait(waiter)
        if not waiter.is_in_group:  # no other thread has taken this commit along, so this thread is the sender
            self._send_group()
        if waiter.outcome is None:
            return commit.send(self._store)
        LAST_OP_ID.set(waiter.op_id)
        if isinstance(waiter.outcome, BaseException):
            try:
                raise waiter.outcome
            finally:
                waiter.outcome = None  # its traceback holds the waiter, and the cycle would keep the entity's object
        return waiter.outcome

    def _wait(self, waiter: _Waiter) -> None:
        """Returns when the waiter is woken. Raises `Timeout` if its commit is still unsent after the client's
        timeout. Without that limit the wait could be very long: in an outage each
        group commit takes a whole timeout, and any number of group commits may be ahead."""
        if waiter.woken.wait(finite_s(timeout_s := timeout_of(self._store))):
            return
        with self._lock:
            if not (waiter.is_in_group or waiter.woken.is_set()):
                self._waiters.remove(waiter)
                raise Timeout(
                    f"the store has not answered the earlier commits of this entity's host within {timeout_s:g} s, so "
                    "this commit was not sent: check the store with `raft-kv status`, and call again",
                    outcome="not_done",
                )
        # The commit has joined a group commit after all, or this thread has become the sender.
        waiter.woken.wait()

    def _send_group(self) -> None:
        """Sends as many waiting commits as fit into one group commit. Then wakes their threads, and the next sender."""
        joined, members = EncodedCommit(), list[_Waiter]()
        with self._lock:
            self._gathering.wait()
            for waiter in self._waiters:
                if members and not _fit_together(joined, waiter.commit):
                    break
                joined.add(waiter.commit)
                members.append(waiter)
                waiter.is_in_group = True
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
        del outcome  # an exception's traceback holds this frame
        for waiter in members:
            waiter.woken.set()


def _fit_together(first: EncodedCommit, second: EncodedCommit) -> bool:
    key_count = len(first.changes) + len(second.changes)
    return key_count <= KEYS_AT_ONCE and first.size_bytes + second.size_bytes <= GROUP_BYTES_MAX


def _distribute(outcome: Committed | BaseException, members: Sequence[_Waiter]) -> None:
    """Gives each member of a group commit its own outcome, by the table at the top of this file."""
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
