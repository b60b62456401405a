"""The core's basic types: identities, terms and log positions.

A *group* is one Raft cluster. The peer drives the core and does its I/O (raft_actors/peer/).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import Final, NewType

MemberId = NewType("MemberId", int)
"""A member's number (its *slot*): 0, 1, 2 ... It survives a disk's replacement, so votes are never counted by it."""

DirectoryId = NewType("DirectoryId", bytes)
"""16 random bytes, drawn when a data directory is first opened. Votes and replicas are counted by this id."""

Term = NewType("Term", int)
"""Raft's logical clock (Raft §5.1). 0 is before the first election."""

LogIndex = NewType("LogIndex", int)
"""Position in the log. The first entry has index 1; 0 is the genesis of the group."""

WriteSeq = NewType("WriteSeq", int)
"""Number of one write to the disk, rising by one. 0 stands for what was durable before the core started."""

RpcId = NewType("RpcId", int)
"""Number that a sender gives to one of its requests; never reused within an incarnation."""

RequestId = NewType("RequestId", int)
"""Number that the peer gives to one received request, so that its one reply finds the way back."""

RATE_PERCENT_MAX: Final = 120
"""How fast one machine's clock may run, against another's: the one bound for all that a holder times, which is read
leases, and the store's leases, locks and claims. By default chrony slews a clock by up to a twelfth, in either
direction, and 13/11 is 118 %."""

DIRECTORY_ID_BYTES: Final = 16

EMPTY_SLOT: Final = DirectoryId(bytes(DIRECTORY_ID_BYTES))
"""The directory id of an empty slot in a configuration. No real directory ever gets it."""


@dataclass(frozen=True, slots=True, order=True)
class EntryId:
    """Position of one entry. Ordered as Raft §5.4.1 orders logs: by term, then by index."""

    term: Term
    index: LogIndex


GENESIS_ID: Final = EntryId(Term(0), LogIndex(0))
"""The position before the first entry of every log of a group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Incarnation:
    """One start of a process on one data directory. Both parts are durable before it sends anything."""

    directory_id: DirectoryId
    start_count: int
    """How often the directory was opened, this time included; from 1 up."""


class Role(Enum):
    """Raft Fig. 4, and the pre-candidate of dissertation §9.6."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class WriteClass(Enum):
    """Which limits a write may pass. A batch or an entry holds writes of one class."""

    ORDINARY = 0
    URGENT = 1
    """Must not wait for a backlog, like a renewal, and is the last to be rejected."""
    EXEMPT = 2
    """Frees space, like a delete, and passes a full log or disk."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeSpace:
    """How many more bytes of entries a member can take, by class (free_space.py)."""

    ordinary_bytes: int
    exempt_bytes: int
    urgent_bytes: int
    """Beyond this it takes no entry of any class."""
    is_disk: bool
    """Whether the disk sets the limit; otherwise `log_bytes_max` does."""
    cause: str
    """Names the member, its node and what is short, for a rejection."""

    def bytes_for(self, write_class: WriteClass) -> int:
        if write_class is WriteClass.ORDINARY:
            return self.ordinary_bytes
        return self.exempt_bytes if write_class is WriteClass.EXEMPT else self.urgent_bytes

    def after(self, size_bytes: int) -> FreeSpace:
        """Returns the free space that is left after an append of this size."""
        return replace(
            self,
            ordinary_bytes=max(0, self.ordinary_bytes - size_bytes),
            exempt_bytes=max(0, self.exempt_bytes - size_bytes),
            urgent_bytes=max(0, self.urgent_bytes - size_bytes),
        )
