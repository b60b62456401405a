"""Knows which members exist, and whether the networks cover them, on Ray and in a simulation.

A network describes sites, so it may name a member that joins later. But a member without a row in a matrix of round
trips would be at no distance from all others. Such a matrix is rejected if the member exists already. If the member
joins while the matrix is in force, `Faults.check` raises.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raft_actors.errors import FaultFailed
from raft_actors.faults.model.rules import RoundTrips, Rule, Topology, member_of_node, nodes_of


class Roster:
    """The members of one group, as its injector knows them."""

    def __init__(self) -> None:
        self.members: set[int] = set()
        """The members that have a machine now, even if their processes are down."""
        self._ever: set[int] = set()
        self._paired: dict[int, str] = {}
        """By member: the first network that has named it in a pair."""
        self._without_row: dict[tuple[str, int], None] = {}
        """Each network that was in force while a member had no row in it, with that member."""

    def add(self, member: int, in_force: Iterable[Rule]) -> None:
        self.members.add(member)
        self._ever.add(member)
        self.note_in_force(in_force)

    def require_rows(self, rules: Iterable[Rule]) -> None:
        """Raises `FaultFailed` if a matrix among the rules has no row for a member."""
        for name, member in self._missing_rows(rules):
            raise FaultFailed(
                f"the network {name!r} has no row for member {member}, so no fault was added: {_advice(member)}"
            )

    def note_in_force(self, rules: Iterable[Rule]) -> None:
        for rule in rules:
            self._without_row |= dict.fromkeys(self._missing_rows([rule]))
            # A matrix may have spare rows, but a pair is written for its members, so an unknown one is a typing error.
            if isinstance(rule, Topology) or (isinstance(rule, RoundTrips) and rule.row_count is None):
                members = (member for member in map(member_of_node, nodes_of(rule)) if isinstance(member, int))
                self._paired = dict.fromkeys(members, rule.name) | self._paired

    def flaws(self) -> list[str]:
        """Returns a sentence for each reason why a network was not the one that its caller meant."""
        without_row = [
            f"the network {name!r} has no row for member {member}, so that member's calls were not delayed: "
            f"{_advice(member)}"
            for name, member in self._without_row
        ]
        return without_row + [
            f"the network {name!r} names member {member}, which never existed: correct the number, or add that member"
            for member, name in sorted(self._paired.items())
            if member not in self._ever
        ]

    def _missing_rows(self, rules: Iterable[Rule]) -> Iterator[tuple[str, int]]:
        for rule in rules:
            if isinstance(rule, RoundTrips) and rule.row_count is not None:
                yield from ((rule.name, member) for member in sorted(self.members) if member >= rule.row_count)


def _advice(member: int) -> str:
    return f"give round_trip_ms at least {member + 1} rows and columns, and include the members that will join"
