"""A simulator check: the store never expires a lease while its holder still considers it valid.

Also, a semaphore never has more such holders than permits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from raft_actors.core.types import MemberId
from tests.simulation.group.checks.violation import Violation


class Holder(Protocol):
    """A simulated client that holds leases."""

    @property
    def is_sure(self) -> bool:
        """Whether the holder considers its newest lease valid."""
        ...

    @property
    def is_in(self) -> bool:
        """Whether the holder was told that it has a permit of the semaphore."""
        ...


class Leases:
    """All leases that were ever granted."""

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
        """Checks, after a grant, that at most `permits` holders believe that they have a permit."""
        inside = [lease_id for holder, lease_id in self._newest.items() if holder.is_in and holder.is_sure]
        if len(inside) > permits:
            raise Violation("no more holders than permits", f"leases {inside} are in a line with {permits}")

    def timed_out(self, lease_ids: Iterable[int], member_id: MemberId) -> None:
        """Checks the leases that a state machine has just expired."""
        for lease_id in lease_ids:
            holder = self._holders.get(lease_id)
            if holder is not None and self._newest[holder] == lease_id and holder.is_sure:
                raise Violation(
                    "a holder knows first", f"member {member_id} ended lease {lease_id}, whose holder is sure of it"
                )
