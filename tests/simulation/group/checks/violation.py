"""The exception that the simulator's checks raise, and the interface through which they see a member."""

from __future__ import annotations

from typing import Protocol

from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.engine import PeerEngine
from raft_actors.server.applier import Applier


class Violation(AssertionError):
    """A rule is broken: its name, and what was seen."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
        self.text = text


class SimMember(Protocol):
    """A slot of the group, with the processes that run there now."""

    @property
    def member_id(self) -> MemberId:
        """The member's id."""

    @property
    def directory_id(self) -> DirectoryId | None:
        """The id of the current or the last directory."""

    @property
    def engine(self) -> PeerEngine | None:
        """The running peer; None: it is down."""

    @property
    def applier(self) -> Applier | None:
        """The running application; None: it is down."""


def name_of(directory_id: DirectoryId | None) -> str:
    """Returns a short form of a directory id, for messages."""
    return "nobody" if directory_id is None else directory_id.hex()[:8]
