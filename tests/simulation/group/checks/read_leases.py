"""A simulator check: while a read lease is valid, no application is ahead of its holder.

This rule breaks long before a client happens to read a stale value. A lease counts until it expires, even if its server
has died or dropped it, because a peer cannot tell that from a pause.
"""

from __future__ import annotations

from typing import NamedTuple

from raft_actors.common.clock import Clock
from raft_actors.server.applier import Applier
from raft_actors.server.reads import ReadLease
from tests.simulation.group.checks.violation import Violation


class _Holder(NamedTuple):
    name: str
    applier: Applier
    clock: Clock


class ReadLeases:
    """The read leases of one world that may still run."""

    def __init__(self) -> None:
        self._holders: dict[ReadLease, _Holder] = {}
        self._applied_index = 0
        """The highest that any application has applied."""

    def granted(self, name: str, applier: Applier, lease: ReadLease, clock: Clock) -> None:
        """A server has got or renewed its lease."""
        self._holders[lease] = _Holder(name, applier, clock)
        self._check()

    def applied(self, index: int) -> None:
        """Some application has applied the entries up to `index`."""
        self._applied_index = max(self._applied_index, index)
        self._check()

    def _check(self) -> None:
        for lease, (name, applier, clock) in list(self._holders.items()):
            index = lease.index_at(clock.now_ms())
            if index is None:
                del self._holders[lease]
            elif (shown := max(index, applier.applied_index)) < self._applied_index:
                raise Violation(
                    "a read lease misses nothing",
                    f"{name} would answer from index {shown}, and another has applied {self._applied_index}",
                )
