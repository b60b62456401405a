"""Makes sure that a durable actor's calls run on an object that matches the store, and rebuilds the object if not.

For example, a full store rejects a commit. The object in memory then has changes that the store lacks, so the object is
*discarded*: no further call runs on it. The next call asks `ObjectLifecycle.ready`, which builds a new object: the
build runs `__init__`, and loads the stored state (start/starting.py). The actor's first object is built in the same
way.

Most builds that fail are tried again by the next call. If the store is missing, a timer tries too, so background work
restarts without a call.

A discarded object may have left threads or child actors behind, and a second `__init__` would start new ones beside
them. In that case the process exits, and Ray restarts the actor (`_restart_if_resources_remain`).

An *instance* is one durable actor or entity in one process, and outlives the objects that it builds. The *start* is a
durable actor's first build, in its constructor. Restarts and failed starts are also reported to operators from here.

The builder raises two errors of its own. `StateRejected`: the stored state is another job's, or newer than the class.
`ClassFailed`: a wrapper around the error of the user's `__init__` or `__setstate__`. An error that several calls get is
raised through `own_copy`, so that those calls share no traceback.

When the process exits for its resources, Ray restarts the actor about a second later, and calls without retries fail as
in a crash.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from functools import partial
from typing import Final, NamedTuple

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.calls import watchdog
from raft_actors.addons.durable_actors.calls.hooks import ACTOR_HOOKS, CallHooks
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.owner import OUTAGES
from raft_actors.addons.durable_actors.errors import StateRejected
from raft_actors.addons.durable_actors.layout import UNNAMED_OBJECTS
from raft_actors.addons.durable_actors.monitoring.monitor import ActorMonitor
from raft_actors.addons.durable_actors.process.advice import LOG, log_error
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.call_errors import own_copy
from raft_actors.addons.durable_actors.scheduling.mutex import BodyMutex
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Latch, Timers
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.start import cleanup
from raft_actors.addons.durable_actors.start.dependencies import Dependencies
from raft_actors.addons.durable_actors.start.starting import ClassFailed, Construction, ObjectBuilder
from raft_actors.addons.durable_actors.store import backend_of_client
from raft_actors.errors import RaftActorsError, Superseded, UnknownStore
from raft_actors.kv.errors import ActorReplaced, DurableActorError

REBUILD_S: Final = 1.0
"""Seconds between the timer's attempts to build an object, if no call does so."""
EXIT_AFTER_S: Final = 1.0
"""Seconds to wait before the process exits on purpose, so that Ray can send the last answers. Ray does not say when it
has sent an answer."""
FAILED_START_S: Final = 5.0
"""If a start has failed and another try needs a new process: the seconds for which calls get the start's error, before
the process exits."""
NO_STORE: Final = (*OUTAGES, UnknownStore, Superseded)
"""The errors which mean that the store is down, gone or superseded."""
MAY_BE_COMMITTED: Final = "an earlier attempt of this call may have been committed"


class _Outage(NamedTuple):
    """A build that has failed because the store was down."""

    failed_s: float
    """By the monotonic clock."""
    error: Exception


