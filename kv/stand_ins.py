"""The backends (raft_actors/backends.py) of the stores that belong to a test.

`testing.memory_store` installs a *stand-in*: an in-memory store that replaces a store on Ray. `kv.connect` and
`kv.start` then find it by its name, so the code under test gets the stand-in without being changed.

A test's store, in memory or on Ray, has a `StoreScope`. A client remembers the scope in which the client was created,
and stops working when that scope ends. So a thread that outlives one test cannot write to the next test's store.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from raft_actors import backends
from raft_actors.backends import Precedence, ProvidedBackend, StoreBackend
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient, end_client
from raft_actors.client.submitted import apart
from raft_actors.common.clock import NO_LEASE
from raft_actors.errors import ConfigError, UnknownStore
from raft_actors.kv.config import Config, Limits
from raft_actors.kv.recipes.renewal import Renewer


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

    def adopt(self, config: Config) -> None:
        """Applies the limits of a start, and changes `limits` in place. Raises `ConfigError` if it has other ones."""


class StoreScope(StoreBackend):
    """A test's store on Ray, for the time that it exists. Thread-safe."""

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self._lock = threading.Lock()
        self._at_end = weakref.WeakKeyDictionary[Any, Callable[[Any], None]]()

    def claims(self, store: str | None) -> bool:
        return store == self.name

    def require_open(self) -> None:
        if self.has_ended:
            raise UnknownStore(
                f"this client or durable object belongs to the test store {self.name!r}, which has ended or is in "
                "another process: call kv.connect, or create the object, again in each test. If your code caches a "
                "client, clear that cache in a fixture. For several processes use the fixture kv_ray_store"
            )

    def at_end(self, owner: Any, end: Callable[[Any], None]) -> None:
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


class InMemory(StoreScope, ProvidedBackend):
    """A test's store in memory."""

    lease_timing = NO_LEASE  # the waits would slow down every test that restarts an object
    needs_ray = False

    def __init__(self, stand_in: StandIn, *, any_name: bool) -> None:
        super().__init__(stand_in.name)
        self.stand_in, self.limits, self.renewer = stand_in, stand_in.limits, stand_in.renewer
        self.alarms, self.any_name = stand_in.alarms, any_name
        self.precedence = Precedence.MEMORY_OF_ANY_NAME if any_name else Precedence.MEMORY

    def claims(self, store: str | None) -> bool:
        return store == self.name or (self.any_name and store is not None)

    def admit(self, call: str) -> None:
        """Any other call needs members or files, and would find those of a real store."""
        if call == "kv.entities":
            backends.reject_in_crash_test(call)
        elif call not in ("kv.start", "kv.connect", "kv.Client", "kv.shutdown"):
            raise ConfigError(
                f"{call} is not possible, because the name means the test's store in memory, which has no members "
                "and no files: use the fixture kv_ray_store instead of kv_store"
            )

    def name_of(self, name: str) -> str:
        return self.name

    def adopt(self, options: object, config: Config | None) -> None:
        if config is not None:
            self.stand_in.adopt(config)

    def time_of_day_ms(self) -> int:
        return self.stand_in.time_of_day_ms()

    def connect[T](self, kind: Callable[..., T], name: str, *_: Any, **options: Any) -> T:
        with self.connecting():
            return kind(name, **options)  # there are no actors to ask

    def sender(self, name: str, **options: Any) -> SharedClient:
        return SharedClient(self.name, self.stand_in.make_client, sharing_key=_SHARING_KEY)


def _scopes() -> list[StoreScope]:
    return [each for each in backends.installed_backends() if isinstance(each, StoreScope)]


def _reset_after_fork() -> None:
    """Ends the stand-ins in a forked child, which would otherwise write to its own copy, unseen by the test."""
    for scope in _scopes():
        scope.has_ended |= isinstance(scope, InMemory)
        backends.uninstall(scope)


os.register_at_fork(after_in_child=_reset_after_fork)


def scope_of(name: str) -> StoreBackend:
    """Returns the scope of the store that `name` means now, or the default backend if it has none."""
    return next((scope for scope in _scopes() if scope.claims(name)), backends.RAY)


@contextlib.contextmanager
def installed(stand_in: StandIn, *, any_name: bool) -> Iterator[None]:
    """Lets clients find the stand-in during the block. Raises `ConfigError` if its name is taken."""
    others = [each for each in _scopes() if isinstance(each, InMemory)]
    if any(each.name == stand_in.name or (any_name and each.any_name) for each in others):
        raise ConfigError(
            f"cannot create the in-memory store {stand_in.name!r}, because another store in memory has that name "
            "already, or both have any_name=True: use the existing store, or choose another name and leave out "
            "any_name"
        )
    backends.install(scope := InMemory(stand_in, any_name=any_name))
    try:
        with apart(stand_in.name):
            yield
    finally:
        # A client checks its scope and creates its sender under the lock that `end_client` takes. So a sender either
        # exists when `end_client` runs, or is never created. Only then may another store take the name.
        scope.end()
        end_client(stand_in.name, _SHARING_KEY)
        backends.uninstall(scope)


@contextlib.contextmanager
def scoped_on_ray(name: str) -> Iterator[StoreScope]:
    """Gives a test's store on Ray a scope. End the scope in the block, and only then shut the store down."""
    backends.install(scope := StoreScope(name))
    try:
        with apart(name):
            yield scope
    finally:
        scope.end()
        backends.uninstall(scope)
