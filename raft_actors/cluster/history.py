"""Says which Raft clusters are one store, and which of them have been replaced. No I/O.

Each restore or recovery makes a new *cluster*, with a genesis of its own. A store's *history* is the cluster that was
created for it, and all clusters that were restored from those under the same name. Two stores of one name, such as an
empty one that was created while the other's nodes were away, have different histories, and are *unrelated*.

A cluster *replaces* those that it stems from. For example, store A is recovered as B, and later a backup of A is
restored as C. All three are one history. B and C have each replaced A, but are *siblings*: either may have been in use
last, and no clock is trusted to tell.

A restored genesis stores its `Lineage` in its annotations. Later configurations need not repeat it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raft_actors.core.entries import Genesis
from raft_actors.protocol.entries import supersedes

LINEAGE_ANNOTATION: Final = "lineage"
ANCESTORS_MAX: Final = 16
"""All annotations together may take only 1 KiB. An earlier ancestor, other than the first, passes for a sibling."""

type Geneses = Iterable[Genesis | None]
"""None, which stands for an unreadable genesis, is skipped."""


class Lineage(NamedTuple):
    """A cluster's place in its history."""

    history: str
    """The id of the history's first cluster, in hexadecimal."""
    ancestors: tuple[str, ...] = ()
    """The first digits of the ids of the latest clusters that this one stems from."""


def with_lineage(annotations: bytes, predecessor: Genesis | None) -> bytes:
    """Returns the annotations for the genesis of a cluster that is restored from `predecessor`. None stands for the
    state of another store, which lives on: the new cluster then begins a history."""
    lineage = None
    if predecessor is not None:
        history, ancestors = _lineage(predecessor)
        lineage = Lineage(history, (*ancestors, _short_id(predecessor))[-ANCESTORS_MAX:])
    return json.dumps({**json.loads(annotations or b"{}"), LINEAGE_ANNOTATION: lineage}, sort_keys=True).encode()


def history_of(genesis: Genesis, others: Geneses) -> set[Genesis]:
    """Returns `genesis`, and those of `others` that are provably of its history."""

    def are_related(a: Genesis, b: Genesis) -> bool:
        return _lineage(a).history == _lineage(b).history or _stems_from(a, b) or _stems_from(b, a)

    return _closure(genesis, others, are_related)


def replaced_by(genesis: Genesis, others: Geneses) -> set[Genesis]:
    """Returns those of `others` that `genesis` provably stems from."""
    return _closure(genesis, others, _stems_from) - {genesis}


def unreplaced(geneses: Geneses, quarantined: Geneses = ()) -> set[Genesis]:
    """Returns the clusters that none of the others has replaced. `quarantined` ones only link them to each other."""
    clusters = set(filter(None, geneses))
    known = [*clusters, *quarantined]
    return clusters.difference(*(replaced_by(each, known) for each in clusters))


def _closure(genesis: Genesis, others: Geneses, leads_to: Callable[[Genesis, Genesis], bool]) -> set[Genesis]:
    reached, candidates = {genesis}, set(filter(None, others))
    while more := {other for other in candidates - reached if any(leads_to(each, other) for each in reached)}:
        reached |= more
    return reached


def _stems_from(new: Genesis, old: Genesis) -> bool:
    if (lineage := _stored_lineage(new)) is None:  # a restore before release 4.1 proves only its direct predecessor
        return supersedes(new, old)
    is_named = old.cluster_id.hex() == lineage.history or _short_id(old) in lineage.ancestors
    return is_named and new != old and _lineage(old).history == lineage.history


def _short_id(genesis: Genesis) -> str:
    return genesis.cluster_id[:4].hex()


def _lineage(genesis: Genesis) -> Lineage:
    return _stored_lineage(genesis) or Lineage(genesis.cluster_id.hex())


def _stored_lineage(genesis: Genesis) -> Lineage | None:
    with suppress(ValueError, TypeError, KeyError):
        stored = json.loads(genesis.configuration.annotations)[LINEAGE_ANNOTATION]
        history, ancestors = stored or (genesis.cluster_id.hex(), ())
        return Lineage(history, tuple(ancestors))
    return None
