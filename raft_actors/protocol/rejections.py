"""The reasons for which a member rejects a client's request, such as "not the leader" or "disk full".

The Raft peer gives them to the member's server, which passes them on to the client. All are *definite*: the request
certainly had no effect. The *archive* is the bucket to which a group with a `storage_path` uploads its log.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from raft_actors.core.types import MemberId

HUNG_CALL_ADVICE: Final = (
    "if the method never returns, correct the class, shut the store down with flush=False and a short "
    "flush_timeout_s, and start it again"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NotLeader:
    """Definite, nothing was appended or read: ask `leader`, or anyone if it is None."""

    leader: MemberId | None


@dataclass(frozen=True, slots=True)
class Overloaded:
    """Definite, nothing was appended or read: too many requests are already waiting."""


@dataclass(frozen=True, slots=True)
class InDoubt(Overloaded):
    """Definite, nothing was appended or read: the members' state hashes differ, and no majority agrees. Callers retry
    as after `Overloaded`, because a lagging member may still break the tie."""

    why: ClassVar[str] = "the state machine is not deterministic: the members' results differ, and no majority agrees"
    advice: ClassVar[str] = (
        "if a member is down, start it to break the tie; otherwise fix `apply`, or a `snapshot` or `restore` that "
        "loses state, keep `version` or list the old one in `replays`, and `recover` from one member"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class LogFull:
    """Definite, nothing was appended: no majority has free space for a write of this class."""

    is_disk: bool
    """Whether a disk is full; otherwise a log has reached `log_bytes_max`."""
    why: str
    """Names the members that lack free space, their nodes and their disks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Superseded:
    """Definite, nothing was appended or read: another cluster owns the group's archive, so every member rejects."""

    why: str
    """Names the path and its new owner."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AwaitingFirstSnapshot:
    """Definite, nothing was appended or read: the archive still lacks the first snapshot since the group was created,
    restored or recovered, so a later restore might not find the group's writes. Ask again."""

    why: str
    """Names the path. The leader adds why its last upload failed, if it did."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineStopped:
    """Definite, nothing was appended or read: this member's state machine has stopped. Ask another member."""

    why: str
    """Names the entry, and the exception's class and line. It holds no user values."""


@dataclass(frozen=True, slots=True)
class NotCaughtUp:
    """Definite, nothing was read: this member has not caught up since its start, so it gives no stale read. Ask another
    member."""


@dataclass(frozen=True, slots=True)
class ShuttingDown:
    """Definite, nothing was appended: the group saves its last writes, and then ends."""
