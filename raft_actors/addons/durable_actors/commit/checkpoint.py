"""Defines the *checkpoint*: all that has to be committed before a call may answer.

For example, `pay("bob", 10)` lowers `self.balance`, sends Bob a message, and returns 90. Its checkpoint has:

    changes     {"a/balance": the pickle of 90}
    outgoing    the write of the message's key
    endings     {the call's id: returned 90}
    authors     that call

A checkpoint is in one of four states:

                   where it is                                            is_committed
    being filled   in `LiveObject.unsent` (live.py)                       None
    queued         in the committer's queue (committer.py)                None
    committed      its writes, if any, are in the store                   True
    dropped        its commit was not sent, has failed, or is in doubt    False
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing
from raft_actors.addons.durable_actors.layout import Changes
from raft_actors.addons.durable_actors.monitoring.measuring import DirtyCheckCost
from raft_actors.addons.durable_actors.process.advice import log_error
from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.waiting import Latch


@dataclass(slots=True, eq=False)
class StateCheckpoint:
    """All that has changed since the last checkpoint. It may hold parts of calls that are still open."""

    changes: Changes = field(default_factory=dict)
    """The new stored values of the attributes, by path: the key without its prefix, such as "a/count" (layout.py)."""
    growth_bytes: int = 0
    """How much larger the changes make the attributes; negative for smaller."""
    outgoing: list[Outgoing] = field(default_factory=list)
    """The items from `kv.enqueue`, and the changes of keys outside the state, such as the messages of `kv.send`."""
    endings: dict[str, RecordedEnding] = field(default_factory=dict)
    """The endings to record, by the call's id."""
    authors: set[ActorCall] = field(default_factory=set)
    """The calls whose changes, outgoing writes or endings this checkpoint holds."""
    call: ActorCall | None = None
    """The call that waits for this checkpoint. Set when the checkpoint joins the queue."""
    is_committed: bool | None = None
    """True: committed. False: dropped without a known commit. None: not decided yet."""
    decided: Latch = field(default_factory=Latch)
    """Opens when the checkpoint has left the queue."""
    answered_s: float | None = None
    """When the first of its calls was answered before the commit, as with write-behind, by the monotonic clock."""
    number: int = 0
    """Counts the checkpoints of this process. A recorded run uses the number to match a call with its commit."""
    cost: DirtyCheckCost | None = None
    """In a recorded run: the time and the bytes of this checkpoint's dirty checks."""
    delete_state: Callable[[list[Outgoing], dict[str, RecordedEnding]], None] | None = None
    """Set in the last checkpoint of an object that deletes its state. The function replaces the usual write: it gets
    the commit's outgoing writes and endings, and raises like `CurrentInstance.write`."""

    @property
    def writes(self) -> bool:
        return bool(self.changes or self.outgoing or self.endings or self.delete_state)

    @property
    def counts_as_change(self) -> bool:
        """Whether the checkpoint shows that the state is still in use (`ActorHead.changed_s`).

        A changed attribute always counts. Otherwise timers do not count, and neither do *streams* (calls of generator
        methods) that only read, because such work continues although the state is no longer used."""
        if self.changes:
            return True
        for author in self.authors:
            is_reading_stream = author.stream is not None and not author.has_changed
            if not author.is_timer and not is_reading_stream:
                return True
        return False

    @property
    def is_awaited_read(self) -> bool:
        """Whether nothing is lost if this checkpoint is not committed: it writes nothing, and none of its calls has
        been answered."""
        return not self.writes and self.answered_s is None

    def changes_key(self, key: str) -> bool:
        return any(isinstance(item, KeyChange) and item.key == key for item in self.outgoing)

    def blame(self, failure: Exception) -> None:
        """Gives the error of a failed dirty check or commit to the calls that have caused it. If the only author is
        background work, such as a task that has outlived its call, the call that waits for this checkpoint gets it.

        With write-behind, one dirty check may cover several calls (`sharing.has_happened`), and cannot tell which of
        them has made the rejected change. Those calls get no error here. Each runs again with a dirty check of its own,
        which shows the call that is at fault."""
        calls = [author for author in self.authors if not author.is_background]
        if len(calls) < len(self.authors):
            log_error("the changes of a durable actor's background work were undone: %s", failure)
        if not calls and self.call is not None:
            calls = [self.call]
        for call in calls:
            if not call.sharing.has_happened:
                call.failure = failure
