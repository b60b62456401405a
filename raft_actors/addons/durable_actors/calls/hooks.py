"""Defines `CallHooks`: the points at which the call of an entity differs from the call of a durable actor.

For example, a durable actor asks Ray for the id of the running task. An entity cannot, because a call that one host
forwards to another is a new task. So the host passes hooks to `DurableInstance.call` that know the call's original id
(entities/host/call_hooks.py).
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from raft_actors.addons.durable_actors.calls.decision import RecordLoss
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter
from raft_actors.addons.durable_actors.settings import Method


class CallHooks:
    """The hooks of a durable actor's call, in the order in which the call reaches them."""

    def call_id(self, process: Process, method: Method) -> str | None:
        """Returns the id that the call shares with its retries, or None if the call has no retries."""
        return process.call_id(method.name)

    def before_init(self) -> None:
        """Called before `__init__`, if an object has to be built for this call."""

    def record_loss(self, process: Process, live: LiveObject, method: Method) -> RecordLoss:
        """Returns how the record of an earlier run of this call may have been lost, or None if nothing suggests a loss.

        For example, a generator sends three items, its state is deleted with the records, and Ray retries the call. The
        retry finds no record, although the caller has items of the first run (decision.py)."""
        if method.is_generator and live.current.may_lack_records and process.is_retry():
            return "deleted"
        return None

    def before_body(self, live: LiveObject, call: ActorCall) -> None:
        """Called under the actor's mutex, just before the user's method. An exception ends the call without a run."""

    def wait_for_commit(self, waiter: CallWaiter, live: LiveObject, checkpoint: StateCheckpoint) -> Awaitable[bool]:
        """Waits for the call's last checkpoint. The result says whether that checkpoint was committed."""
        return live.committer.wait(waiter, checkpoint)

    def before_answer(self, ending: BodyEnding) -> None:
        """Called before the call returns its ending: the method's result or exception."""

    def before_error(self, error: Exception) -> None:
        """Called before the call raises instead, as after a failed load or commit. May raise another exception."""


ACTOR_HOOKS: Final = CallHooks()
