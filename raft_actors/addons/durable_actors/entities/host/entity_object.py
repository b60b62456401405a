"""Adds to a `LiveObject` (commit/live.py) what only an entity's object does: a shutdown hook, and self-deletion.

The object's `__ray_shutdown__` runs whenever the object is discarded (`discard`). The rest of the file is the deletion.

Suppose that the last member leaves a room, and `leave` calls `rooms.delete(self.name)`. Nothing is written yet. The
call is noted as a *deleter*, and the checkpoint at its end deletes the state (entities/deletion.py). The object is then
discarded. If the store rejects that commit, the deletion is undone: the next call loads the state again.

An async `leave` may await something before it ends. Meanwhile the deletion is *pending*, and would erase whatever else
changes the room. So no such change counts as a success:

    meanwhile                    what happens
    a message is due             it stays stored, and waits (`raise_if_deletion_is_pending`)
    a call has made a change     it raises `Interrupted` instead of answering (`objection_to_answer`)
    a call only reads            it answers

No call waits for the deletion, because the deleter may be waiting for that call.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

from raft_actors.addons.durable_actors.calls import nested
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import Outgoing
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.entities.deletion import delete_from_within
from raft_actors.addons.durable_actors.entities.host.context import Cause, EntityContext
from raft_actors.addons.durable_actors.entities.host.deactivation import Deactivations
from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Latch, Timers
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.store import run
from raft_actors.kv.errors import Interrupted, InvalidArgument


class DeletionPending(Exception):
    """A message has not run, because its entity is deleting itself."""

    def __init__(self, discarded: Latch) -> None:
        self.discarded = discarded
        """Opens when the deleting object is discarded. The host then tries the message again, on a new object, which
        is loaded after the deletion has been committed or undone."""


class EntityObject(LiveObject):
    """One object of an entity's class, from its `__init__` to its `__ray_shutdown__`."""

    def __init__(
        self,
        cls: type,
        settings: DurableSettings,
        current: CurrentInstance,
        timers: Timers,
        *,
        is_async: bool,
        entity_id: str,
        context: EntityContext,
        deactivations: Deactivations,
    ) -> None:
        super().__init__(cls, settings, current, timers, is_async=is_async)
        self._entity_id = entity_id
        self._context = context
        self._deactivations = deactivations
        self._discard_lock = threading.RLock()
        self._discarded = Latch()
        """Opens when the object is discarded. A `Latch` is a one-time event for threads and coroutines alike."""
        self._ended = Latch()
        """Opens when the object is discarded, and its `__ray_shutdown__` has ended or timed out."""
        self._deleters: set[ActorCall] = set()
        """The calls that have asked to delete the entity. Only the holder of the mutex uses the set."""
        self._interrupted_methods: tuple[str, ...] = ()
        """The methods of which the pending deletion has interrupted a call."""

    # -- the end of the object ----------------------------------------------------------------------------------------

    def discard(self) -> None:
        """Discards the object, and has its `__ray_shutdown__` run (deactivation.py). Any thread may call this."""
        with self._discard_lock:
            if not self.is_discarded:
                # `begin` calls the base class's `discard` now, and has the hook follow.
                self._deactivations.begin(self._entity_id, self, self._ended, super().discard)
                self._discarded.open()

    def announce_end(self) -> None:
        """Makes the entity's next `__init__` wait for this object's end. An object that is still being built needs
        this, because it is discarded only when its build notices the deactivation."""
        with self._discard_lock:
            if not self.is_discarded:
                self._deactivations.expect(self._entity_id, self._ended)

    # -- self-deletion ------------------------------------------------------------------------------------------------

    @property
    def is_deletion_pending(self) -> bool:
        return bool(self._deleters)

    def delete_at_end_of_call(self, *, if_unchanged: bool) -> bool:
        """Makes the last commit of the running call delete the entity. Returns False, and does nothing, if
        `if_unchanged` is set and that call has made a change.

        A collection's `delete` calls this if the entity names itself (entities/caller/handles.py). It sets
        `if_unchanged` for `unchanged_s=`, which asks to delete only an entity without recent changes."""
        with run(nested.begin_hold(self, Blocking(), "delete")):  # takes the mutex, unless this code has it
            if self.constructor.is_open:  # `__init__` or the load is still running
                raise InvalidArgument("an entity cannot delete itself while it loads: delete it in a method or a timer")
            call = self.scheduler.call
            # A change may show in a new dirty check, wait for the next checkpoint (`unsent`), or be in an earlier one.
            if if_unchanged and (nested.has_changed(self) or self.unsent.changes or call.has_changed):
                return False
            self._note_own_change()  # makes the call an author, which gets a record and waits for its commit
            self._deleters.add(call)
        return True

    def raise_if_deletion_is_pending(self) -> None:
        """Call this under the mutex, before a message runs. A message runs alone, so no other call can ask for a
        deletion during that run."""
        if self._deleters:
            raise DeletionPending(self._discarded)

    def objection_to_answer(self, call: ActorCall) -> Exception | None:
        """Returns the error for a call whose changes the pending deletion will erase. None: the call may answer.
        The runtime asks when the method has ended, and before each item of a stream."""
        if not self._deleters or call in self._deleters or self.is_discarded:
            return None
        # Suppose that Bob repeats his interrupted `join`. He is in the set of members by now, so the second call
        # changes nothing, and yet its success would be erased. So a method stays interrupted.
        if call.name not in self._interrupted_methods:
            self.find_changes(call)  # a dirty check, which updates `call.has_changed`
            has_changed_in_earlier_run = call.is_resumable and call.has_committed_part
            if not (call.has_changed or has_changed_in_earlier_run):
                return None
            self._interrupted_methods += (call.name,)
        return Interrupted(
            f"the entity {self._entity_id!r} is deleting itself, which will erase the changes of this call of "
            f"{call.name}, but not its messages to others: call again after the deletion. If the deleting call fails, "
            "the changes may stay, so read the entity's state first"
        )

    def before_step(self, call: ActorCall) -> None:
        """The scheduler calls this under the mutex, before each step of a call or of background work."""
        # Suppose that the deleter is *background work*: code outside any call, such as a task that a method has left
        # running. Such work has no last commit. So its deletion is queued now, before a call can make a change.
        if self._deleters and self.scheduler.background in self._deleters and not call.is_background:
            deletion = ActorCall("the deletion")  # stands in for the call that would wait for this checkpoint
            self.find_changes(deletion)
            self.checkpoint(deletion)
        super().before_step(call)

    def checkpoint(self, waiting: ActorCall, *, skips_owner_check: bool = False) -> StateCheckpoint:
        """Queues the next checkpoint, which deletes the state if a deleter has ended or is background work."""
        for deleter in self._deleters:
            if deleter.is_background or not deleter.is_open:
                return self._queue_deletion(waiting)
        return super().checkpoint(waiting, skips_owner_check=skips_owner_check)

    def _queue_deletion(self, waiting: ActorCall) -> StateCheckpoint:
        """Queues the checkpoint that deletes the state, and discards the object by closing its committer."""
        self._deleters.clear()
        self.unsent.delete_state = self._delete_state
        checkpoint = super().checkpoint(waiting)
        self.committer.close()  # no checkpoint may follow the deletion
        self.committer.commit_in_background()  # closing has cancelled the tasks that might have waited for the commit
        return checkpoint

    def _delete_state(self, outgoing: list[Outgoing], endings: Mapping[str, RecordedEnding]) -> None:
        """The committer calls this in place of the checkpoint's usual write, with the checkpoint's outgoing writes and
        records."""
        delete_from_within(self.current, outgoing, endings)
        self._context.end(Cause.DELETED)  # the host then deactivates the entity
        self.timers.close()  # the runtime's own delayed jobs, such as saving background work; not those of `kv.send`
