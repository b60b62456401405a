"""Extends the path of a call (calls/instance.py) for *write-behind*: calls answer before they are committed.

With `@kv.durable(write_behind_s=0.05)`, `add()` answers at once, and its change is committed up to 50 ms later
(deferring.py). `WriteBehindInstance` limits what can be lost in between, and reports a loss:

- If the store falls behind, new calls wait until the oldest unsaved answer is recent enough (`ready`).
- If a commit fails, the loss is recorded for the next caller, and for a while calls wait for their commit (`_adopt`).
- At the end of a caller's `kv.committed` block, the answered calls are committed (`confirm`).
- Before the process exits, they are committed too (`before_exit`).
"""

from __future__ import annotations

import math
import threading
import time
from functools import partial
from typing import Final

from raft_actors.client.timeouts import finite_s
from raft_actors.errors import Timeout
from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors.calls.instance import DurableInstance
from raft_actors.kv.durable_actors.commit.committer import StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.commit.owner import HeadChanged
from raft_actors.kv.durable_actors.errors import ChangesLost, block_not_committed
from raft_actors.kv.durable_actors.process.advice import log_error
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments, are_scalars, copy_arguments
from raft_actors.kv.durable_actors.scheduling.call_states import MAY_SHARE
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, CallWaiter
from raft_actors.kv.durable_actors.settings import Method
from raft_actors.kv.durable_actors.start.crashes import CrashHistory
from raft_actors.kv.durable_actors.write_behind.deferring import ANSWER_NOW, WriteBehindObject

CONFIRM: Final = "__kv_committed__"
"""The name of the method that `kv.committed` calls."""
CAUTION_S: Final = 10.0
"""Seconds for which calls wait for their commit after a failed one. A call that repeats the cause then gets the error
itself, and takes no answered call with it."""
STATE_REPLACED: Final = "the state was restored, deleted or taken over"


