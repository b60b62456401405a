"""The stores that a test has put in the place of those on Ray. A process that runs no such test has none.

See also: the one kind of stand-in (kv/testing/memory.py).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient
from raft_actors.errors import ConfigError, UnknownGroup
from raft_actors.kv.config import Limits
from raft_actors.kv.recipes.renewal import Renewer


class StandIn(Protocol):
    """What a client needs of a store that is not on Ray."""

    name: str
    limits: Limits
    renewer: Renewer
    """Keeps the time of the store's leases, and renews them."""

    def make_client(self) -> GroupClient: ...


_APART: Final = "\0in memory"
"""No label is like it, so a stand-in shares no caller with a real store of its name."""
_stand_ins: Final[dict[str | None, StandIn]] = {}
"""By name. The one under None stands in for all other names."""
os.register_at_fork(after_in_child=_stand_ins.clear)  # a child would write to its own copy, unseen by the test


def find(name: str) -> StandIn | None:
    return _stand_ins.get(name) or _stand_ins.get(None)


def shared_caller(name: str) -> SharedClient:
    """Returns the caller of the stand-in. A client that the code under test keeps goes on with the next test's."""
    return SharedClient(name, lambda: _require(name).make_client(), apart=_APART)


def renewer_of(name: str) -> Callable[[], Renewer]:
    return lambda: _require(name).renewer


def _require(name: str) -> StandIn:
    if (stand_in := find(name)) is None:
        raise UnknownGroup(
            f"this client is of the store {name!r} in a test's memory, and this process has none now: use the fixture "
            "kv_store, or kv_ray_store for several processes"
        )
    return stand_in


@contextlib.contextmanager
def installed(stand_in: StandIn, *, any_name: bool) -> Iterator[None]:
    """Lets clients find the stand-in during the block. Raises `ConfigError` if its place is taken."""
    names = (stand_in.name, None) if any_name else (stand_in.name,)
    if any(name in _stand_ins for name in names):
        raise ConfigError(
            f"a store in memory has the name {stand_in.name!r} already, or answers to any name as this one would: use "
            "that one, or give this one a name of its own"
        )
    _stand_ins.update(dict.fromkeys(names, stand_in))
    try:
        yield
    finally:
        for name in names:
            _stand_ins.pop(name, None)