class ObjectLifecycle:
    """Provides an object that matches the store. `DurableInstance` adds the calls. Thread-safe.

    What `ready` does for a call depends on the first of these states that applies:

        state                             the call
        `live` is set and not discarded   runs on `live`
        `rejection` is set                raises that error
        `_start_failure` is set           raises that error, until the process restarts (`_restart_if_resources_remain`)
        `live` is None or discarded       builds an object
    """

    def __init__(self, construction: Construction, settings: DurableSettings, dependencies: Dependencies) -> None:
        self.live: LiveObject | None = None
        """The latest object, which may be discarded; None: none could be built yet."""
        self._class_name = construction.cls.__name__
        self._settings = settings
        self._dependencies = dependencies
        """The components and callbacks in which a durable actor, one with write-behind, and an entity differ."""
        self.process: Final = dependencies.process
        self.is_async: Final = construction.is_async
        self._has_started = False
        """Whether `start` was called. An entity is not started: its first call builds its first object."""
        self._crashes = dependencies.history
        """What the actor's earlier processes have noted about their crashes (start/crashes.py). Its `exit_as_planned`
        restarts the process without blaming a call for the death."""
        self._builder = ObjectBuilder(construction, settings, dependencies)
        self._monitor = ActorMonitor(settings, self.process, self._class_name, construction.key, self._builder.meter)
        self._build_mutex = BodyMutex(is_used_on_a_loop=construction.is_async)
        """Lets one call at a time build an object."""
        self._last_outage: _Outage | None = None
        """The last build that has met an outage."""
        self._start_failure: Exception | None = None
        """Why the start has failed. After `start`, this stays set only if `__init__` has left threads, tasks or child
        actors behind, so that another try needs a new process."""
        self._start_failure_raised_s: float | None = None
        """When a call first got `_start_failure`, by the monotonic clock."""
        self.rejection: Exception | None = None
        """Set if the actor has ended because its class may not use the stored state. The process may live for a few
        more seconds, and calls get this error meanwhile."""

    @property
    def head_version(self) -> int:
        """The head key's version as this instance has last written it, or read it with the state; 0: neither. A host
        compares this version with that of an entity's deletion, to see whether the loaded state is the deleted one."""
        current = self._builder.current
        return 0 if current is None else current.head_version

    # -- the start and the end -----------------------------------------------------------------------------------------

    async def start(self, waiter: CallWaiter) -> None:
        """Builds the first object. Ray never restarts an actor whose constructor has raised, so most failures are not
        raised here, and the next call tries the build again:

            the failure                                              what happens
            the state is another job's, or newer than the class      raised here, which frees the actor's name
            the load fails, as with a broken migration               the next call tries again
            the class's code finds the store down or gone            the next call tries again
            the class's code raises an error of ours at a restart    the next call tries again
            the class's code raises anything else                    raised here, as by the plain class

        The class's code is `__init__` and `__setstate__`, and an error of ours is a `RaftActorsError`. If a restarted
        actor finds the store down or gone, a timer tries again too."""
        self._has_started = True
        if self._crashes.is_restarted:
            self._report_start()
        await self._crashes.before_start(waiter)  # counts a restart, and pauses in a crash loop
        try:
            await self._build(waiter, ACTOR_HOOKS, waits_for_store=True)
        except StateRejected as rejection:
            self._report_start(rejection)
            raise rejection.with_traceback(None) from None  # the message says it all
        except ClassFailed as failed:
            failure = self._start_failure = failed.failure
            if not self._may_retry_start(failure):
                # Without a saved state or a restart, this is an ordinary failure of a constructor, and is not reported.
                if failed.has_state or self._crashes.is_restarted:
                    self._report_start(failure)
                raise failure from failure.__cause__
        except Exception as error:
            self._start_failure = error
            LOG.warning(
                "%s could not load its durable state, and will try again at each call: %s", self._class_name, error
            )
        self._crashes.after_start(self._builder.timers)  # a crash loop is over if this process lives for a minute
        if self._start_failure is not None and not isinstance(self._start_failure, NO_STORE):
            self._report_start(self._start_failure)
        if self._crashes.is_restarted and isinstance(self._start_failure, NO_STORE):
            loop = cpython.running_loop() if self.is_async else None
            _build_later(weakref.ref(self), self._builder.timers, loop)
        if not self._builder.has_left_resources:  # no thread, task or child actor is left, so `__init__` may run again
            self._start_failure = None

    def _may_retry_start(self, failure: Exception) -> bool:
        """Whether the next call tries again after the class's code has raised this error at the start."""
        if isinstance(failure, NO_STORE):
            return True
        return isinstance(failure, RaftActorsError) and self.process.is_restarted()

    def close(self) -> None:
        """Ends the object and its timers, and builds no further object. Open calls fail, unless they are committing."""
        self._builder.close()
        if self.live is not None:
            # This discards the object too. Discarding alone would let an open call commit its messages, without the
            # changes that no dirty check finds any more.
            self.live.committer.close()

    def _report_start(self, failure: Exception | None = None) -> None:
        """Reports a restart or a failed start, so that an operator can see it (monitoring/monitor.py)."""
        self._monitor.report_start(self._crashes.restarts_s, self._crashes.was_planned, failure)

    # -- an object for a call ------------------------------------------------------------------------------------------

    async def ready(self, waiter: CallWaiter, call: ActorCall, hooks: CallHooks = ACTOR_HOOKS) -> LiveObject:
        """Returns an object that is not discarded, and builds one for this call if necessary. `hooks`: an entity's
        host passes its own, which are told when `__init__` is about to run."""
        if self.live is not None and not self.live.is_discarded:
            return self.live
        arrived_s = time.monotonic()
        await self._build_mutex.acquire(waiter, f"{self._class_name}.__init__")
        try:
            old = self.live
            if old is not None:
                if not old.is_discarded:
                    return old  # another call has built it while this call waited
                await old.committer.drain(waiter)  # the load must follow the discarded object's last commit
            may_have_run = self._may_have_run(call)
            # If the store is down, there are three cases:
            # - The call cannot have run before: the build gives up after `timeout_s`.
            # - An earlier run may be committed: only the stored records can tell, so the build waits for the store.
            # - The call builds an entity's first object: no records are loaded yet, so every such call may be a repeat,
            #   but few are. The build gives up after `timeout_s`, and the call's outcome is unknown.
            is_first_object_of_entity = not self._has_started and old is None
            waits_for_store = may_have_run and not is_first_object_of_entity
            if not waits_for_store and self._last_outage is not None and self._last_outage.failed_s > arrived_s:
                # Another call's build has met an outage while this call waited. Do not wait for a second timeout.
                raise own_copy(self._last_outage.error)
            return await self._build_for_a_call(
                waiter, hooks, may_have_run=may_have_run, waits_for_store=waits_for_store
            )
        finally:
            self._build_mutex.release()

    async def ready_to_resume(self, waiter: CallWaiter, call: ActorCall, hooks: CallHooks) -> LiveObject:
        """Returns an object for a `kv.resumable` call, as `ready` does. But if the call may have begun before, this
        method keeps trying while the store is missing, so that an outage does not end a long loop."""
        while True:
            try:
                return await self.ready(waiter, call, hooks)
            except Exception as failure:
                if self._builder.is_closed:
                    raise
                # `earlier_runs`: the call's runs in this process, on objects that were then discarded.
                may_have_begun = call.earlier_runs.exist or self._may_have_run(call)
                if not may_have_begun:
                    raise
                if not self._is_worth_waiting(failure):
                    call.log_final_error(failure)
                    raise
            await waiter.wait(Latch(), REBUILD_S)  # a sleep: nothing opens this latch

    def _is_worth_waiting(self, failure: Exception) -> bool:
        """Whether a build that has failed in this way can succeed once the store is back."""
        if not self.process.has_own_process:  # an entity or an object outside Ray waits only through an outage
            return isinstance(failure, OUTAGES)
        if not isinstance(failure, NO_STORE):
            return False
        needs_new_process = self._start_failure is not None
        return not needs_new_process or self.process.will_restart()

    def _may_have_run(self, call: ActorCall) -> bool:
        """Whether an earlier run of this call may be committed. The call's error must then not say that nothing was
        done."""
        if self.live is None:  # no records are loaded yet, so after a restart any call may be a repeat
            return self.process.is_restarted()
        if call.earlier_runs.may_have_part:  # a run on a discarded object has a commit that applied, or is in doubt
            return True
        if call.id is None:  # such a call has no retries, and no record
            return False
        _, has_committed_record = self.live.committer.find(call.id)
        return has_committed_record

    async def _build_for_a_call(
        self, waiter: CallWaiter, hooks: CallHooks, *, may_have_run: bool, waits_for_store: bool
    ) -> LiveObject:
        """Builds an object, and turns a failure into the error that the call gets. If the call `may_have_run`, that
        error has an unknown outcome. `waits_for_store`: whether to wait through any outage of the store."""
        try:
            if self.rejection is not None:
                raise own_copy(self.rejection)
            try:
                return await self._build(waiter, hooks, waits_for_store=waits_for_store)
            except StateRejected as rejection:
                self._end_as_rejected(rejection)
                raise own_copy(rejection) from None
            except ClassFailed as failed:
                self._restart_if_init_cannot_rerun(failed.failure)
                raise failed.failure from failed.failure.__cause__
        except Exception as failure:
            if isinstance(failure.__context__, ClassFailed):  # a reference cycle, which would keep the failed object
                failure.__context__ = None
            if not isinstance(failure, (*NO_STORE, ActorReplaced)):  # those are no fault of the class or its state
                self._dependencies.on_build_failed(failure)
            if not isinstance(failure, RaftActorsError):  # only our errors have an `outcome`
                raise
            if may_have_run:
                note_unknown_outcome(failure)
            if not waits_for_store and isinstance(failure, OUTAGES):  # for the calls that wait in `ready`
                self._last_outage = _Outage(time.monotonic(), own_copy(failure))
            raise

    def _end_as_rejected(self, rejection: StateRejected) -> None:
        """Ends the actor, because its class may not use the stored state."""
        self.rejection = own_copy(rejection)
        LOG.error("%s", rejection)
        self._report_start(rejection)
        self.process.end()

    def _restart_if_init_cannot_rerun(self, failure: BaseException) -> None:
        """Restarts the process if `__init__` has worked once and now fails. The discarded object may still have a port
        or memory that `__init__` needs, and only a new process frees those."""
        if self.live is not None and not isinstance(failure, RaftActorsError) and self.process.will_restart():
            LOG.error("%s.__init__ has failed to run a second time in this process: %r", self._class_name, failure)
            self._crashes.exit_as_planned()

    # -- each build ----------------------------------------------------------------------------------------------------

    async def _before_init(self, hooks: CallHooks, waiter: CallWaiter) -> None:
        """The builder awaits this before each run of the user's `__init__`."""
        hooks.before_init()
        if self._dependencies.before_init is not None:
            await self._dependencies.before_init(waiter)
        await self._restart_if_resources_remain(waiter)

    async def _restart_if_resources_remain(self, waiter: CallWaiter) -> None:
        """Restarts the process if `__init__` would run beside the threads or child actors of an earlier object.

        This check runs just after the store has answered. During an outage, calls therefore fail in this
        process, instead of waiting for a new process that could not start.

        In two cases the process stays, and the call gets an error: if Ray would not restart the actor, and if the start
        has failed and calls have got its error for less than `FAILED_START_S`."""
        if not self.process.has_own_process:  # an entity or an object outside Ray must not end its process
            return
        resources_remain = self._builder.has_left_resources or (self.live is not None and self.live.has_resources)
        if not resources_remain:
            return
        will_restart = self.process.will_restart()
        if self._start_failure is not None:
            # Give the calls the error for a while first. The next start may fail in the same way, and with immediate
            # restarts no call would ever be answered.
            if self._start_failure_raised_s is None:
                self._start_failure_raised_s = time.monotonic()
            if not will_restart or time.monotonic() < self._start_failure_raised_s + FAILED_START_S:
                raise own_copy(self._start_failure).with_traceback(None)
        if not will_restart:
            raise DurableActorError(
                f"{self._class_name} has ended, because a change could not be committed or its state was replaced. Its "
                "threads, tasks or child actors need a new process to load the state again, and max_restarts allows "
                "none: ray.kill the actor, and create it again without max_restarts",
                outcome="not_done",
            )
        LOG.warning(
            "%s has to load its state again, and restarts its process to end its threads, tasks or child actors",
            self._class_name,
        )
        await waiter.wait(Latch(), max(EXIT_AFTER_S, self._crashes.pause_s))  # a sleep: nothing opens this latch
        self._crashes.exit_as_planned()

    def _adopt(self, live: LiveObject) -> None:
        """From now on, calls run on this object. Write-behind extends this method."""
        self.live = live

    async def _build(self, waiter: CallWaiter, hooks: CallHooks, *, waits_for_store: bool) -> LiveObject:
        """Builds an object, makes it the one on which calls run, and hands it to the watchdog and the monitor. The
        watchdog warns of work that a crash would lose, and the monitor reports to operators."""
        old = self.live
        instance = weakref.ref(self)
        before_init = partial(self._before_init, hooks)
        live = await self._builder.build(
            waiter, lambda live: _discard(live, instance), before_init, waits=waits_for_store
        )
        self._adopt(live)
        if self._builder.is_closed:  # `close` was called during the build, and has not seen this object
            live.committer.close()
        # `live.current` is this instance's access to the stored state (commit/owner.py). An object that a test has
        # created directly from Ray's subclass has a generated key, so its state is deleted with the object.
        if old is None and live.current.key.startswith(UNNAMED_OBJECTS):
            cleanup.delete_with(self, live.current.store, live.current.key)
        self._dependencies.on_built(live)
        backend = backend_of_client(live.current.store)
        backend.at_end(live, _end_with_store)
        backend.at_end(watchdog, lambda _: watchdog.check_now())  # the object may be freed by then
        watchdog.watch(live)
        self._monitor.follow(live)
        self._warn_if_state_replaced(old, live)
        return live

    def _warn_if_state_replaced(self, old: LiveObject | None, live: LiveObject) -> None:
        """Warns if a restore, a deletion or a copy has replaced the state under the running actor. Either a commit of
        the `old` object has found another head key, or the load has found this instance's last write undone."""
        has_gone_back = live.current.has_gone_back
        live.current.has_gone_back = False
        if old is not None and (old.committer.has_head_changed or has_gone_back):
            self._dependencies.succession.note_state_replaced(live.current.key)


