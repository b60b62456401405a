"""The parts that all reference models share: log time, leases, settings and expected rejections."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raft_actors.kv.errors import OperationRejected, Rejection
from raft_actors.kv.protocol.names import Declared, Settings

GRACE_PERCENT: Final = 3
"""The store keeps a lease this much longer than its TTL."""


class Rejected(Exception):
    """The store must reject the command for one of these causes, and change nothing."""

    def __init__(self, causes: list[Rejection[OperationRejected]]) -> None:
        self.causes = causes


def reject_if(causes: dict[Rejection[OperationRejected], Any]) -> None:
    if present := [rejection for rejection, is_present in causes.items() if is_present]:
        raise Rejected(present)


def differs(stored: Settings, declared: Declared) -> bool:
    """Whether the settings conflict. Only a handle's first use is checked, and only settings that both sides have."""
    return declared.is_first_use and any(stored.get(each, value) != value for each, value in declared.settings.items())


def merged(stored: Settings, declared: Declared) -> dict[str, Any]:
    return {**declared.settings, **stored}


@dataclass(eq=False)
class Lease:
    id: int
    ttl_ms: int
    holder: bytes
    renewed_ms: int

    @property
    def deadline_ms(self) -> int:
        return self.renewed_ms + self.ttl_ms * (100 + GRACE_PERCENT) // 100


class Event(NamedTuple):
    case: str
    at_ms: int
    detail: Any


@dataclass
class Shared:
    """The state that all primitives share."""

    now_ms: int = 0
    paused_until_ms: int = 0
    leases: dict[int, Lease] = field(default_factory=dict)
    """A primitive drops whatever belongs to a lease that is not here."""
    next_id: int = 0
    """The id of the lease that the present command may grant. The store chooses it."""
    counts: Counter[str] = field(default_factory=Counter)
    """How often each case has occurred."""
    events: dict[bytes, list[Event]] = field(default_factory=dict)
    """What has happened to each holder and to each item, by its description or its value."""

    @property
    def is_paused(self) -> bool:
        return self.now_ms < self.paused_until_ms

    def grant(self, ttl_ms: int, holder: bytes) -> Lease:
        lease = self.leases[self.next_id] = Lease(self.next_id, ttl_ms, holder, self.now_ms)
        return lease

    def end(self, lease_id: int) -> bool:
        return self.leases.pop(lease_id, None) is not None

    def record(self, case: str, subject: bytes = b"", detail: Any = None) -> None:
        self.counts[case] += 1
        self.events.setdefault(subject, []).append(Event(case, self.now_ms, detail))
