"""Leases: a holder knows that its lease is over before the store acts on it (schedules 23 to 27).

Here:   `Leases`: who holds which; what a machine ends by time.
Never:  how long a lease lasts (kv/server/leases.py), what holders do (tests/simulation/sim/lease_holder.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from raft_actors.core.types import MemberId
from tests.simulation.sim.checks.violation import Violation


class Holder(Protocol):
    """Who took a lease."""

    @property
    def is_sure(self) -> bool:
        """Whether it takes its newest lease for alive."""
        ...

    @property
    def is_in(self) -> bool:
        """Whether it was told that this lease has a permit of the line."""
        ...


class Leases:
    """All that were ever granted."""

    def __init__(self) -> None:
        self._holders: dict[int, Holder] = {}
        self._newest: dict[Holder, int] = {}

    def held(self, lease_id: int, holder: Holder) -> None:
        """The holder was told that it has this lease."""
        if lease_id in self._holders:
            raise Violation("a lease has one holder", f"lease {lease_id} was granted twice")
        self._holders[lease_id] = holder
        self._newest[holder] = lease_id

    def entered(self, permits: int) -> None:
        """A holder has got a permit: so many may be in, who are sure of it."""
        inside = [lease_id for holder, lease_id in self._newest.items() if holder.is_in and holder.is_sure]
        if len(inside) > permits:
            raise Violation("no more holders than permits", f"leases {inside} are in a line with {permits}")

    def timed_out(self, lease_ids: Iterable[int], member_id: MemberId) -> None:
        """A machine has ended these, because log time has come so far."""
        for lease_id in lease_ids:
            holder = self._holders.get(lease_id)
            if holder is not None and self._newest[holder] == lease_id and holder.is_sure:
                raise Violation(
                    "a holder knows first", f"member {member_id} ended lease {lease_id}, whose holder is sure of it"
                )