def note_unknown_outcome(failure: RaftActorsError) -> None:
    """Changes the error so that it no longer claims that nothing was done."""
    if MAY_BE_COMMITTED not in getattr(failure, "__notes__", ()):
        failure.add_note(MAY_BE_COMMITTED)
    failure.outcome = "unknown"


def _end_with_store(live: LiveObject) -> None:
    """Cancels the tasks of an object whose store has ended, as at the end of a test."""
    live.discard()
    watchdog.check_now()


def _discard(live: LiveObject, instance: weakref.ref[ObjectLifecycle]) -> None:
    """Discards the object, which cancels its tasks. If the object had background work, a timer builds the next object,
    because otherwise that work would restart only with the next call."""
    has_background_work = live.has_background_work
    live.discard()
    if has_background_work:
        _build_later(instance, live.timers, live.scheduler.loop)


def _build_later(
    instance: weakref.ref[ObjectLifecycle], timers: Timers, loop: asyncio.AbstractEventLoop | None
) -> None:
    """Builds the object by a timer, which tries again for as long as the store is missing."""

    async def build(waiter: CallWaiter) -> None:
        alive = instance()
        if alive is None:
            return
        try:
            await alive.ready(waiter, ActorCall("the timer that restarts background work"))
        except Exception as failure:
            if alive._is_worth_waiting(failure):
                _build_later(instance, timers, loop)
            else:
                log_error("the background work of %s has stopped: %s", alive._class_name, failure)

    timers.run_later(loop, REBUILD_S, build)
