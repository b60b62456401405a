"""Types, constants and the test of readiness, which describe the state of a group's member actors.

The keeper (the actor that supervises the members) and its callers share them. They have a module of their own so that
the keeper's decision logic can be imported, and simulated, without Ray.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeAlias

from raft_actors.core.types import MemberId
from raft_actors.peer.status import PeerDescription

Descriptions: TypeAlias = Mapping[MemberId, PeerDescription | None]
"""The description of each peer; None where it did not answer."""

ALIVE: Final = "ALIVE"
"""State of an actor that runs, as Ray names it."""
SILENT: Final = "the member does not answer: check with `ray status` that its node is alive"


def is_ready(applied_index: int | None, commit_index: int) -> bool:
    """Whether a member can serve clients: its server is attached, and has applied the log up to `commit_index`.

    A member can vote as soon as its peer has the log, but its server may need minutes more to restore the snapshot.
    `applied_index` is None while the server is not attached. `commit_index` is what was committed when the wait began.
    """
    return applied_index is not None and applied_index >= commit_index
