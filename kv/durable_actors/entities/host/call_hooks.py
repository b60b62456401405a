"""Adapts the path of a durable call (calls/instance.py) to one call of an entity.

For example, a host has received `sessions["ann"].say.remote()`, and describes that call by an `EntityCall`. The hooks
tell the runtime the call's id, and whether its record may have expired. In return, they note in the `EntityCall` what
the host needs afterwards: whether the method has begun, and where its result is stored.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raft_actors.errors import OperationError
from raft_actors.kv.durable_actors.calls.decision import RecordLoss
from raft_actors.kv.durable_actors.calls.hooks import CallHooks
from raft_actors.kv.durable_actors.calls.instance import DurableInstance
from raft_actors.kv.durable_actors.calls.lifecycle import note_unknown_outcome
from raft_actors.kv.durable_actors.commit.committer import StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.entities.host.answered_results import find_separate_result
from raft_actors.kv.durable_actors.entities.host.entity_object import EntityObject
from raft_actors.kv.durable_actors.entities.host.shared_parts import EntitySuccession
from raft_actors.kv.durable_actors.entities.host.thread_jobs import Parking, park
from raft_actors.kv.durable_actors.entities.present_call import EntityCall
from raft_actors.kv.durable_actors.process.interface import Process
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall, BodyEnding
from raft_actors.kv.durable_actors.scheduling.waiting import CallWaiter
from raft_actors.kv.durable_actors.settings import Method


@dataclass
class EntityCallHooks(CallHooks):
    """The hooks of one try of a call, or of a message's delivery. The base class says when each hook runs."""

    entity_call: EntityCall
    instance: DurableInstance
    succession: EntitySuccession
    raise_if_deactivating: Callable[[], None]

    def call_id(self, process: Process, method: Method) -> str | None:
        return self.entity_call.id

    def before_init(self) -> None:
        # If the entity has no state, the load checks that this call may create one. A late retry may not.
        self.succession.creator = self.entity_call

    def record_loss(self, process: Process, live: LiveObject, method: Method) -> RecordLoss:
        call = self.entity_call
        if call.id is None or call.sent_s is None:  # a message, or a call that was certainly not tried before
            return None
        if live.committer.may_have_forgotten(call.id, call.sent_s):
            return "expired"
        return None

    def before_body(self, live: LiveObject, call: ActorCall) -> None:
        # The host deactivates first, and reads `has_begun` afterwards. This thread takes the opposite order, so the
        # method never runs after the host has concluded that the call had not begun.
        self.entity_call.has_begun = True
        self.entity_call.on_active()
        self.raise_if_deactivating()
        if self.entity_call.message is not None:
            assert isinstance(live, EntityObject)
            live.raise_if_deletion_is_pending()
        # The record of a `kv.once` call has the user's id. A deletion needs the task's id too, to reject Ray's retry.
        is_once_call = call.arguments is not None
        if is_once_call:
            call.task_id = self.entity_call.id

    async def wait_for_commit(self, waiter: CallWaiter, live: LiveObject, checkpoint: StateCheckpoint) -> bool:
        """Lets a sync call give its thread back while it waits (thread_jobs.py)."""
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
            self.entity_call.result = find_separate_result(live.committer, self.entity_call.id)

    def before_error(self, error: Exception) -> None:
        self.raise_if_deactivating()  # the host may then try the call again
        self._correct_outcome(error)

    def _correct_outcome(self, error: BaseException | None) -> None:
        """Until this activation has written the head key, a dead host's delayed commit of this very call may still
        apply. So an error must not claim that nothing was done."""
        live = self.instance.live
        if isinstance(error, OperationError) and live is not None and not live.current.has_begun:
            note_unknown_outcome(error)
