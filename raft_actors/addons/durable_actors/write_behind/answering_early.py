"""Extends the path of a call (calls/instance.py) for *write-behind*: calls answer before they are committed.

With `@kv.durable(write_behind_s=0.05)`, `add()` answers at once, and its change is committed up to 50 ms later
(deferring.py). `WriteBehindInstance` limits what can be lost in between, and reports a loss:

- If the store falls behind, new calls wait until the oldest answered calls are committed (`ready`).
- If a commit fails, the answered calls in it are lost. The next caller gets `ChangesLost` (`_before_new_call`), and for
  ten seconds every call waits for its commit (`_adopt`).
- At the end of a caller's `kv.committed` block, the answered calls are committed (`exit_block`).
- Before the process exits, the answered calls are committed too (`before_exit`).

The cause of a loss is kept in the actor's crash history (`_crashes`, start/crashes.py) until a caller has been told.

If the store falls behind, even a `kv.stale` call waits. A new call then raises `Timeout` after `timeout_s`. A call that
has already run waits through the outage, and the actor keeps its changes. Without `max_concurrency`, the actor takes no
other call meanwhile.

These wait for a commit too: a stream's first item and its items after a change, a `kv.atomic` block that commits, every
call while the store is too full for results, and the next call after 1 MiB of unsaved results. So does every call while
a queue item or a message awaits its commit, because a rejection would undo that call.

`ChangesLost` reaches the next new call even after a restart. The retry of a committed call is not a new call. A full
queue normally fails only the call that enqueues. But it also undoes answered calls if background work enqueues, or if a
method reaches a helper's `kv.enqueue` for the first time in this process.

If an answered call stays uncommitted for `write_behind_s` plus 5 s, new calls wait for its commit, which bounds what a
crash can lose. A sync actor is pickled in another thread, so `__getstate__` must not use a thread-bound object.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Final

from raft_actors.addons.durable_actors.calls.hooks import ACTOR_HOOKS, CallHooks
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.owner import HeadChanged
from raft_actors.addons.durable_actors.errors import block_not_committed
from raft_actors.addons.durable_actors.process.advice import log_error
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments, are_scalars, copy_arguments
from raft_actors.addons.durable_actors.scheduling.call_states import Sharing
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.start.crashes import CrashHistory
from raft_actors.addons.durable_actors.store import run
from raft_actors.addons.durable_actors.write_behind.deferring import ANSWER_NOW, WriteBehindObject
from raft_actors.client.timeouts import finite_s
from raft_actors.common.process import start_daemon
from raft_actors.errors import Timeout
from raft_actors.kv.errors import ChangesLost
from raft_actors.network.names import shell_command

CONFIRM: Final = "__kv_committed__"
"""The name of the method that `kv.committed` calls."""
CAUTION_S: Final = 10.0
"""Seconds after a failed commit during which every call waits for its commit. If another call then causes the same
failure, that call gets the error itself, and no answered call is lost."""
STATE_REPLACED: Final = "the state was restored, deleted or taken over"


class WriteBehindInstance(DurableInstance):
    """Runs the calls of a class with `write_behind_s` in one process. `live` holds the user's object, and is replaced
    after a failed commit."""

    live: WriteBehindObject | None

    def _adopt(self, live: LiveObject) -> None:
        """Makes a newly loaded object the instance's present one. `self.live` is still the discarded object, if any."""
        live.committer.on_loss = partial(_note_loss, self._crashes, self._class_name)
        # While this function returns a true value, a commit keeps trying through an outage (commit/owner.py). The age
        # serves as that value: it is 0 if every answered call is committed.
        live.current.has_unsaved_answers = live.committer.unsaved_age_s
        assert isinstance(live, WriteBehindObject)
        if self.live is not None:
            live.learn_from(self.live)  # which methods need their commit, or have large results
        # The new object follows a failed commit: of this process's previous object, or of the previous process.
        if self.live is not None or self._crashes.loss is not None:
            live.calls_wait_until_s = time.monotonic() + CAUTION_S
        super()._adopt(live)

    def _prepare_run(
        self, live: LiveObject, method: Method, call: ActorCall, run_arguments: Arguments | None
    ) -> Arguments | None:
        """Called before each run. Decides whether the call may *share* a dirty check: several calls answer, and one
        later dirty check finds the changes of all (deferring.py). If that check fails, it cannot tell which call is at
        fault. So a call that already runs again never shares.

        Returns spare arguments for another run, because the method may change `run_arguments`. None: no copy is
        kept."""
        assert isinstance(live, WriteBehindObject)
        if call.earlier_runs.exist or not live.may_share_dirty_check(method):
            return super()._prepare_run(live, method, call, run_arguments)
        call.sharing = Sharing.ALLOWED  # a permission, which deferring.py reads
        if run_arguments is None or are_scalars(run_arguments):  # nothing that the method could change
            return run_arguments
        # Copying the arguments can cost more than the call. The copy is needed only if the call may have to run again:
        # because an overlapping call's commit is rejected, or because this call compares the head key and finds that
        # the state was replaced.
        may_run_again = live.must_check_owner() or not self.process.takes_one_call_at_a_time()
        return copy_arguments(run_arguments) if may_run_again else None

    def _before_new_call(self, call: ActorCall, method: Method) -> None:
        """Called before a call without a record. Raises `ChangesLost` for a loss of which no caller has been told.

        The error is raised only once, so a user's call has to get it. It is therefore not raised in the calls that
        raft-actors makes itself, such as a message's delivery, or the commit after `__ray_call__`, whose method has no
        name."""
        if self._crashes.loss is not None and method.name and not method.is_delivery:
            self._raise_unreported_loss(f"this call of {call.name}", is_in_doubt=call.earlier_runs.may_have_part)

    def _raise_unreported_loss(self, rejected: str, *, is_in_doubt: bool = False) -> None:
        """Raises `ChangesLost` if there is a loss of which no caller has been told. `rejected`: names the call or block
        that is therefore not run. `is_in_doubt`: whether an earlier run of that call may be partly committed."""
        cause = self._crashes.take_loss()
        if cause is not None:
            raise ChangesLost(
                f"{self._class_name} could not commit calls that it had already answered, and is back at its saved "
                f"state, so {rejected} was not run: remove the cause, read the actor's state, and repeat what is "
                f"missing. The cause: {cause}",
                outcome="unknown" if is_in_doubt else "not_done",
            )

    async def _wait_for_commit(
        self, waiter: CallWaiter, live: LiveObject, call: ActorCall, checkpoint: StateCheckpoint, hooks: CallHooks
    ) -> bool:
        """Waits for the call's commit, unless `end_call` (deferring.py) has decided that the call answers at once."""
        if checkpoint is ANSWER_NOW:
            return True
        return await super()._wait_for_commit(waiter, live, call, checkpoint, hooks)

    async def ready(self, waiter: CallWaiter, call: ActorCall, hooks: CallHooks = ACTOR_HOOKS) -> LiveObject:
        """Returns the object on which a call runs, like the base class. But first waits while an answered call has been
        uncommitted for longer than `age_s_max` (`write_behind_s` plus 5 s), which limits what a crash can lose. Raises
        `Timeout`."""
        live = self.live
        if live is not None:
            if live.committer.is_busy and live.unsaved_age_s > live.age_s_max:
                await self._wait_for_store(waiter, live, call)
            if not live.is_discarded:
                return live
        return await super().ready(waiter, call, hooks)

    async def _wait_for_store(self, waiter: CallWaiter, live: WriteBehindObject, call: ActorCall) -> None:
        """Waits until the oldest uncommitted answer is at most `age_s_max` old. Raises `Timeout` after `timeout_s`."""
        until_s = time.monotonic() + self._settings.timeout_s
        while live.unsaved_age_s > live.age_s_max:
            drained = live.committer.drained()  # a latch that opens when the present checkpoints have left the queue
            if drained is None:  # the queue is empty
                return
            left_s = until_s - time.monotonic()
            if left_s <= 0:
                # This run has done nothing. But if the call is a retry, an earlier run may have taken effect.
                has_record = False
                if call.id is not None:
                    ending, _is_committed = live.find(call.id)
                    has_record = ending is not None
                raise Timeout(
                    f"{call.name} was not run, because the store {self._settings.store!r} has not committed the "
                    f"actor's earlier calls for {live.unsaved_age_s:.0f} s. The actor keeps trying to commit them: "
                    f"check the store with {shell_command(self._settings.store, 'status')}, and call again",
                    outcome="unknown" if has_record or call.earlier_runs.may_have_part else "not_done",
                )
            await waiter.wait(drained, finite_s(left_s))

    async def enter_block(self, waiter: CallWaiter) -> str:
        """Begins a caller's `kv.committed` block (confirmation.py), and returns the present object's id. Raises
        `ChangesLost` if no caller has been told of an earlier loss."""
        ready = await super().ready(waiter, ActorCall("kv.committed"))
        assert isinstance(ready, WriteBehindObject)
        self._raise_unreported_loss("the kv.committed block")
        return ready.id

    async def exit_block(self, waiter: CallWaiter, object_id: str) -> None:
        """Commits the answered calls of the object whose id `enter_block` has returned. Raises `ChangesLost` if that
        object was replaced, or cannot commit."""
        live = self.live
        if live is not None and live.id == object_id:
            # `checks_owner`: compare the head key even if all is saved, because a restore may have undone a commit.
            is_committed = await live.commit_answered(waiter, checks_owner=True)
            if is_committed:
                return
        cause = self._crashes.take_loss() or f"the actor has restarted, a commit has failed, or {STATE_REPLACED}"
        raise block_not_committed(cause)

    async def commit_answered(self, waiter: CallWaiter) -> None:
        """Returns when no answered call awaits its dirty check or its commit. wrapping/ray_methods.py calls this before
        a function of `__ray_call__`, which changes the attributes without the mutex."""
        if self.live is not None:
            await self.live.commit_answered(waiter)

    def before_exit(self) -> None:
        """Commits the answered calls, within `timeout_s`. Later calls wait for their commit."""
        live = self.live
        if live is None:
            return
        live.calls_wait_until_s = math.inf  # from now on, every call waits for its commit
        # A commit keeps trying through any outage of the store, but the exit must not hang. So another thread commits,
        # and this thread waits only for `timeout_s`.
        thread = start_daemon("kv-durable-exit", run, live.commit_answered(Blocking()))
        thread.join(finite_s(self._settings.timeout_s))
        if thread.is_alive():
            log_error("%s exits before its latest calls are committed, so they may be lost", self._class_name)


def _note_loss(crashes: CrashHistory, class_name: str, failure: Exception | None) -> None:
    """The committer calls this when it gives up answered calls. Notes why, so that the next caller gets
    `ChangesLost`."""
    if failure is None:
        # No commit was rejected: the process is being ended, as at a SIGTERM. That counts as an ordinary crash, which
        # the next process does not report. So the cause is kept only in memory, in case this process survives and takes
        # another call.
        crashes.loss = "a method or a commit was abandoned half-way"
        return
    is_replaced = isinstance(failure, HeadChanged)
    cause = STATE_REPLACED if is_replaced else f"{type(failure).__name__}: {failure}"
    log_error("%s may have lost calls that it had answered before their commit: %s", class_name, cause)
    crashes.note_loss(cause)