class WriteBehindInstance(DurableInstance):
    """The instance of a class with `write_behind_s`."""

    live: WriteBehindObject | None

    def _adopt(self, live: LiveObject) -> None:
        live.committer.on_loss = partial(_note_loss, self._crashes, self._class_name)
        live.current.has_unsaved_answers = live.committer.unsaved_age_s  # an age of 0 means that there are none
        assert isinstance(live, WriteBehindObject)
        if self.live is not None:
            live.learn_from(self.live)
        # The new object follows a failed commit: of this process's previous object, or of the previous process.
        if self.live is not None or self._crashes.loss is not None:
            live.pause_until_s = time.monotonic() + CAUTION_S
        super()._adopt(live)

    def _prepare(self, live: LiveObject, method: Method, call: ActorCall, given: Arguments | None) -> Arguments | None:
        assert isinstance(live, WriteBehindObject)
        if call.earlier_runs.exist or not live.may_share(method):
            return super()._prepare(live, method, call, given)
        call.sharing = MAY_SHARE
        if given is None or are_scalars(given):
            return given
        # A copy can cost more than the call. It is needed only if an overlapping call's rejection undoes this one, or
        # if this call finds that the state was replaced.
        may_run_again = live.must_check_owner() or not self.process.takes_one_call_at_a_time()
        return copy_arguments(given) if may_run_again else None

    def _before_new_call(self, call: ActorCall, method: Method) -> None:
        """Raises `ChangesLost` if answered calls were lost. No caller would get that error from a call of our own, such
        as the commit after `__ray_call__`, whose method has no name."""
        if self._crashes.loss is not None and method.name and not method.is_internal:
            self._raise_loss(f"this call of {call.name}", is_in_doubt=call.earlier_runs.may_have_part)

    def _raise_loss(self, rejected: str, *, is_in_doubt: bool = False) -> None:
        """Raises `ChangesLost` if no caller has been told of a loss. `rejected`: what is then not run."""
        if (cause := self._crashes.take_loss()) is not None:
            raise ChangesLost(
                f"{self._class_name} could not commit calls that it had already answered, and is back at its saved "
                f"state, so {rejected} was not run: remove the cause, read the actor's state, and repeat what is "
                f"missing. The cause: {cause}",
                outcome="unknown" if is_in_doubt else "not_done",
            )

    async def _commit(self, waiter: CallWaiter, live: LiveObject, call: ActorCall, checkpoint: StateCheckpoint) -> bool:
        return checkpoint is ANSWER_NOW or await super()._commit(waiter, live, call, checkpoint)

    async def ready(self, waiter: CallWaiter, call: ActorCall) -> LiveObject:
        """Also waits while the oldest unsaved answer is too old. Raises `Timeout`."""
        if (live := self.live) is not None and live.committer.is_busy and live.unsaved_age_s > live.age_s_max:
            await self._wait_for_store(waiter, live, call)
        return live if live is not None and not live.is_discarded else await super().ready(waiter, call)

    async def _wait_for_store(self, waiter: CallWaiter, live: WriteBehindObject, call: ActorCall) -> None:
        until_s = time.monotonic() + self._settings.timeout_s
        while live.unsaved_age_s > live.age_s_max and (drained := live.committer.drained()) is not None:
            if (left_s := until_s - time.monotonic()) <= 0:
                has_record = call.id is not None and live.find(call.id)[0] is not None
                raise Timeout(
                    f"{call.name} was not run, because the store {self._settings.store!r} has not committed the "
                    f"actor's earlier calls for {live.unsaved_age_s:.0f} s. The actor keeps trying to commit them: "
                    "check the store with `raft-kv status`, and call again",
                    outcome="unknown" if has_record or call.earlier_runs.may_have_part else "not_done",
                )
            await waiter.wait(drained, finite_s(left_s))

    async def confirm(self, waiter: CallWaiter, object_id: str | None) -> str | None:
        """Serves a `kv.committed` block. At the entry, `object_id` is None, and the result is the present object's id.
        At the exit, that same object must commit its answered calls. Raises `ChangesLost`."""
        if object_id is None:
            ready = await super().ready(waiter, ActorCall("kv.committed"))
            assert isinstance(ready, WriteBehindObject)
            self._raise_loss("the kv.committed block")
            return ready.id
        if (live := self.live) is None or live.id != object_id or not await live.commit_answered(waiter, compares=True):
            cause = self._crashes.take_loss() or "the actor has restarted, a commit has failed, or " + STATE_REPLACED
            raise block_not_committed(cause)
        return object_id

    async def commit_answered(self, waiter: CallWaiter) -> None:
        """Returns when no answered call awaits its dirty check or its commit."""
        if self.live is not None:
            await self.live.commit_answered(waiter)

    def before_exit(self) -> None:
        """Commits the answered calls, within `timeout_s`. Later calls wait for their commit."""
        if (live := self.live) is None:
            return
        live.pause_until_s = math.inf  # from now on, every call waits for its commit
        # A commit waits through any outage, and an exit must not.
        thread = threading.Thread(target=run, args=[live.commit_answered(Blocking())], daemon=True)
        thread.start()
        thread.join(finite_s(self._settings.timeout_s))
        if thread.is_alive():
            log_error("%s exits before its latest calls are committed, so they may be lost", self._class_name)


def _note_loss(crashes: CrashHistory, class_name: str, failure: Exception | None) -> None:
    """Notes why answered calls were not committed, so that the next caller gets `ChangesLost`."""
    if failure is None:
        # As at a SIGTERM, which is an ordinary crash. So the cause is only kept in memory, in case this process
        # lives to take another call.
        crashes.loss = "a method or a commit was abandoned half-way"
        return
    is_replaced = isinstance(failure, HeadChanged)
    cause = STATE_REPLACED if is_replaced else f"{type(failure).__name__}: {failure}"
    log_error("%s may have lost calls that it had answered before their commit: %s", class_name, cause)
    crashes.note_loss(cause)
