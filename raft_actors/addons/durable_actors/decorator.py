"""The public API for writing a durable actor: a Ray actor whose attributes survive a restart.

`durable` makes a class save its attributes in a store. `once`, `stale`, `exclusive` and `resumable` mark its methods,
and `atomic`, `enqueue`, `send` and `cancel_timer` are used inside them. wrapping/wrappers.py turns the methods into
calls that commit their changes.

A decorator of a method wraps nothing. It only sets the function's attribute `MARKS`, a dict of fields for the method's
`Method` (settings.py). The runtime is written as coroutines, which `run` executes in the calling thread, without an
event loop.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, overload

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.calls import nested
from raft_actors.addons.durable_actors.calls.atomic_blocks import AtomicBlock, InnerBlock
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.methods import MARKS, is_generator, target_of
from raft_actors.addons.durable_actors.commit.live import LiveObject, live_object_of
from raft_actors.addons.durable_actors.commit.outgoing import OutgoingItem
from raft_actors.addons.durable_actors.messages import sending
from raft_actors.addons.durable_actors.process import probing
from raft_actors.addons.durable_actors.process.ray_process import is_actor_factory
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.scheduler import running_object
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending, is_on_event_loop
from raft_actors.addons.durable_actors.settings import (
    WRITE_BEHIND,
    ActorConsistency,
    DurableSettings,
    Migration,
    check_key,
    checked_names,
)
from raft_actors.addons.durable_actors.state.objects.trials import require_no_trial
from raft_actors.addons.durable_actors.store import DELAY, TypeRule, checked_rules, run
from raft_actors.addons.durable_actors.wrapping.wrappers import make_durable
from raft_actors.client.timeouts import limit_s
from raft_actors.common.checks import DURATION, checked
from raft_actors.common.signatures import signature_of
from raft_actors.errors import ConfigError
from raft_actors.kv.errors import Conflict, DurableActorError, UseAio

if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.store import AsyncQueue, Queue


# -- the class --------------------------------------------------------------------------------------------------------


@overload
def durable[C: type](store: C) -> C: ...
@overload
def durable[C: type](
    store: str = ...,
    *,
    key: str | Callable[..., str] | None = ...,
    across_jobs: bool | None = ...,
    transient: Collection[str] = ...,
    version: int = ...,
    migrate: Migration | None = ...,
    timeout_s: float | None = ...,
    allow_pickle: bool = ...,
    types: Sequence[TypeRule] = ...,
    consistency: ActorConsistency = ...,
    write_behind_s: float | None = ...,
    keep_calls: int = ...,
    keep_large_calls: int = ...,
    keep_bytes: int = ...,
    keep_after_start_s: float = ...,
) -> Callable[[C], C]: ...
@checked(key=check_key, write_behind_s=WRITE_BEHIND, keep_after_start_s=DURATION)
def durable(
    store: Any = "default",
    *,
    key: str | Callable[..., str] | None = None,
    across_jobs: bool | None = None,
    transient: Collection[str] = (),
    version: int = 1,
    migrate: Migration | None = None,
    timeout_s: float | None = 30.0,
    allow_pickle: bool = True,
    types: Sequence[TypeRule] = (),
    consistency: ActorConsistency = "lease",
    write_behind_s: float | None = None,
    keep_calls: int = 10_000,
    keep_large_calls: int = 100_000,
    keep_bytes: int = 16 * 1024 * 1024,
    keep_after_start_s: float = 3600.0,
) -> Any:
    """Makes a class save its attributes in a store, so that they survive a restart of the actor.

    Write this decorator below `@ray.remote`, with or without arguments. Each method call commits its changes to the
    store before the caller gets the result or the exception. If Ray retries a call that was already committed, the call
    returns the stored result and does not run again.

    Ray restarts the actor and retries its calls without limit, unless you give `max_restarts` or `max_task_retries`. A
    call with `retry_exceptions` gets only the retries that you give.

    `__init__` runs at each start. At a restart, the saved attributes then replace those that it has created, except for
    the attributes that hold only threads, tasks, executors, metrics or child actors.

    Async methods overlap as in the plain class, and sync methods run one at a time. Subclasses are durable too.

    Every method that a caller or a compiled graph invokes is a call, including special methods. Inside the process, the
    only operators that are calls are `obj()`, `obj[key]` and `next(obj)`. Static and class methods save nothing, and by
    default are not retried if they yield. Ray's `repr` and truth test of the actor never commit or raise. An object
    with `__slots__` has a generated subclass as its type outside its methods, so test it with `isinstance`.

    Args:
        store: The store's name.
        key: The name under which the state is stored, or a function that computes this name from the constructor's
            arguments. The default is "namespace/name" of the Ray actor, or the actor's name alone in an anonymous
            namespace. The state of an actor without a name lasts as long as that actor. For an object that is not a Ray
            actor, the default is the name of the class. If its constructor is given arguments, or runs inside a Ray
            task or actor, there is no default, and the constructor raises `ConfigError`.
        across_jobs: Whether a new actor continues from a state that another job has left under the actor's name. True
            needs a name or a `key`. False gives each new actor a state of its own, as if the actor had no name. With
            None, the constructor raises `DurableActorError` if it finds such a state, unless the class has a `key`, or
            the actor is detached in an explicit namespace.
        transient: The names of the attributes that are not saved, and keep the value that `__init__` gives them. List
            connections, files, caches, configuration and secrets here.
        version: The version of the class's state. If the stored state has a higher version, the actor ends with
            `DurableActorError`.
        migrate: Called as `migrate(attributes, version)` if the stored state has a lower version. It receives the saved
            attributes as a dict and their version, and returns all attributes for the current version. The value
            `MISSING` resets an attribute. Without this function, the saved attributes are used unchanged.
        timeout_s: Seconds after which a call fails if the store is unavailable, or None for no limit. A call whose
            commit may already have been sent waits until its outcome is known.
        allow_pickle: Whether the state, results and queue items may hold objects of any class. If False, the state may
            hold only built-in data and tables, and loading it imports and runs no code.
        types: A `TypeRule` for each class in the state that has moved, or whose own pickle loses something. The rules
            apply to the actor's whole process, as with `register_types`.
        consistency: How a call that changes nothing confirms that no later actor has taken the state. With "lease" the
            actor answers alone for 0.1 s after it has last asked the store, which is correct unless a machine's clock
            is a third slow. "linearizable" asks the store for each call, and trusts no clock, as entities always do.
            Calls that change something never depend on a clock.
        write_behind_s: If given, a call answers at once, and is committed about this many seconds later. **A crash then
            loses the latest answered calls**, while Ray retries the later ones. A caller that must be sure uses
            `committed`. Calls that use `once`, `enqueue` or `send` still wait for their commit. While a change
            is unsaved, reads do not ask the store, whatever the `consistency`.
        keep_calls: The number of recent calls that are remembered, so that a retry does not run them again. This covers
            calls that changed something or yielded items. As many calls of `once` methods are remembered in addition,
            however old. The id of an earlier one stays for 24 hours more, without its result.
        keep_large_calls: The number of such calls with a result above 50 KiB that are remembered in addition, at 8
            bytes each. Ray repeats such a call at any later time, if the result is lost with its node.
        keep_bytes: The most bytes of stored results, not counting those of up to 256 bytes. A retry of a call whose
            result is no longer stored raises `Interrupted`.
        keep_after_start_s: After a restart, the calls from before it are remembered for at least this many seconds. A
            result above 256 bytes expires after this time, unless its method has `once`.

    Raises:
        ConfigError: An argument is invalid, or the decorator is written above `@ray.remote`. Or the class has a `Table`
            as a class attribute, or is a subclass of a built-in container.

    Example:
        @ray.remote
        @kv.durable(across_jobs=True)
        class Tickets:
            def __init__(self):
                self.issued = 0

            def take(self):
                self.issued += 1
                return self.issued

        tickets = Tickets.options(name="tickets").remote()
    """
    # Written without parentheses, `@kv.durable` gets the class in place of `store`.
    is_bare = isinstance(store, type) or is_actor_factory(type(store))
    settings = DurableSettings(
        store="default" if is_bare else store,
        key=key,
        across_jobs=across_jobs,
        transient=checked_names(transient),
        version=version,
        migrate=migrate,
        timeout_s=limit_s(timeout_s),
        allow_pickle=allow_pickle,
        types=checked_rules(types),
        consistency=consistency,
        write_behind_s=write_behind_s,
        keep_calls=keep_calls,
        keep_large_calls=keep_large_calls,
        keep_bytes=keep_bytes,
        keep_after_start_s=keep_after_start_s,
    )

    def decorate[C: type](cls: C) -> C:
        if not isinstance(cls, type):
            raise ConfigError("kv.durable decorates a class: write it below @ray.remote, directly above `class`")
        make_durable(cls, settings)
        return cls

    return decorate(store) if is_bare else decorate


# -- decorators of a method -------------------------------------------------------------------------------------------


def once[F: Callable[..., Any]](*, by: str) -> Callable[[F], F]:
    """Makes a method identify its calls by one of its arguments, instead of by Ray's task id.

    Use this if the caller can itself be restarted: a restarted caller repeats its call with a new task id, so the
    method would run twice. With `once`, a second call with the same value returns the result of the first call, or
    raises `InvalidArgument` if its other arguments differ. That also holds if another method of the actor makes the
    call. When the first call is no longer among the last `keep_calls` (see `durable`), a repeat raises `Interrupted`
    for at least 24 hours, and may run after that. A repeat also raises that error if `keep_bytes` has dropped the
    result. A call that raised an exception runs again only if it had changed nothing.

    Like an `exclusive` method, the method runs alone.

    The ids are kept in a full store too, where they may use the overdraft. A call whose id does not fit even there
    raises `StoreFull`, and has no effect. An id without its result takes about 11 bytes of the quota and 19 bytes of
    the object's memory, and a start reads all such ids.

    Args:
        by: The argument's name. Its value is a str, an int or a UUID. Different methods may use the same value
            independently.

    Raises:
        ConfigError: The method has no such argument, is a generator, or already has a decorator such as `stale`.
    """

    def mark(method: F) -> F:
        _require_unmarked(method)
        _require_no_generator(method, "once")
        parameters = list(signature_of(method).parameters.values())[1:]  # without `self`
        starred = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
        names = [parameter.name for parameter in parameters if parameter.kind not in starred]
        if by not in names:
            raise ConfigError(
                f"{method.__name__} has no argument {by!r:.80}: pass the name of one of its arguments to "
                "kv.once(by=...)"
            )
        setattr(method, MARKS, {"once_by": by})
        return method

    return mark


def stale[F: Callable[..., Any]](method: F) -> F:
    """Marks a read-only method that answers from memory, without a request to the store.

    The method's result shows only committed changes, unless the class has `write_behind_s`. However, if another
    instance has taken over the actor's state, the replaced instance may still answer with outdated values. If the
    method changes something after all, that is committed as in any call. A generator with this decorator runs again
    after a crash, like a `resumable` generator, so a second run must yield the same items.

    Args:
        method: A method of a `durable` class.

    Raises:
        ConfigError: The method already has a decorator such as `once`.
    """
    return _mark(method, is_stale=True)


def exclusive[F: Callable[..., Any]](method: F) -> F:
    """Marks an async method that runs alone from its beginning to its end, and so takes effect exactly once.

    While the method runs, new calls wait, and open calls are held at their `await`. No commit holds a part of the
    method, so after a crash Ray's retry runs it again or returns its result, and never raises `Interrupted`. The method
    must not wait for another call of the actor, for a lock that such a call holds, or for the actor's background tasks.

    Args:
        method: A method of a `durable` class.

    Raises:
        ConfigError: The method is a generator, or already has a decorator such as `once`.
    """
    _require_no_generator(method, "exclusive")
    return _mark(method, is_exclusive=True)


def resumable[F: Callable[..., Any]](method: F) -> F:
    """Marks a method that may start again after a crash, from its first line, on the saved attributes.

    Ray's retry of an unfinished call then runs the method, instead of raising `Interrupted`. A finished call never runs
    again. Local variables are lost, so keep a loop's position in an attribute. No `finally` block runs in a crash, so
    repair in `__setstate__` the counts, slots and flags that an unfinished call leaves behind.

    In a sync method, the outermost `with kv.atomic(self):` block commits at its end. If the actor has `max_concurrency`
    and no async method, waiting calls run there, unless one of the actor's `threading` locks is held. The block may be
    in a helper method, but does not commit inside a nested `once` or `exclusive` method.

    On a generator, the decorator promises that a second run yields the same items. After a crash the generator then
    runs again, and Ray leaves out the items that the caller already has. A generator that has committed a change still
    raises `Interrupted`.

    A retry of a call that is still running waits for it. A call cannot resume within its process, and raises
    `Interrupted`, if its arguments exceed 16 MiB and hold a mutable object other than a plain list, dict or set.

    Args:
        method: A method of a `durable` class. The decorator has no effect when another method invokes this one.

    Raises:
        ConfigError: The method already has a decorator such as `once` or `exclusive`.

    Example:
        @kv.resumable
        def train(self, steps):
            while self.step < steps:
                with kv.atomic(self):
                    self.model.update()
                    self.step += 1
    """
    if is_generator(method):
        return _mark(method, repeats_items=True)
    return _mark(method, is_resumable=True)


def _require_no_generator(method: Callable[..., Any], mark: str) -> None:
    if is_generator(method):
        raise ConfigError(
            f"{method.__name__} is a generator, which commits at each item and cannot send an item again: remove "
            f"@kv.{mark}, or return a list"
        )


def _mark[F: Callable[..., Any]](method: F, **marks: bool) -> F:
    _require_unmarked(method)
    setattr(method, MARKS, marks)
    return method


def _require_unmarked(method: object) -> None:
    if not inspect.isfunction(method) or hasattr(method, MARKS):
        raise ConfigError(
            "kv.once, kv.stale, kv.exclusive and kv.resumable each mark an ordinary method, and cannot be combined: "
            "use only one of them, directly above `def`"
        )


# -- inside a method --------------------------------------------------------------------------------------------------


# `enqueue` and `send` check `delay_s` inside `nested.enqueue`, where an error also undoes the call's other changes.
def enqueue(
    actor: object, queue: str | Queue | AsyncQueue, item: Any, *, key: str | None = None, delay_s: float = 0
) -> None:
    """Adds an item to a queue, in the same commit as the changes that the running code has made so far.

    This function returns at once and is not awaited. If the queue is full at the commit, the actor's call raises `Full`
    and its changes are undone. An error of this function undoes them too, unless the method catches the error. What
    `__init__` enqueues is added only at the start that creates the state.

    Args:
        actor: The durable object, usually `self`.
        queue: The name of a queue in the actor's store, or a result of `store.queue`.
        item: The item, any value that the store can hold. It is encoded now.
        key: A deduplication key. The item is not added if an item with this key is waiting, delayed or claimed.
        delay_s: Seconds from the commit until the item can be claimed.

    Raises:
        DurableActorError: `actor` is not a durable object.
    """
    live = run(_live_object(actor, Blocking()))

    def build() -> OutgoingItem:
        return OutgoingItem(queue, live.current.encode_item(item), key, DELAY("delay_s", delay_s))

    run(nested.enqueue(live, build, "kv.enqueue"))


def send(method: object, /, *args: Any, delay_s: float = 0, timer: str | None = None, **kwargs: Any) -> None:
    """Sends a message: a later call of a method, which is committed with the running code's changes.

    The message takes effect exactly once, also after a crash, so it serves as a durable timer and as a safe call of an
    entity. The target's due messages run in the order of their due times, and then of their commits. Each runs alone,
    like an `exclusive` method, and its result is dropped.

    If the message's method raises without a change, it runs again after 1 s, doubling up to an hour, and later messages
    overtake it. If it raises after a change, the changes stay, and the message is kept as failed until you repeat or
    remove it (`kv.admin.list_messages`). A `kv.send` counts as a change.

    This function returns at once and is not awaited. If it raises, and the sending method does not catch the error,
    that method's uncommitted changes are undone. What `__init__` or `__setstate__` sends is sent only at the start that
    creates the state, except that a named timer which `__init__` sets to a further method is set once at the next load.
    A thread of the actor sends to an entity from inside `with kv.atomic(self):`.

    This function checks that the target's collection and method exist. If the store does not answer that check within
    5 s, the message is sent unchecked, and `raft-kv doctor` names a wrong target later.

    Args:
        method: A method of `self`, or of an entity in the same store. It is neither a generator nor `resumable`.
        *args: The method's arguments. They are copied now, and cannot hold an `ObjectRef`.
        delay_s: Seconds from now until the message is due, by the time of day. A negative delay is 0.
        timer: A name for a message to `self`, of at most 200 bytes. The message replaces a waiting one of that name.
        **kwargs: The method's keyword arguments.

    Raises:
        DurableActorError: The running code is not part of a durable object.
        InvalidArgument: The method cannot be a target, or `delay_s` or `timer` is invalid.
        TypeMismatch: An argument cannot be saved.
        SizeLimitExceeded: The arguments are larger than one value of the store may be.

    Example:
        def say(self, text):
            self.history.append(text)
            kv.send(self.remind, delay_s=600, timer="idle")
    """
    live = _sender("kv.send", getattr(method, "__self__", None))
    run(nested.enqueue(live, lambda: sending.new_message(live, method, (args, kwargs), delay_s, timer), "kv.send"))


def cancel_timer(name: str) -> None:
    """Removes the waiting message that the running durable object has sent with `timer=name`, if there is one.

    The removal is committed with the running code's changes. The message does not run afterwards, even if it is already
    due. A thread of the actor calls this function inside `with kv.atomic(self):`.

    Args:
        name: The timer's name.

    Raises:
        DurableActorError: The running code is not part of a durable object.
        InvalidArgument: The name is not a str of 1 to 200 bytes.
    """
    live = _sender("kv.cancel_timer")
    run(nested.enqueue(live, lambda: sending.cancellation(live, name), "kv.cancel_timer"))


def _sender(function: str, owner: object = None) -> LiveObject:
    """Returns the durable object whose code is running. A user's thread has no running object. But if the thread calls
    `kv.send(self.remind)`, the method's `owner` is the sender. `function`: the public function, for the error."""
    require_no_trial()  # a `__setstate__` must not send while it runs only to test a pickle
    live = live_object_of(running_object()) or live_object_of(owner)
    if live is None:
        raise _missing_object_error(
            f"{function} is committed with a durable object's changes, and no such object is running: call it in a "
            "method of a class with @kv.durable, or in a thread inside `with kv.atomic(self):`"
        )
    return live


