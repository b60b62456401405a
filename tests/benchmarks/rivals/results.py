"""The results of rounds as rows of a CSV file, and the table that tells what they come to.

Here:   `Row`, `read_rows`, `append_rows`, `table`.
Never:  measuring (turn.py), pictures (figure.py).
"""

from __future__ import annotations

import csv
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from statistics import median
from typing import Any, Final

from tests.benchmarks.figures import median_ratio
from tests.benchmarks.rivals.registry import OURS, RIVALS

COLUMNS: Final = (
    *("", "copies", "a write survives", "operation", "callers", "value bytes", "per second", "lowest to highest"),
    *("p50 ms", "p99 ms", "CPU µs each", "ours / theirs"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One load of one turn."""

    round: int
    rival: str
    what: str
    callers: int
    value_bytes: int
    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    versions: str


def read_rows(path: Path) -> list[Row]:
    """All rows of the file; none if it is not there."""
    if not path.exists():
        return []
    kinds = {field.name: {"int": int, "float": float, "str": str}[str(field.type)] for field in fields(Row)}
    with path.open(encoding="utf-8", newline="") as file:
        return [Row(**{name: kinds[name](text) for name, text in row.items()}) for row in csv.DictReader(file)]


def append_rows(path: Path, rows: Iterable[Row]) -> None:
    """Write the rows behind those that are there."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, [field.name for field in fields(Row)], lineterminator="\n")
        if file.tell() == 0:
            writer.writeheader()
        writer.writerows(
            {name: f"{value:.5g}" if isinstance(value, float) else value for name, value in asdict(row).items()}
            for row in rows
        )


def table(rows: Sequence[Row]) -> list[dict[str, Any]]:
    """Medians of the rounds, load by load; the ratio of rates is taken within each round."""
    by_load: defaultdict[tuple[str, int, int], dict[str, dict[int, Row]]] = defaultdict(lambda: defaultdict(dict))
    for row in rows:
        by_load[row.what, row.callers, row.value_bytes][row.rival][row.round] = row
    return [
        _line(load, name, turns, by_rival.get(OURS.name, {}))
        for load, by_rival in by_load.items()
        for name, turns in by_rival.items()
    ]


def _line(load: tuple[str, int, int], name: str, turns: Mapping[int, Row], ours: Mapping[int, Row]) -> dict[str, Any]:
    rival = next(rival for rival in RIVALS if rival.name == name)
    rates = [row.per_s for row in turns.values()]
    both = sorted(turns.keys() & ours.keys())
    ratio = median_ratio([ours[at].per_s for at in both], [turns[at].per_s for at in both]) if both else None
    values = (
        *(name, rival.copies, rival.survives, *load),
        *(f"{median(rates):,.0f}", f"{min(rates):,.0f} to {max(rates):,.0f}" if len(rates) > 1 else "-"),
        *(_short(median(row.p50_ms for row in turns.values())), _short(median(row.p99_ms for row in turns.values()))),
        *(f"{median(row.cpu_us for row in turns.values()):,.0f}", "-" if ratio is None else f"{ratio:.2g}"),
    )
    return dict(zip(COLUMNS, values, strict=True))


def _short(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def markdown(lines: Sequence[Mapping[str, Any]]) -> str:
    """The table for a document."""
    head = "| " + " | ".join(COLUMNS) + " |\n|" + " --- |" * len(COLUMNS) + "\n"
    return head + "".join("| " + " | ".join(map(str, line.values())) + " |\n" for line in lines)
