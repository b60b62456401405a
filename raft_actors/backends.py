"""Decides what a store's name means: how the store is started, connected to and stopped. The default is Ray.

Each public call that takes a name asks `backend_of`, and leaves the work to the `StoreBackend` that it gets. That class
does the work on Ray. Anything else is a subclass, which *claims* names while it is installed. If several claim a name,
`Precedence` decides. A test or a simulation installs its own (kv/stand_ins.py, simulation/backends.py). That of a
crash test is always installed, because it follows from the Ray job, and so reaches processes that no test has prepared.

Two rules follow from this one lookup. A backend may reject a call, so nothing under `explore` reaches a real store. And
a client keeps the backend that it got (endpoint.py), so it ends with its test, and never finds the next test's store.

Every client imports this module, which therefore imports the management of clusters only where it needs it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raft_actors.client import exit_flush
from raft_actors.client.discovery import CONNECT_TIMEOUT_S, RunningOptions, group_options, may_have_faults, recorder_of
from raft_actors.client.shared_client import SharedClient, share_client
from raft_actors.client.submitted import wait_for_submitted
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault, limit_or_default_s
from raft_actors.common.clock import ACTOR_LEASE_S, ACTOR_LEASE_WAIT_S, COUNTS_SLEEP, LeaseTiming
from raft_actors.errors import ConfigError
from raft_actors.network.actors import connection, find_actor, head_timeout, result_of, runtime_context
from raft_actors.network.ray_internals import is_ray_client

if TYPE_CHECKING:
    from raft_actors.cluster.caller.first_write import StartCall
    from raft_actors.cluster.caller.membership import Members
    from raft_actors.cluster.settings.options import GroupOptions


class Precedence(IntEnum):
    """Of the backends that claim a name, the first in this order gets it. Among equals, the newest does."""

    SIMULATED_TASK = auto()
    EXPLORE = auto()
    MEMORY = auto()
    MEMORY_OF_ANY_NAME = auto()
    CRASH_TEST = auto()
    RAY = auto()


class StoreBackend:
    """Starts, connects to and stops a group on the Ray cluster of this process. A subclass overrides what differs.

    A driver on Ray Client (`ray://`) cannot reach a member, so a task makes its calls.
    """

    precedence = Precedence.RAY
    limits: Any = None
    renewer: Any = None
    """A store's `Limits`, and the `Renewer` of its leases, if this backend decides them for its clients."""
    lease_timing = LeaseTiming(lease_s=ACTOR_LEASE_S if COUNTS_SLEEP else 0, wait_s=ACTOR_LEASE_WAIT_S)
    """If this system's clock stops while the machine sleeps, a durable actor could overrun its read lease without
    noticing. Such an actor takes no lease, but still waits for the leases of others."""
    alarms: set[Any] = set()  # noqa: RUF012
    """The work that is due at a time of day. A test's clock waits for it (`Alarm`), and the real clock does not."""
    has_operators = True
    """Whether durable actors export metrics and reports, and warn if a later Ray job could not use their state."""
    needs_ray = True
    """Whether the store's clients, actors and hosts depend on this process's connection to Ray."""
    has_ended = False

    def membership(self, name: str) -> Members:
        from raft_actors.cluster.caller.membership import Members  # noqa: PLC0415

        return Members(self.name_of(name))

    def claims(self, store: str | None) -> bool:
        """Whether this backend decides what the name means now. `store` is that of `backend_of`."""
        return True

    def admit(self, call: str) -> None:
        """Raises `ConfigError` if the public call must not be made."""

    def require_open(self) -> None:
        """Raises `UnknownStore` if this backend has ended."""

    @contextmanager
    def connecting(self) -> Iterator[None]:
        """Wraps the creation of a client. Raises `UnknownStore` afterwards if this backend has ended meanwhile, because
        the client may then have found the next test's store under the same name."""
        try:
            yield
        finally:
            self.require_open()

    def at_end(self, owner: Any, end: Callable[[Any], None]) -> None:
        """Has `end(owner)` called when this backend ends, unless `owner` is garbage by then. The default never ends."""

    def name_of(self, name: str) -> str:
        """Returns the name of the group that `name` means."""
        return name

    def time_of_day_ms(self) -> int:
        """Returns the milliseconds since 1970. Takes no lock."""
        return time.time_ns() // 1_000_000

    def start[T](self, call: StartCall[T]) -> T:
        if is_ray_client():
            from raft_actors.cluster.caller.ray_client import start_as_task  # noqa: PLC0415

            return start_as_task(call)
        return call.start_members()

    def connect[T](
        self,
        kind: Callable[..., T],
        name: str,
        connect_timeout_s: float | UseDefault | None,
        own_options: Callable[[RunningOptions, float], dict[str, Any]] = lambda *_: {},
        **options: Any,
    ) -> T:
        """Returns a `kind`, which is a `kv.Client` or a `Group`, with these options and those of the running group.
        `own_options` gets the latter and the timeout in seconds, and returns what only this kind takes."""
        group = self.name_of(name)
        with self.connecting():
            return self.run(lambda _: _connect(kind, group, connect_timeout_s, own_options, options), connect_timeout_s)

    def stop(self, name: str, **options: Any) -> None:
        """`options` are those of `kv.shutdown`."""
        if is_ray_client():
            from raft_actors.cluster.caller.ray_client import shut_down_as_task  # noqa: PLC0415

            shut_down_as_task(partial(RAY.stop, name, **options))
            return
        from raft_actors.cluster.caller.shutdown import stop_group  # noqa: PLC0415

        if options["flush"]:
            wait_for_submitted(name)
        stop_group(name, **options)

    def sender(self, name: str, **options: Any) -> SharedClient:
        """Returns what sends a new client's requests. `options` are those of `share_client`."""
        return share_client(name, **options)

    def run[T](self, call: Callable[[Any], T], timeout_s: float | UseDefault | None = USE_DEFAULT) -> T:
        """Returns `call(rest of timeout_s)`, from a process that can reach the members."""
        if is_ray_client():
            from raft_actors.cluster.caller.ray_client import run_as_task  # noqa: PLC0415

            return run_as_task(lambda left_s, _: call(left_s), timeout_s)
        return call(timeout_s)


