"""Lets overlapping calls of a durable actor share one *snapshot*: the pickling of the state that finds their changes.

Suppose that ten calls end while a commit is in flight. They have to wait for the next commit anyway, so pickling the
state after each would be wasted. Each leaves its result in a `SharedSnapshot` instead. When the commit in flight has
ended, one snapshot finds the changes of all ten, and one checkpoint commits them. A call that may not share, such as a
repeat of an earlier call, makes the pending snapshot happen before that call runs.

Sharing is safe because each such call stays an *author*, a call whose changes a snapshot may hold, until the shared
snapshot is taken. So the call's record enters the same checkpoint as its changes, and the call waits for that commit.

`SharingObject` is the live object (live.py) of every class without write-behind. scheduling/sharing.py decides where
sharing pays.
"""

from __future__ import annotations

from raft_actors.kv.durable_actors.commit.committer import StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.scheduling import sharing
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall, BodyEnding
from raft_actors.kv.durable_actors.scheduling.call_states import HAS_SHARED
from raft_actors.kv.durable_actors.scheduling.waiting import CallWaiter


class SharingObject(LiveObject):
    """A live object without write-behind."""

    _shared: sharing.SharedSnapshot | None = None
    """The snapshot that calls have left for later, until `unsent` becomes a checkpoint."""

    @property
    def is_costly_to_pickle(self) -> bool:
        return self._snapshots.pickled_bytes >= sharing.STATE_BYTES_MIN

    def before_step(self, call: ActorCall) -> None:
        if self._shared is not None:
            self._join_or_take(self._shared, call)
        super().before_step(call)

    def end_call(self, call: ActorCall, ending: BodyEnding, *, is_recorded: bool, is_stale: bool) -> StateCheckpoint:
        call.close()
        if not is_recorded and self._should_share(call, ending):
            return self._leave_snapshot(call, ending)
        return super().end_call(call, ending, is_recorded=is_recorded, is_stale=is_stale)

    def checkpoint(self, waiting: ActorCall, *, is_stale: bool = False) -> StateCheckpoint:
        shared, self._shared, self._ended_authors = self._shared, None, None
        checkpoint = super().checkpoint(waiting, is_stale=is_stale)
        if shared is not None:
            shared.queued.open()
        return checkpoint

    def _should_share(self, call: ActorCall, ending: BodyEnding) -> bool:
        """Whether the call, whose body has just ended, leaves its snapshot for later."""
        if not call.sharing.is_allowed or self._unscheduled or not sharing.is_cheap_to_record(ending):
            return False
        if self._shared is not None:
            return not self._shared.is_due
        # Sharing begins only while a commit is pending, and only if no other call has a change in the next checkpoint.
        # Such a call would get the error if the store rejected the changes of the sharing calls.
        return self.committer.is_busy and self.unsent.authors <= {call}

    def _leave_snapshot(self, call: ActorCall, ending: BodyEnding) -> StateCheckpoint:
        """Ends the call without a snapshot. Returns its checkpoint, which `queue_shared` has yet to queue."""
        shared = self._shared = self._shared or sharing.SharedSnapshot()
        self._ended_authors = shared.endings
        shared.endings[call] = ending.record(self.codec, call.arguments)
        if call.id is not None:
            shared.ids.add(call.id)
        self.unsent.sharers.append(call)
        self.unsent.shared = shared
        return self.unsent

    def _join_or_take(self, shared: sharing.SharedSnapshot, call: ActorCall) -> None:
        """Lets the call run before the shared snapshot, or else takes that snapshot now. A repeat never joins: it has
        to find the record of its first run, and must not become an author."""
        is_repeat = call.id is not None and (call.id in shared.ids or self.find(call.id)[0] is not None)
        if call.sharing.is_allowed and not is_repeat and not self._unscheduled:
            # No snapshot will separate this call's changes from those of the call that has ended before it.
            call.sharing = self.unsent.sharers[-1].sharing = HAS_SHARED
        else:
            self.take_shared()

    def take_shared(self) -> None:
        if self._shared is not None:
            first = self.unsent.sharers[0]
            self.snapshot(first)
            self.checkpoint(first)

    def _after_shared_snapshot(self, authors: set[ActorCall], *, has_changes: bool) -> None:
        """After a snapshot, gives final records to those of its authors that had ended before it."""
        shared = self._shared
        assert shared is not None
        for call in authors:
            # A call that has shared counts as an author even if the bytes are unchanged: one call may have added an
            # item that another call has removed.
            if call.sharing.has_happened:
                self._note_change(call)
        for call, recorded in shared.endings.items():
            if call.id is not None and call.has_changed:
                self.unsent.authors.add(call)
                self.unsent.endings[call.id] = recorded
        shared.endings.clear()

    async def queue_shared(self, waiter: CallWaiter, shared: sharing.SharedSnapshot) -> None:
        """Waits for the commit in flight, and returns when the shared snapshot is in the committer's queue."""
        if not shared.queued.is_open and (drained := self.committer.drained()) is not None:
            await waiter.wait(drained, sharing.DELAY_S_MAX)
        shared.is_due = True
        while not shared.queued.is_open:
            # Do not queue for the mutex, since a long method may be ahead. If another call has the mutex, that call
            # takes the snapshot, because it is now due.
            if not self.scheduler.mutex.try_acquire("a shared snapshot"):
                self.scheduler.mutex.check_holder()
                await waiter.wait(shared.queued, sharing.DELAY_S_MAX)
                continue
            try:
                if self._shared is shared:
                    with self.scheduler.as_holder():
                        self.take_shared()
            finally:
                self.scheduler.mutex.release()
