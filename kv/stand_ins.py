"""The registry of stand-ins: test stores that replace stores on Ray. It is empty outside such tests.

`testing.memory_store` registers an in-memory store here. `kv.connect` and `kv.start` check the registry first, so the
code under test gets that store without being changed.

In a run of `testing.assert_survives_crashes`, a store on Ray stands in for all others. Such a run has many processes,
so the name of that store is not in the registry, but in the namespace of the run's Ray job.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient
from raft_actors.errors import ConfigError, UnknownStore
from raft_actors.kv.config import Limits
from raft_actors.kv.recipes.renewal import Renewer
from raft_actors.network.actors import connection, runtime_context


class StandIn(Protocol):
    """What a client needs of a store that is not on Ray."""

    name: str
    limits: Limits
    renewer: Renewer
    """Provides the clock for the store's leases, and renews them."""

    def make_client(self) -> GroupClient: ...


_SHARING_KEY: Final = "\0in memory"
"""Not a valid label, so a stand-in never shares a `SharedClient` with a real store of the same name."""
_stand_ins: Final[dict[str | None, StandIn]] = {}
"""The stand-ins by name. The one under None is used for all other names."""
os.register_at_fork(after_in_child=_stand_ins.clear)  # a child would write to its own copy, unseen by the test


def find(name: str) -> StandIn | None:
    return _stand_ins.get(name) or _stand_ins.get(None)


def shared_caller(name: str) -> SharedClient:
    """Returns the stand-in's `SharedClient`. A client that outlives one test continues with the next test's store."""
    return SharedClient(name, lambda: _require(name).make_client(), sharing_key=_SHARING_KEY)


def renewer_of(name: str) -> Callable[[], Renewer]:
    return lambda: _require(name).renewer


def _require(name: str) -> StandIn:
    if (stand_in := find(name)) is None:
        raise UnknownStore(
            f"this client belongs to the in-memory test store {name!r}, which has ended or is in another process: use "
            "the client inside a test with the fixture kv_store, or use kv_ray_store for several processes"
        )
    return stand_in


@contextlib.contextmanager
def installed(stand_in: StandIn, *, any_name: bool) -> Iterator[None]:
    """Lets clients find the stand-in during the block. Raises `ConfigError` if its name is taken."""
    names = (stand_in.name, None) if any_name else (stand_in.name,)
    if any(name in _stand_ins for name in names):
        raise ConfigError(
            f"cannot create the in-memory store {stand_in.name!r}, because another store in memory has that name "
            "already, or both have any_name=True: use the existing store, or choose another name and leave out "
            "any_name"
        )
    _stand_ins.update(dict.fromkeys(names, stand_in))
    try:
        yield
    finally:
        for name in names:
            _stand_ins.pop(name, None)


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


def is_replaced(name: str) -> bool:
    """Whether the name means a test's store, which the code under test neither starts nor stops."""
    return find(name) is not None or crash_test_store() is not None


def reject_in_crash_test(what: str) -> None:
    """Raises `ConfigError` in a run of a crash test, where `what` would change real data."""
    if crash_test_store() is not None:
        raise ConfigError(f"{what} is not possible inside assert_survives_crashes: test it with kv_ray_store")
