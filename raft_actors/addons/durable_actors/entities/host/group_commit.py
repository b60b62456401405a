"""Joins the commits of the entities in one process, so that 50 calls of 50 entities do not cost 50 store commits.

Suppose that the commits of the entities Bob and Eve are ready while Ann's is in flight. They wait, and are then sent as
one store commit, a group commit, with the conditions and the changes of both. One thread does that for all entities, so
a commit costs no thread of its own, and one wake-up of the event loop answers all its calls.

If 50 calls were in flight or waiting when the last group commit ended, the same 50 callers will probably call again
soon. So the next group commit waits briefly until it has 50 calls (commit/gathering.py). A lone caller never waits.

A group commit applies whole or not at all, and still compares and rewrites each entity's head key (commit/owner.py). So
each entity learns what it would have learned alone:

    the group commit                       each entity's commit
    is applied                             is applied
    fails a condition, or is rejected      was not applied, and is sent alone, so only the one at fault fails
    meets an outage, or gets no answer     gets a copy of that error; a barrier write then finds out if it applied

A *barrier write* rewrites the entity's head key, so that a delayed commit can no longer apply.

The shared thread handles only the first case, and only small commits. All else goes to the entity's own thread,
because it may take long, or discard the object. `Committer.commit_alone` passes a commit to that thread, and returns at
once.
"""

from __future__ import annotations

import copy
import threading
import time
from collections import deque
from typing import Final

from raft_actors.addons.durable_actors.commit.committer import Committer, SmallCommit
from raft_actors.addons.durable_actors.commit.gathering import Gathering
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE
from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.addons.durable_actors.scheduling.waiting import Latch, open_all
from raft_actors.addons.durable_actors.store import Client, EncodedCommit
from raft_actors.errors import OperationError, RaftActorsError, ServiceUnavailable

GROUP_BYTES_MAX: Final = 1024 * 1024
GATHERED_MAX: Final = 64
"""A group commit waits for at most this many calls, though it takes all that are there. If it waited for all the rows
that a map has in flight, the host would have nothing to run during the commit."""
GAP_S_MAX: Final = 0.03
"""The most seconds for which a group commit waits for one further call. This is generous: a host shares its callers
with other hosts, so its calls arrive less evenly than those of one actor."""


class GroupCommitter:
    """Joins commits into group commits, and sends one at a time. Thread-safe."""

    def __init__(self, store: Client, pool: WorkerPool) -> None:
        self._store = store
        self._pool = pool
        self._lock = threading.Lock()
        self._waiting: deque[Committer] = deque()
        self._calls: list[None] = []
        """Has an item for each call that has begun to wait since the last group commit left. `Gathering` reads the
        length."""
        self._gathering = Gathering(self._calls, self._lock, GAP_S_MAX)
        self._is_sending = False

    def submit(self, committer: Committer) -> None:
        """An entity's committer calls this when it has queued checkpoints, and leaves their commit to the shared
        thread. Raises `RuntimeError` if no thread can start."""
        with self._lock:
            if not self._is_sending:
                self._pool.submit(self._send_all)
                self._is_sending = True
            self._waiting.append(committer)

    def note_call(self) -> None:
        """An entity's committer calls this for each call that begins to wait for a commit."""
        with self._lock:
            self._calls.append(None)
            self._gathering.note_arrival()

    def _send_all(self) -> None:
        """The shared thread's job: sends group commits until no commit waits. `submit` then starts the job again."""
        while True:
            with self._lock:
                if not self._waiting:
                    self._is_sending = False
                    return
                self._gathering.wait()  # releases the lock while it waits for the expected calls
                call_count = len(self._calls)
                self._calls.clear()
            self._send_group(call_count)

    def _take_group(self) -> tuple[EncodedCommit, dict[Committer, SmallCommit]]:
        """Joins as many waiting commits as fit. Returns the group commit, and each entity's part of it."""
        joined = EncodedCommit()
        members: dict[Committer, SmallCommit] = {}
        # `versions` are the conditions: the version that each compared key must have.
        while self._waiting and len(joined.versions) + len(joined.changes) < KEYS_AT_ONCE:
            committer = self._waiting.popleft()
            small = committer.prepare_small()
            if small is None:  # the commit is too large, or preparing it has failed
                committer.commit_alone()
                continue
            joined.add(small.encoded)
            members[committer] = small
            if joined.size_bytes >= GROUP_BYTES_MAX:
                break
        return joined, members

    def _send_group(self, call_count: int) -> None:
        """Sends one group commit, and gives each entity the outcome. `call_count`: the calls that have gathered for
        this group commit, from which the next one learns how many to expect."""
        joined, members = self._take_group()
        if not members:
            return
        began_s = time.monotonic()
        try:
            committed = joined.send(self._store)
        except BaseException as failure:  # `_fail` passes it on to the entities
            self._fail(members, failure)
            return
        with self._lock:
            self._gathering.note_duration(time.monotonic() - began_s)
            self._gathering.expected_count = min(call_count + len(self._calls), GATHERED_MAX)
        if committed.held:  # all conditions were true, so the group commit is applied
            latches: list[Latch] = []
            for committer, small in members.items():
                latches += committer.finish_small(small, committed.versions)
            open_all(latches)  # wakes the event loop once for all the calls
        else:
            for committer in members:
                committer.commit_alone()

    def _fail(self, members: dict[Committer, SmallCommit], failure: BaseException) -> None:
        """Hands each commit back to its entity, by the last two rows of the table at the top of this file."""
        is_not_done = isinstance(failure, OperationError) and failure.outcome == "not_done"
        is_rejected = is_not_done and not isinstance(failure, ServiceUnavailable)
        if is_rejected:
            for committer in members:
                committer.commit_alone()
            return
        for committer, small in members.items():  # an error is copied, because its entity may change the `outcome`
            small.failure = copy.copy(failure) if isinstance(failure, RaftActorsError) else failure
            committer.commit_alone(small)
        # The commits that still wait are sent alone too, in parallel.
        # In an outage each group commit takes a whole timeout, and many of them could be ahead of a waiting commit.
        for _ in range(len(self._waiting)):
            self._waiting.popleft().commit_alone()
