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

    **What is saved.** List an attribute that cannot be pickled in `transient=`, along with anything derived from it,
    such as a socket's port, which would otherwise load with its old value. To continue a generator, save its position,
    and create it again in `__setstate__`. The other attributes are pickled together, so two that share an object still
    share it after a load. `__getstate__` and `__slots__` work as usual. Keep a model's optimizer in an attribute too,
    so that the momentum is saved. Tensors on a GPU go through PyTorch's own pickle, which is untested here. A tensor,
    module or optimizer loads with its gradients and hooks, but not its autograd graph, so `backward()` through it
    raises `ValueUnreadable`. A saved handle does not keep an unnamed actor alive through a crash, so keep a handle in
    another process too. The files in state/objects have the rules for locks, views, handles, references and threads.

    These things change at a restart, without an error:

    - **Globals, global random generators and reassigned class attributes** start afresh.
    - **The order of a set** may differ, and with it the result of `pop()` or of a loop. Use `sorted()` where the order
      matters.
    - **A saved `time.monotonic()` or `id()`** means nothing on another machine or in another process.
    - **Sharing with objects outside the state ends.** So does sharing that pickle cannot see, as between two closures
      over one variable, or an Arrow array and its NumPy source.

    **Size.** The whole state is in memory, both as objects and as bytes, and a start reads all of it. The store's limit
    on a value's size does not apply to a state or to results, but its quota does. A large change is still atomic, but
    needs space for both the old and the new values.

    **Generators.** A method may `yield`, sync or async. The changes before a `yield` are committed before its item is
    sent. A second run could give other items, so a crash ends the stream with `Interrupted`: read the actor's state,
    and call again. A generator that has neither sent nor committed anything runs again.

    **Crashes.** A call that crashes the actor at every retry raises `DurableActorError` after three crashes, or ten in
    an async class. `ray.cancel` and `ray.actor.exit_actor()` do not count as crashes: the call commits its changes so
    far. A SIGTERM, or `sys.exit` with an error code, is a crash.

    With `max_task_retries=0`, a call's outcome after a crash is unknown. A restart needs the constructor's arguments,
    and large ones die with the creator's process, so pass a detached actor a path or a key instead of an `ObjectRef` or
    an argument above 100 KiB. A method also runs again if:

    - `retry_exceptions` retries it, as in a plain class.
    - Ray retries a `__ray_call__` on a sync class, where the call has no id. Mark the methods that it calls `@kv.once`.
    - The call only put a job into a transient queue for a background task, so it saved nothing, and Ray retries it. Let
      the caller pass an id with the job, and let the task call a `@kv.once` method on `self` with that id.
    - The commit of an overlapping call was rejected.
    - The retry comes after the object has forgotten the call.

    **Migrations.** `migrate` must return all saved attributes, except those that `__init__` no longer creates. Renaming
    the durable class also needs a higher `version` and `migrate`. If you break either rule, calls raise
    `DurableActorError`. A class inside the state that has moved or gained a default field needs no migration.

    The migration runs twice, first as a trial. If the trial or `__init__` fails, the old actor, if there is one, keeps
    running. If the new class's `__setstate__` fails, the old actor is already replaced, but the state is unchanged, so
    create the actor again from the old class.

    If the class's `version` is lower than the state's, the actor exits, and leaves the state unchanged. If you deploy
    with `get_if_exists=True`, kill the old actor first, or Ray returns it with its old code.

    **Errors of a call.** If a change cannot be committed, the actor cancels its open calls and tasks, and loads the
    last committed state. The call that made the change gets the error. The other calls run again, unless some of their
    changes were committed.

    Python cannot stop a thread, so an actor with threads, tasks or child actors restarts its process for that load. If
    `max_restarts` is used up, later calls raise `DurableActorError`.

    - `TypeMismatch`: an attribute or entry cannot be saved, or the call has changed a container of the class or an
      object that entries share.
    - `StoreFull`: the store is at its quota, and the call would grow the state.
    - `Full`, `SizeLimitExceeded`: a queue is at its `maxsize`, or a call enqueues more than one commit holds.
    - `Interrupted`: part of the call was committed before a failure, or a retry's result is no longer stored.
    - `Conflict`: the call was undone and cannot run again, because it may have changed one of its arguments. Plain
      lists, dicts and sets of numbers and strings never cause this.
    - `ChangesLost`: with write-behind, answered calls could not be committed.
    - `ActorReplaced`: a newer actor has taken the key.
    - `DurableActorError`: the state is newer than the class, belongs to another class or job, or cannot be loaded. Or
      the call always crashes. If the constructor raises it, callers get Ray's `ActorDiedError`.
    - `UnknownStore`, `Superseded`: there is no such store, or another cluster took it over. A starting actor postpones
      `__init__` until a call finds the store.
    - `NoQuorum`, `Timeout`: the store was down, or a deletion or copy held the state, for `timeout_s` (default 30 s).
      This attempt wrote nothing.

    A starting actor, and a call whose commit may have been sent, wait through any outage. If an earlier attempt may
    have been committed, the error's `outcome` is `"unknown"`.

    In a full store, calls that do not grow the state still succeed. They may exceed the quota by an *overdraft* that
    all actors share: 64 MiB or a tenth of the quota, whichever is more. Once that is used up, they can raise
    `StoreFull` too. An actor can then still restart, but a new actor cannot start on an existing state.

    If the store is restored while an actor runs, the actor warns and loads the restored state. After `delete_durable`,
    it starts over from `__init__`.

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

    Suppose that a durable actor calls `bank.pay.remote(10)` and dies before its commit, so that its retry pays again.
    If the bank is an entity, send it a message. Otherwise mark `pay` with `@kv.once`, and pass the id
    `f"{task_id}/{number}"`. Here `task_id` is `ray.get_runtime_context().get_task_id()`, which a retry keeps, and
    `number` counts the payments within the method. Other ids fail:

    - `uuid4()`: the retry has a new id, and pays twice.
    - A counter in an attribute: reordered retries swap ids, so one payment is doubled and another dropped.
    - The task id alone: the task's second payment is dropped, or raises `InvalidArgument`.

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

    The retry comes from the caller's process, so for a loop that must outlive its driver, create the actor with
    `lifetime="detached"`, and let `__setstate__` start the loop in an `asyncio` task or a thread.

    An unfinished call also starts again after an outage of the store, or when another call's change cannot be
    committed. If its own change cannot be committed, it raises the commit's error, or `kv.Interrupted` if an earlier
    step was committed.

    - **Local variables are lost.** If the call had taken a token from a saved queue, that token is gone. Note the
      holders in an attribute, so that `__setstate__` can work out which tokens are free.
    - **An async loop needs `async with kv.atomic(self):`** around each step. Otherwise its steps may not be saved, or
      another call could commit half of one.
    - **Do not hold a global lock around a `kv.atomic` block.** With `max_concurrency`, waiting calls run at the end of
      the block, and one that takes the lock would deadlock. A `threading` lock in an attribute is safe.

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

    The order of a target's messages also holds in an outage, in a full store, and while the target cannot load. Timers
    follow the time of day: on a new cluster, an overdue one fires as soon as you create the actor or call
    `kv.entities`.

    After a restart or a deployment, which may have fixed the method, a message that has raised runs at once.

    While a message's method runs, its target's other calls, and tasks that use `self`, are paused. So the method must
    not wait for one of them, as through an event, a semaphore, or an entity that calls back. That wait never ends. Once
    a call has waited 10 s, the log and `doctor` name the method. Ask and answer by `kv.send` instead.

    An `asyncio.Lock` is the exception. If another call holds it, the method is cancelled at the lock, and runs again
    each second, ahead of later messages. Take the lock with `async with` before any change, or the message is kept as
    failed.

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

    A crash ends background work, and no caller learns of it. So note the work in an attribute, and start it again in
    `__setstate__`. Remove a job from the state only when it is done, or keep the jobs in a queue.

    An `asyncio` task's changes outside a block are committed with the next call, or after a second. Do slow work
    outside the block.

    - **A task that a method starts** is part of that call until the call returns. After that it is *background work*,
      which belongs to no call.
    - **A thread that a sync method waits for**, as in `pool.map`, is part of that call. It can deadlock if it uses
      `kv.atomic`, `kv.enqueue` or `kv.send`. To use these calls in a thread, await `asyncio.to_thread` in an async
      method.
    - **Prefer `asyncio.to_thread`.** With `run_in_executor` or `Thread`, the actor cannot tell which call made a
      change, so after a crash every open call may raise `kv.Interrupted`.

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
