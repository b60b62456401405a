"""Turns the arguments of `RuleBuilder.network` into rules: one for all round trips, and one for the links that work."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from raft_actors.common.checks import bounded
from raft_actors.faults.model.rules import Node, RoundTrips, Rule, Topology, member_of_node, plain

RoundTripsMs: TypeAlias = Sequence[Sequence[float]] | Mapping[tuple[Node, Node], float]

NETWORK: Final = "network"
"""The fault's kind, and the profile of its rules: so a network replaces the previous one, whatever their names."""


def network_rules(
    name: object, round_trip_ms: RoundTripsMs | None, links: Iterable[Sequence[Node]] | None
) -> list[Rule]:
    """Raises `ValueError` for an invalid argument."""
    # The name becomes the fault's target in a run, where "0", "s0" and "0->1" mean a member, a server and a link.
    if not isinstance(name, str) or not name[:1].isalpha() or member_of_node(name) != name or "->" in name:
        raise ValueError(
            f"{name!r} is not a name for a network: begin with a word, as in network('wan', round_trip_ms=...)"
        )
    rules: list[Rule] = []
    if round_trip_ms is not None or links is None:  # a network without arguments is a named baseline
        rules.append(_round_trips(name, {} if round_trip_ms is None else round_trip_ms))
    if links is not None:
        rules.append(Topology(name=name, links=tuple(map(_pair, bounded("links", links))), profile=NETWORK))
    return rules


def _round_trips(name: str, round_trip_ms: RoundTripsMs) -> RoundTrips:
    row_count = None
    if isinstance(round_trip_ms, Mapping):
        given = {_pair(pair): plain(ms) for pair, ms in round_trip_ms.items()}
        by_pair = {(dst, src): ms for (src, dst), ms in given.items()} | given
    else:
        row_count = len(rows := _rows(round_trip_ms))
        by_pair = {(src, dst): ms for src, row in enumerate(rows) for dst, ms in enumerate(row)}
    calls = tuple((src, dst, _whole_ms(ms)) for (src, dst), ms in by_pair.items() if src != dst)
    return RoundTrips(name=name, calls=calls, row_count=row_count, profile=NETWORK)


def _rows(matrix: Any) -> tuple[tuple[object, ...], ...]:
    rows = plain(matrix.to_numpy() if hasattr(matrix, "to_numpy") else matrix)
    if not isinstance(rows, tuple) or any(not isinstance(row, tuple) or len(row) != len(rows) for row in rows):
        raise ValueError(
            "round_trip_ms is not a square matrix: pass a row and a column for each member, or a dict such as "
            "{(0, 1): 30}"
        )
    return rows


def _pair(nodes: object) -> tuple[Node, Node]:
    match plain(nodes):
        case (int() | str() as one, int() | str() as other):
            return one, other
        case _:
            raise ValueError(f"{nodes!r} is not a link of a network: pass a pair of nodes, such as (0, 1)")


def _whole_ms(ms: object) -> int:
    if not isinstance(ms, int | float) or not 0 <= ms < float("inf"):
        raise ValueError(
            f"{ms!r} is not the time of a round trip: pass milliseconds, 0 or more. To cut a link, leave it out of "
            "`links`"
        )
    return round(ms)