def _missing_object_error(message: str) -> DurableActorError:
    """Returns the error for code that needs a durable object and has none. Also informs a running crash test (the
    `probe`), which then knows that the class cannot run without its decorator."""
    probing.probe.note_needs_decorator()
    return DurableActorError(message)


async def _live_object(actor: object, waiter: CallWaiter) -> LiveObject:
    """Returns the `LiveObject` behind a user's object, and waits for its load if necessary.

    Inside a method, `actor` is `self`, whose target is the `LiveObject` itself. Code outside the object's calls may
    pass the facade instead. The target is then the `DurableInstance`, which may have to build an object first."""
    target = target_of(actor)
    if isinstance(target, DurableInstance):
        return await target.ready(waiter, ActorCall("kv.atomic"))
    if target is None:
        raise _missing_object_error(
            f"this {type(actor).__name__} is not a durable object, or its state has been loaded into a new one: "
            "decorate the class with @kv.durable, and pass `self` from one of its methods"
        )
    return target


class atomic:
    """A `with` or `async with` block that runs alone, and commits its changes when it exits.

    A thread of the actor must make its changes inside such a block, or a commit could hold half of them. An async
    method or a background task uses it to keep several changes together across an `await`, or to have them committed
    before it continues. Inside a sync method, an `exclusive` method or another block, the block is part of that. The
    exception is the outermost block of a sync `resumable` method, which commits. A generator must not yield in a block.

    An exception undoes nothing, unless it comes from `send` or `enqueue`. If the commit is rejected, leaving the block
    raises the store's error. If the actor has loaded its state again since the thread or task was started, the block
    raises `Conflict`, and the thread should end.

    Example:
        def _poll(self):  # runs in a thread
            while True:
                price = fetch_price()
                with kv.atomic(self):
                    self.prices.append(price)
    """

    def __init__(self, actor: object) -> None:
        """Creates a block that can be used once.

        Args:
            actor: An object of a `durable` class, usually `self`.
        """
        self._actor = actor
        self._function = cpython.caller_name()
        """The name of the user's function that has the block."""
        self._block: AtomicBlock | InnerBlock | None = None
        """Set on entry. An `AtomicBlock` takes the object's mutex, and an `InnerBlock` is for a `with` in code that has
        the mutex already. Stays None for an `async with` in code that already runs alone, which has nothing to do."""

    def __enter__(self) -> None:
        live = run(_live_object(self._actor, Blocking()))
        if live.scheduler.holds_mutex():
            self._block = InnerBlock(live)
            return
        if live.is_async and is_on_event_loop():
            raise UseAio("`with kv.atomic(...)` would block the event loop, so nothing was done: write `async with`")
        if self._actor is live.actor:  # the actor's own thread, and not outside code with the facade
            live.has_blocks_in_threads = True
        self._block = AtomicBlock(live, Blocking(), self._function)
        run(self._block.begin())

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        run(self._end(Blocking(), failure))

    async def __aenter__(self) -> None:
        live = await _live_object(self._actor, Suspending())
        if not live.scheduler.is_in_hold():
            self._block = AtomicBlock(live, Suspending(), self._function)
            await self._block.begin()

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        await self._end(Suspending(), failure)

    async def _end(self, waiter: CallWaiter, failure: BaseException | None) -> None:
        try:
            if self._block is not None:
                await self._block.end(failure)
        except Conflict:
            # The object was discarded. For a block on the facade, the instance can find out why.
            instance = target_of(self._actor)
            if isinstance(instance, DurableInstance):
                await instance.ready(waiter, ActorCall("kv.atomic"))  # raises `ActorReplaced` if that is the cause
            raise
