"""Applies a message of `kv.send` to its target, as one call that runs alone: a *delivery*.

A delivery has no call id. The message's key takes that role, in these steps under the target's mutex:

1. If an uncommitted checkpoint changes the key, do nothing, and begin once more after that checkpoint's commit. The
   checkpoint may be the one that has created the message. Any later one has applied, replaced or cancelled it.
2. Read the key. If it is missing or has another version, do nothing.
3. Run the method, and delete the key in the same checkpoint as the method's changes.

Step 1 has to precede step 2. Otherwise a commit could leave the queue between the two, and both would miss it.
docs/internals/design/entities.md has the safety argument.
"""

from __future__ import annotations

import asyncio
import inspect
from typing import Any, Final

from raft_actors.kv.calls import discard_coroutine, run
from raft_actors.kv.durable_actors.advice import log_error, without_secrets
from raft_actors.kv.durable_actors.calls import nested
from raft_actors.kv.durable_actors.calls.lifecycle import NO_STORE
from raft_actors.kv.durable_actors.commit.live import LiveObject, live_object_of
from raft_actors.kv.durable_actors.commit.owner import MailChange
from raft_actors.kv.durable_actors.errors import MessageFailed
from raft_actors.kv.durable_actors.layout import StoredMessage, target_of_message
from raft_actors.kv.durable_actors.mail.schedule import DueMessage
from raft_actors.kv.durable_actors.scheduling.actor_call import ENDINGS, ActorCall
from raft_actors.kv.durable_actors.settings import Method
from raft_actors.kv.errors import InvalidArgument, StoreFull
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.kv.protocol.encoded import Versioned


class MessageDelivery:
    """One delivery. `DurableInstance.deliver` calls its `method`."""

    def __init__(self, due: DueMessage, *, is_async: bool) -> None:
        """`is_async`: whether the target's class is."""
        self._due = due
        self._call: ActorCall | None = None
        """The latest run of the call."""
        self.has_met_uncommitted_change = False
        """Whether the latest run has ended at step 1."""
        # A delivery that does nothing must not check the head: after a deletion, that would create the state again.
        self.method: Final = Method(
            name=f"{due.method} (message)",
            function=self._run_async if is_async else self._run_sync,
            is_async=is_async,
            may_suspend=is_async,
            is_stale=True,
            is_exclusive=True,
            is_delivery=True,
        )

    def raise_if_at_fault(self) -> None:
        """After a failed call: raises `MessageFailed` if the method's own changes were unsaveable or rejected."""
        rejection = None if self._call is None else self._call.failure
        if rejection is not None and not isinstance(rejection, (*NO_STORE, StoreFull)):
            raise self._failed(rejection) from rejection

    def _failed(self, cause: Exception) -> MessageFailed:
        self._log("the message to %s of %r has failed without an effect, and will run again: %s", cause)
        return MessageFailed(f"the message has failed with {without_secrets(cause)}: see the log", outcome="not_done")

    def _log(self, text: str, failure: Exception) -> None:
        """No caller gets the exception, so the log needs its traceback."""
        log_error(text, self._due.method, target_of_message(self._due.key), failure, exc_info=failure)

    def _run_sync(self, actor: object) -> None:
        run(self._run_async(actor))

    async def _run_async(self, actor: object) -> None:
        live = live_object_of(actor)
        assert live is not None
        self._call, key, store = live.scheduler.call, self._due.key, live.current.store
        self.has_met_uncommitted_change = live.is_changing_mail(key)
        if self.has_met_uncommitted_change:
            return
        if self.method.is_async:
            found = await store.aio.get_versioned(key, consistency="linearizable")
        else:
            found = store.get_versioned(key, consistency="linearizable")
        if found is not None and found.version == self._due.version:
            await self._apply(live, found)

    async def _apply(self, live: LiveObject, found: Versioned[Any]) -> None:
        """Step 3. As with `kv.once`, a method that raises runs again only if it has changed nothing."""
        # Even a method that raises checks the head. It may have raised only because the object is out of date.
        live.require_commit()
        try:
            await self._invoke(live, StoredMessage.decode(found.value))
        except ENDINGS as failure:
            if not (nested.has_changed(live) or live.scheduler.call.has_changed):
                if isinstance(failure, Exception):
                    raise self._failed(failure) from failure
                raise
            if isinstance(failure, asyncio.CancelledError) and self._is_cancelled_from_outside():
                live.committer.close()  # the event loop ends: as in a crash, half of the method must not take effect
                raise
            self._delete_key(live, found)
            if not isinstance(failure, Exception):  # such as an exit
                raise
            self._log("the message to %s of %r has raised after a change, and will not run again: %s", failure)
        else:
            self._delete_key(live, found)

    def _is_cancelled_from_outside(self) -> bool:
        """A method may also raise `CancelledError` by itself, if it awaits a task that it has cancelled."""
        return self.method.is_async and (task := asyncio.current_task()) is not None and task.cancelling() > 0

    async def _invoke(self, live: LiveObject, message: StoredMessage) -> None:
        """Raises what the method does. A new version of the class may also lack the method."""
        args, kwargs = live.codec.decode(message.data)
        result = getattr(live.actor, message.method)(*args, **kwargs)
        if inspect.iscoroutine(result) and self.method.is_async:
            await result
        elif discard_coroutine(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise InvalidArgument(
                f"{message.method} has returned a coroutine or a generator, which has not run: let it do the work"
            )

    def _delete_key(self, live: LiveObject, found: Versioned[Any]) -> None:
        if not live.is_changing_mail(self._due.key):  # a timer's method may have set that timer again
            size_bytes = len(live.current.store.encode(found.value).data)
            live.enqueue(MailChange(self._due.key, MISSING, -size_bytes))
