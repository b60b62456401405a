"""The registry of the stores that belong to a test. It is empty outside such tests.

`testing.memory_store` registers a *stand-in* here: an in-memory store that replaces a store on Ray. `kv.connect` and
`kv.start` check the registry first, so the code under test gets the stand-in without being changed.

A test's store, in memory or on Ray, has a `StoreScope`. A client remembers the scope in which the client was created,
and stops working when that scope ends. So a thread that outlives one test cannot write to the next test's store.

In a run of `testing.assert_survives_crashes`, a store on Ray stands in for all others. Such a run has many processes,
so the name of that store is not in the registry, but in the namespace of the run's Ray job.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient, end_client
from raft_actors.errors import ConfigError, UnknownStore
from raft_actors.kv.config import Limits
from raft_actors.kv.recipes.renewal import Renewer
from raft_actors.network.actors import connection, runtime_context


class Alarm(Protocol):
    """Work that is due at a time of day, and that a test's clock therefore stops for, and waits for."""

    def next_event_ms(self) -> int | None:
        """Returns the next time at which work may be due, as `time_of_day_ms` counts; None: there is no such time."""

    def settle(self, until_s: float) -> int:
        """Waits until all due work is done, at most until this time of the monotonic clock. Returns a number that grows
        with the work done."""


class StandIn(Protocol):
    """What a client needs of a store that is not on Ray."""

    name: str
    limits: Limits
    renewer: Renewer
    """Provides the clock for the store's leases, and renews them."""
    alarms: set[Alarm]
    """An alarm adds itself, and removes itself at its end."""

    def time_of_day_ms(self) -> int:
        """Returns the milliseconds since 1970 by the test's clock. Takes no lock."""

    def make_client(self) -> GroupClient: ...


class StoreScope:
    """The time for which one test's store exists. Thread-safe."""

    def __init__(self, name: str, stand_in: StandIn | None) -> None:
        """`stand_in`: None if the store is on Ray."""
        self.name: Final = name
        self.stand_in: Final = stand_in
        self.has_ended = False
        self._lock = threading.Lock()
        self._at_end = weakref.WeakKeyDictionary[Any, Callable[[Any], None]]()

    def require_open(self) -> None:
        if self.has_ended:
            raise UnknownStore(
                f"this client or durable object belongs to the test store {self.name!r}, which has ended or is in "
                "another process: call kv.connect, or create the object, again in each test. If your code caches a "
                "client, clear that cache in a fixture. For several processes use the fixture kv_ray_store"
            )

    def at_end(self, owner: Any, end: Callable[[Any], None]) -> None:
        """Has `end(owner)` called when the scope ends, unless `owner` is garbage by then."""
        with self._lock:
            self.require_open()
            self._at_end[owner] = end

    def end(self) -> None:
        with self._lock:
            self.has_ended = True
            owners = list(self._at_end.items())
            self._at_end.clear()
        for owner, end in owners:
            end(owner)


_SHARING_KEY: Final = "\0in memory"
"""Not a valid label, so a stand-in never shares a `SharedClient` with a real store of the same name."""
_in_memory: Final[dict[str | None, StoreScope]] = {}
"""The scopes of the in-memory stores, by name. The scope under None is used for all other names."""
_on_ray: Final[dict[str, StoreScope]] = {}
"""The scopes of the test stores on Ray, by name."""


def _reset_after_fork() -> None:
    """Ends the stand-ins in a forked child, which would otherwise write to its own copy, unseen by the test."""
    for scope in _in_memory.values():
        scope.has_ended = True
    _in_memory.clear()
    _on_ray.clear()


os.register_at_fork(after_in_child=_reset_after_fork)


def scope_of(name: str) -> StoreScope | None:
    """Returns the scope of the store that `name` means now; None if that store belongs to no test."""
    return _in_memory.get(name) or _in_memory.get(None) or _on_ray.get(name)


@contextlib.contextmanager
def connecting_in(scope: StoreScope | None) -> Iterator[None]:
    """Wraps the creation of a client. Raises `UnknownStore` afterwards if `scope` has ended meanwhile, because the
    client may then have found the next test's store under the same name."""
    try:
        yield
    finally:
        if scope is not None:
            scope.require_open()


def find(name: str) -> StandIn | None:
    return None if (scope := scope_of(name)) is None else scope.stand_in


def share_client(stand_in: StandIn) -> SharedClient:
    return SharedClient(stand_in.name, stand_in.make_client, sharing_key=_SHARING_KEY)


@contextlib.contextmanager
def installed(stand_in: StandIn, *, any_name: bool) -> Iterator[None]:
    """Lets clients find the stand-in during the block. Raises `ConfigError` if its name is taken."""
    names = (stand_in.name, None) if any_name else (stand_in.name,)
    if any(name in _in_memory for name in names):
        raise ConfigError(
            f"cannot create the in-memory store {stand_in.name!r}, because another store in memory has that name "
            "already, or both have any_name=True: use the existing store, or choose another name and leave out "
            "any_name"
        )
    scope = StoreScope(stand_in.name, stand_in)
    _in_memory.update(dict.fromkeys(names, scope))
    try:
        yield
    finally:
        # A client checks its scope and creates its sender under the lock that `end_client` takes. So a sender either
        # exists when `end_client` runs, or is never created. Only then may another store take the name.
        scope.end()
        end_client(stand_in.name, _SHARING_KEY)
        for name in names:
            _in_memory.pop(name, None)


@contextlib.contextmanager
def scoped_on_ray(name: str) -> Iterator[StoreScope]:
    """Gives a test's store on Ray a scope. End the scope in the block, and only then shut the store down."""
    outer = _on_ray.get(name)  # the scope of an enclosing block with the same name
    scope = _on_ray[name] = StoreScope(name, None)
    try:
        yield scope
    finally:
        scope.end()
        if outer is None:
            _on_ray.pop(name, None)
        else:
            _on_ray[name] = outer


# -- the store of a crash test ----------------------------------------------------------------------------------------

CRASH_TEST_PREFIX: Final = "kv-crash-test-"
"""How the name of such a store begins. A run's namespace is the store's name, a colon and a number."""


def crash_test_store() -> str | None:
    """Returns the store that every name means in this process; None outside the runs of a crash test."""
    namespace: str = "" if connection() is None else runtime_context().namespace
    return namespace.partition(":")[0] if namespace.startswith(CRASH_TEST_PREFIX) else None


def resolve(name: str) -> str:
    """Returns the name of the store on Ray that `name` means in this process."""
    return crash_test_store() or name


def is_same_store(name: str, other: str) -> bool:
    """Whether two names mean one store in this process."""
    return (find(name) or resolve(name)) == (find(other) or resolve(other))


def is_replaced(name: str) -> bool:
    """Whether the name means a test's store, which the code under test neither starts nor stops."""
    return find(name) is not None or crash_test_store() is not None


def reject_in_crash_test(what: str) -> None:
    """Raises `ConfigError` in a run of a crash test, where `what` would change real data."""
    if crash_test_store() is not None:
        raise ConfigError(f"{what} is not possible inside assert_survives_crashes: test it with kv_ray_store")
