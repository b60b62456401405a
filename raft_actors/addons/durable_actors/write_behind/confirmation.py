"""`kv.committed`: a block with which a caller waits until its calls to a write-behind actor are committed.

An actor with `write_behind_s` answers a call before committing it. A single `flush()` call could not confirm the
commit: after a crash Ray would retry the flush in the new process, where nothing is unsaved, and it would succeed.

So the block calls the actor twice. On entry, the block fetches the random id of the actor's in-memory object. On exit,
it asks the object with that id to commit. If a crash or a failed commit has replaced the object in between, the exit
raises `ChangesLost`. answering_early.py is the actor's side.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

from ray.exceptions import RayTaskError

from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.methods import target_of
from raft_actors.addons.durable_actors.errors import block_not_committed
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending, submit_once
from raft_actors.addons.durable_actors.store import run, would_stall_loop
from raft_actors.addons.durable_actors.write_behind.answering_early import CONFIRM, WriteBehindInstance
from raft_actors.client.timeouts import finite_s, limit_s
from raft_actors.common.checks import checked
from raft_actors.errors import Timeout
from raft_actors.kv.errors import InvalidArgument, UseAio
from raft_actors.network.actors import ACTOR_DOWN, head_timeout, result_of
from raft_actors.network.names import shell_command


async def confirm(instance: DurableInstance | None, waiter: CallWaiter, object_id: str | None) -> str | None:
    """Runs in the actor, and answers the entry (`object_id` is None) or the exit of a block. Returns the object's id,
    or None for an actor without write-behind, whose answered calls are always committed already."""
    if not isinstance(instance, WriteBehindInstance):
        return None
    if object_id is None:
        return await instance.enter_block(waiter)
    await instance.exit_block(waiter, object_id)
    return object_id


class committed:
    """A caller's `with` or `async with` block that ends when its calls to an actor with `write_behind_s` are committed.

    The block covers the calls that were both sent and answered inside it, so get their results before it ends. If the
    actor has crashed since the block began, or a commit has failed, leaving the block raises `ChangesLost`. Some of the
    calls may then be saved. A block that ends with an exception waits for nothing, and promises nothing.

    The entry and the exit each make one call to the actor. The block also accepts a durable actor without write-behind.
    Like any call, the entry raises `ChangesLost` if an earlier commit has failed, and then the block does not run.

    The exit commits at once. In an outage it waits, or raises `Timeout` if the block has a `timeout_s`. It also raises
    `ChangesLost` if the actor has ended, or its state was restored or taken over. The block does not cover the value of
    a pending `ObjectRef`.

    When your script ends, Ray kills its actors without a last commit, so put the script's last calls in such a block.
    `ray.kill` and a drained node count as crashes too. `exit_actor()` and dropping the last handle commit first, unless
    the store is down.

    Example:
        with kv.committed(counter):
            ray.get([counter.add.remote(word) for word in words])
    """

    @checked()
    def __init__(self, actor: object, *, timeout_s: float | None = None) -> None:
        """Creates a block.

        Args:
            actor: The handle of a durable actor, or an object of a durable class outside Ray.
            timeout_s: Seconds after which the entry or the exit raises `Timeout`. None: no limit, as in `ray.get`.

        Raises:
            InvalidArgument: `actor` is neither.
        """
        self._timeout_s = limit_s(timeout_s)
        self._actor = actor
        target = target_of(actor)
        self._local = target if isinstance(target, DurableInstance) else None
        """The instance of a durable object outside Ray, which is called directly. None: `actor` is a Ray handle."""
        self._object_id: str | None = None
        """The id that the entry has fetched. None: the block is not open, or the actor has no write-behind."""
        if self._local is None and not hasattr(getattr(actor, CONFIRM, None), "remote"):
            raise InvalidArgument(
                f"kv.committed cannot wait for this {type(actor).__name__}: use the block in the caller, and pass the "
                "handle of an actor whose class has @kv.durable"
            )

    def __enter__(self) -> None:
        if would_stall_loop():
            raise UseAio("`with kv.committed(...)` would block the event loop, so nothing was done: write `async with`")
        self._open(self._ask(object_id=None))

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        object_id, self._object_id = self._object_id, None
        if failure is None and object_id is not None:
            self._ask(object_id)

    async def __aenter__(self) -> None:
        self._open(await self._ask_async(object_id=None))

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        object_id, self._object_id = self._object_id, None
        if failure is None and object_id is not None:
            await self._ask_async(object_id)

    def _open(self, object_id: str | None) -> None:
        if self._object_id is not None:
            raise InvalidArgument("this block is already open: write `with kv.committed(actor):` for each block")
        self._object_id = object_id

    def _ask(self, object_id: str | None) -> Any:
        """Calls `confirm` in the actor, and returns its result. `object_id` is None for the block's entry. `CONFIRM` is
        the name under which a durable class offers `confirm` as a Ray method."""
        with self._explaining_errors(is_exit=object_id is not None):
            local = self._local
            if local is not None:
                # A commit cannot be interrupted. So it runs in another thread, and this thread can stop waiting at the
                # timeout.
                answer = submit_once(lambda: run(confirm(local, Blocking(), object_id)))
                return answer.result(finite_s(self._timeout_s))
            with head_timeout(self._timeout_s):
                return result_of(getattr(self._actor, CONFIRM).remote(object_id), self._timeout_s)

    async def _ask_async(self, object_id: str | None) -> Any:
        with self._explaining_errors(is_exit=object_id is not None):
            async with asyncio.timeout(finite_s(self._timeout_s)):
                if self._local is not None:
                    return await confirm(self._local, Suspending(), object_id)
                return await getattr(self._actor, CONFIRM).remote(object_id)

    @contextlib.contextmanager
    def _explaining_errors(self, *, is_exit: bool) -> Iterator[None]:
        """Turns Ray's errors and plain timeouts into errors that say what has become of the block's calls."""
        try:
            yield
        except RayTaskError as failure:
            raise failure.cause from None
        except ACTOR_DOWN as failure:
            if is_exit:
                raise block_not_committed("the actor has died, or cannot be reached") from failure
            raise
        except TimeoutError as failure:
            if isinstance(failure, Timeout):  # the store's own `Timeout` has an explanation already
                raise
            consequence = "the block's calls may not be committed yet" if is_exit else "the block was not run"
            raise Timeout(
                f"the actor has not answered kv.committed within {self._timeout_s:g} s, so {consequence}: check the "
                f"store with {shell_command(None, 'status')}, or allow a longer timeout_s",
                outcome="unknown" if is_exit else "not_done",
            ) from None
