"""The table of the five storage campaigns, and the function that runs one unit under a memory limit.

This is not in `__main__.py`, because worker processes cannot import that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from tests.campaigns.storage import crashes, damage, failures, lost_files
from tests.support.campaigns import UnitResult
from tests.support.storage.memory import limit_address_space


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """One campaign."""

    run_unit: Callable[[int], UnitResult]
    noun: str
    units: int
    """The default number of units."""
    items_per_unit: int
    """An estimate, for the remaining time."""
    must_be_seen: tuple[str, ...]
    """The counters that a full run must raise above 0."""


def _fuzz(unit: int) -> UnitResult:
    """Imported late: it makes samples of everything, and a broken storage must not keep the other campaigns out."""
    from tests.campaigns.storage import fuzz

    return fuzz.run_unit(unit)


KINDS: Final[Mapping[str, Kind]] = {
    "crashes": Kind(
        run_unit=crashes.run_unit,
        noun="images",
        units=100,
        items_per_unit=crashes.IMAGES_PER_UNIT,
        must_be_seen=(
            "torn tails",
            "unacknowledged groups found",
            "kills before a power cut",
            "snapshots found",
            "logs that begin at a snapshot",
            "segments begun by a compaction",
            *(f"images at depth {depth}" for depth in range(1, crashes.DEPTH_MAX + 1)),
        ),
    ),
    "damage": Kind(
        run_unit=damage.run_unit,
        noun="changes",
        units=damage.UNITS_PER_LOG,
        items_per_unit=1_770,
        must_be_seen=(
            "bit flipped",
            "byte set",
            "cut short",
            "file gone",
            "group repeated",
            "sector of zeros",
            "sector repeated",
            "sectors swapped",
            "rejected, marked",
            "the same data, marked",
            "the last group lost, not marked",
            "an older snapshot and the same log, compacted",
            "rejected, compacted",
        ),
    ),
    "io-errors": Kind(
        run_unit=failures.run_unit,
        noun="runs",
        units=40,
        items_per_unit=800,
        must_be_seen=(
            *(f"stopped: {failure}" for failure in failures.FAILURES),
            "starts on a broken disk",
            "starts afterwards",
            "a snapshot is written again",
            "segments begun by a compaction",
        ),
    ),
    "lost-files": Kind(
        run_unit=lost_files.run_unit,
        noun="steps",
        units=100,
        items_per_unit=lost_files.STEPS_PER_UNIT,
        must_be_seen=(
            "starts",
            "directory deleted",
            *(f"{kind} {change}" for kind in (".seg", ".snap", "small file") for change in lost_files.CHANGES[:3]),
        ),
    ),
    "fuzz": Kind(
        run_unit=_fuzz,
        noun="inputs",
        units=500,
        items_per_unit=2_000,
        must_be_seen=("rejected", "accepted", "accepted, the same bytes", "accepted, survives the way"),
    ),
}


def run_unit(unit: int, *, kind: str, first: int) -> UnitResult:
    """Runs unit `first + unit` of a campaign under the memory limit."""
    if kind != "lost-files":  # the threads of its peer reserve more address space
        limit_address_space()
    return KINDS[kind].run_unit(first + unit)
