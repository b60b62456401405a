"""Small types of the rig (rig.py): its manual clock, a pending read, and a member's queues of pending work."""

from __future__ import annotations

from dataclasses import dataclass, field

from raft_actors.core.effects import Compact, Persist
from raft_actors.core.types import RequestId
from raft_actors.peer.feed import ApplyCall
from raft_actors.peer.snapshot_files import FileOrder
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import AskSlice
from tests.simulation.rig.network import Flight


class ManualClock:
    """A clock that only the rig advances."""

    def __init__(self) -> None:
        self.time_ms = 10_000

    def now_ms(self) -> int:
        return self.time_ms


@dataclass(slots=True, kw_only=True)
class Read:
    """A read request to a peer, and its answer once there is one."""

    must_see: int
    """The commit index when the read arrived. The read must see at least this much."""
    answer: application_messages.ReadAnswer | None = None


@dataclass(slots=True)
class Waiting:
    """What the engine asked for and the rig has not done yet."""

    writes: list[Persist | Compact] = field(default_factory=list)
    files: list[FileOrder] = field(default_factory=list)
    application_calls: list[ApplyCall | application_messages.TermLost | AskSlice] = field(default_factory=list)
    requests: dict[RequestId, Flight] = field(default_factory=dict)
    """Received and not answered."""
