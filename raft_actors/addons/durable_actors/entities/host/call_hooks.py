"""Adapts the path of a durable call (calls/instance.py) to one call of an entity.

For example, a host has received `sessions["ann"].say.remote()`, and describes that call by an `EntityCall`. Ann's
activation passes the hooks to `DurableInstance.call`, which invokes them in this order:

    hook               when                                  what it does for an entity
    call_id            first, unless the id is `kv.once`'s   gives the id that the call keeps from host to host
    before_init        only if the object has to be built    tells the load which call has caused it
    record_loss        after the search for a record         says whether the call's record may have expired
    before_body        just before the user's method         stops the call if Ann is being deactivated
    wait_for_commit    when the last checkpoint is queued    frees a sync call's thread during the commit
    before_answer      last, if the call has an ending       tells the host under which keys the result is stored
    before_error       last, if the runtime raises instead   replaces the error if Ann is being deactivated

An entity's records expire after ten minutes (expiring_calls.py). A *late retry* is a call that was sent so long ago
that its record may be gone. Such a call may have taken effect already, so without a record it raises and does not run.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raft_actors.addons.durable_actors.calls.decision import RecordLoss
from raft_actors.addons.durable_actors.calls.hooks import CallHooks
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.lifecycle import note_unknown_outcome
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.entities.host.answered_results import find_separate_result
from raft_actors.addons.durable_actors.entities.host.entity_object import EntityObject
from raft_actors.addons.durable_actors.entities.host.entity_succession import EntitySuccession
from raft_actors.addons.durable_actors.entities.host.thread_jobs import Parking, park
from raft_actors.addons.durable_actors.entities.present_call import EntityCall
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.errors import OperationError


@dataclass
class EntityCallHooks(CallHooks):
    """The hooks of one try of a call, or of a message's delivery."""

    entity_call: EntityCall
    instance: DurableInstance
    succession: EntitySuccession
    """Decides during a load whether a missing state may be created."""
    raise_if_deactivating: Callable[[], None]
    """Raises `Deactivated` once the activation has to end. The host then tries the call again, or fails it."""

    def call_id(self, process: Process, method: Method) -> str | None:
        return self.entity_call.id

    def before_init(self) -> None:
        # If the entity has no state, the load checks that this call may create one. For example, a retry from
        # before Ann's deletion must not bring her back.
        self.succession.creator = self.entity_call

    def record_loss(self, process: Process, live: LiveObject, method: Method) -> RecordLoss:
        call = self.entity_call
        if call.id is None or call.sent_s is None:  # a message, or a call that was certainly not tried before
            return None
        if live.committer.may_have_forgotten(call.id, call.sent_s):
            return "expired"
        return None

    def before_body(self, live: LiveObject, call: ActorCall) -> None:
        # Suppose that the event loop deactivates Ann just as a pool thread gets here:
        #
        #     the event loop                         this thread
        #     1. marks the activation as ending      1. sets `has_begun`
        #     2. reads `has_begun` (arrival.py)      2. raises if the activation is ending
        #
        # At least one side sees the other's write. So the method never runs after the host has concluded that the
        # method had not begun.
        self.entity_call.has_begun = True
        self.entity_call.on_active()  # for a message: lets the host activate the entity of another message
        self.raise_if_deactivating()
        if self.entity_call.message is not None:  # a message must not run while Ann is deleting herself
            assert isinstance(live, EntityObject)
            live.raise_if_deletion_is_pending()
        # A `kv.once` call is recorded under the user's id. Its record gets Ray's task id too, because a deletion of the
        # entity keeps the recorded task ids, to reject Ray's retries.
        is_once_call = call.once_fingerprint is not None
        if is_once_call:
            call.task_id = self.entity_call.id

    async def wait_for_commit(self, waiter: CallWaiter, live: LiveObject, checkpoint: StateCheckpoint) -> bool:
        """Returns whether the checkpoint was committed. A call whose waiter is `Parking` runs in a pool thread, and
        gives that thread back while it waits (thread_jobs.py)."""
        # `is_committed` is None while the checkpoint is undecided, then True, or False if the checkpoint was dropped.
        if type(waiter) is Parking and checkpoint.is_committed is None:
            live.committer.commit_in_background()
            await park(checkpoint)
            if checkpoint.is_committed:
                return True
        return await live.committer.wait(waiter, checkpoint)

    def before_answer(self, ending: BodyEnding) -> None:
        self._correct_outcome(ending.failure)
        live = self.instance.live
        if live is not None and self.entity_call.id is not None:
            # A result above 256 bytes is stored separately from its record. The host may delete that result once the
            # caller has the answer (answered_results.py).
            self.entity_call.result = find_separate_result(live.committer, self.entity_call.id)

    def before_error(self, error: Exception) -> None:
        self.raise_if_deactivating()  # the host may then try the call again
        self._correct_outcome(error)

    def _correct_outcome(self, error: BaseException | None) -> None:
        """Changes the error's `outcome` to "unknown" if an earlier try of the call may still take effect.

        Suppose that a host sends the commit of `say` and dies, and Ray's retry fails here. The delayed commit can apply
        until this activation has written the head key. Until then, no error may claim that nothing was done."""
        live = self.instance.live
        if isinstance(error, OperationError) and live is not None and not live.current.has_taken_head:
            note_unknown_outcome(error)