def _connect[T](
    kind: Callable[..., T], name: str, timeout: Any, own_options: Callable[..., Any], options: dict[str, Any]
) -> T:
    """The part of `StoreBackend.connect` that asks the running group."""
    timeout_s, label = limit_or_default_s(timeout, CONNECT_TIMEOUT_S), options["label"]
    with head_timeout(timeout_s):
        running = group_options(name, timeout_s, may_be_old=True)
        exit_flush.note_connected(name, running)
        options |= own_options(running, timeout_s)
        faults, record = may_have_faults(name, running), recorder_of(name, running, timeout_s, label)
        client: Any = kind(name, **options, faults=faults, record=record, likely_leader=running.get("likely_leader"))
        if label is not None and faults:
            client._endpoint.sender.get()  # subscribes, so that the injector can tell an idle client from a wrong label
        return client  # type: ignore[no-any-return]


class ProvidedBackend(StoreBackend):
    """A store that the code under test neither starts nor stops. It keeps running, so that the test can inspect it."""

    has_operators = False

    def start[T](self, call: StartCall[T]) -> T:
        with self.connecting():
            return call.attach(self.adopt)

    def adopt(self, options: GroupOptions, config: Any) -> None:
        """Applies the limits of a valid start (kv/testing/limits.py). `config` is the start's argument, or None."""
        raise NotImplementedError

    def stop(self, name: str, **options: Any) -> None:
        pass


class _CrashTestRun(ProvidedBackend):
    """In a run of `testing.assert_survives_crashes`, one store on Ray stands in for all others. Such a run has many
    processes, so the name of that store is in the namespace of the run's Ray job."""

    precedence = Precedence.CRASH_TEST

    def claims(self, store: str | None) -> bool:
        return store is not None and crash_test_store() is not None

    def admit(self, call: str) -> None:
        if call.startswith(("kv.admin.", "kv.entities")):  # these act on real files, and start detached actors
            reject_in_crash_test(call)

    def name_of(self, name: str) -> str:
        return name_on_ray(name)

    def adopt(self, options: GroupOptions, config: Any) -> None:
        """A store on Ray cannot change its limits. So the test starts it again with these, and repeats the run."""
        if config is not None:
            monitor = find_actor(monitor_name(self.name_of(options.group)))
            result_of(monitor.hear.remote(runtime_context().namespace, "start", config), MONITOR_TIMEOUT_S)


CRASH_TEST_PREFIX: Final = "kv-crash-test-"
"""How the name of such a store begins. A run's namespace is the store's name, a colon and a number."""
MONITOR_TIMEOUT_S: Final = 120.0


def monitor_name(store: str) -> str:
    """Returns the name of the actor that follows the runs of a crash test."""
    return f"{store}:monitor"


def crash_test_store() -> str | None:
    """Returns the store that every name means in this process; None outside the runs of a crash test."""
    namespace: str = "" if connection() is None else runtime_context().namespace
    return namespace.partition(":")[0] if namespace.startswith(CRASH_TEST_PREFIX) else None


def name_on_ray(name: str) -> str:
    """Returns the name of the store on Ray that `name` means in this process."""
    return crash_test_store() or name


def reject_in_crash_test(what: str) -> None:
    """Raises `ConfigError` in a run of a crash test, where `what` would change real data."""
    if crash_test_store() is not None:
        raise ConfigError(f"{what} is not possible inside assert_survives_crashes: test it with kv_ray_store")


RAY: Final = StoreBackend()
_installed: Final = dict.fromkeys([RAY, _CrashTestRun()])
"""The oldest first. Each use is one operation on the dict, so it needs no lock."""


def install(backend: StoreBackend) -> None:
    """Lets the backend claim names, in every thread. Does nothing if it is installed already."""
    _installed[backend] = None


def uninstall(backend: StoreBackend) -> None:
    _installed.pop(backend, None)


def installed_backends() -> list[StoreBackend]:
    """Returns them in the order in which they may claim a name."""
    newest_first = reversed(_installed.copy())
    return sorted(newest_first, key=lambda backend: backend.precedence)


def claimant_of(store: str | None) -> StoreBackend:
    return next(backend for backend in installed_backends() if backend.claims(store))


def backend_of(call: str, store: str | None = None) -> StoreBackend:
    """Returns the backend that makes a public call, such as "kv.connect". Raises `ConfigError` if it rejects the call.

    store: the name of a key-value store. None for a group with another state machine, which no test's store replaces.
    """
    backend = claimant_of(store)
    backend.admit(call)
    return backend


def backend_named(store: str) -> StoreBackend:
    """Returns the backend of a store, for a question about it. A simulation's backends are skipped: they redirect or
    reject only the public calls, and what was created before them keeps its store."""
    return next(each for each in installed_backends() if each.precedence > Precedence.EXPLORE and each.claims(store))


def is_same_store(name: str, other: str) -> bool:
    """Whether two names mean one store in this process."""
    return name == other or backend_named(name).name_of(name) == backend_named(other).name_of(other)
