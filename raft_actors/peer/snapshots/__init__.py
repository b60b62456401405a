"""How a peer takes, fetches and serves snapshots (begin at manager.py), and its answers to a request for one."""

from dataclasses import dataclass
from typing import TypeAlias

from raft_actors.core.types import LogIndex


@dataclass(frozen=True, slots=True, kw_only=True)
class Saved:
    """A snapshot covers everything that was committed here at the time of the request."""

    index: LogIndex


@dataclass(frozen=True, slots=True, kw_only=True)
class NotSaved:
    """No snapshot was saved, for the given reason."""

    why: str


SaveAnswer: TypeAlias = Saved | NotSaved
