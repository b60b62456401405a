"""Writes a campaign's results: a row in build/results/NAME.csv, the findings, and a printed table.

A resumed run replaces its earlier row. Only `make results` copies a run to docs/results, which keeps one run of each
campaign.
"""

from __future__ import annotations

import csv
import io
import json
import os
import platform
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil

from tests.support.campaigns.outcome import ROOT
from tests.support.campaigns.state import RunState

RESULTS: Final = ROOT / "build" / "results"
COLUMNS: Final = (
    "started",
    "commit",
    "python",
    "cores",
    "workers",
    "end",
    "units",
    "planned",
    "items",
    "noun",
    "seconds",
    "per_second",
    "finds",
    "parameters",
    "counters",
)


def row_of(state: RunState, *, noun: str, end: str, planned: int | None, workers: int) -> dict[str, str]:
    """The row of a run as it stands."""
    return {
        "started": state.started,
        "commit": commit(),
        "python": f"{platform.python_implementation()} {platform.python_version()}".removeprefix("CPython "),
        "cores": str(len(psutil.Process().cpu_affinity())),
        "workers": str(workers),
        "end": end,
        "units": str(state.units_done),
        "planned": "" if planned is None else str(planned),
        "items": str(state.items),
        "noun": noun,
        "seconds": f"{state.seconds:.0f}",
        "per_second": f"{state.items / state.seconds:.2f}" if state.seconds else "",
        "finds": str(len(state.findings)),
        "parameters": json.dumps(dict(state.parameters), sort_keys=True),
        "counters": json.dumps(state.counters, sort_keys=True),
    }


def write_row(path: Path, row: Mapping[str, str]) -> None:
    """Appends a run's row, in the place of the row that the same run wrote before."""
    replace_rows(path, [row], run_column="started")


def replace_rows(path: Path, rows: Sequence[Mapping[str, object]], *, run_column: str) -> None:
    """Appends the rows of one run, in the place of the rows that the same run wrote before."""
    others = [each for each in _read_rows(path) if each[run_column] != rows[0][run_column]]
    _write_rows(path, [*others, *rows])


def publishing_hint(path: Path) -> str:
    """Tells where a run is saved, and how to publish the run."""
    return f"saved; `make results FILE={os.path.relpath(path, ROOT)}` publishes this run in docs/results"


def publish_campaign(path: Path, published: Path) -> None:
    """Replaces the run in the folder `published` by the latest in NAME.csv, with its segments or caught mutants.

    Raises ValueError if the file is not the NAME.csv of a campaign.
    """
    runs = _read_rows(path)
    if not runs or tuple(runs[-1]) != COLUMNS:
        raise ValueError(f"{path} does not list runs: give the file that a campaign names at its end")
    latest = runs[-1]
    _write_rows(published / path.name, [latest])
    segments, caught = (path.with_stem(f"{path.stem}-{table}") for table in ("segments", "caught"))
    if rows := [row for row in _read_rows(segments) if row["run"] == latest["started"]]:
        _write_rows(published / segments.name, rows)
    else:
        (published / segments.name).unlink(missing_ok=True)
    if caught.exists() and latest["units"] == latest["planned"]:  # only a finished run writes this table
        shutil.copyfile(caught, published / caught.name)


def write_findings(path: Path, state: RunState) -> None:
    """The run's findings, one JSON object a line, behind those of other runs. No findings, no file."""
    lines = []
    if path.exists():
        lines = [line for line in path.read_text().splitlines() if json.loads(line)["run"] != state.started]
    lines += [json.dumps({"run": state.started, "commit": commit(), **each}) for each in state.findings]
    if lines:
        _replace(path, "".join(f"{line}\n" for line in lines))


def table(facts: Sequence[tuple[str, str]], counters: Mapping[str, int]) -> str:
    """Two columns: what the run was, then what happened in it."""
    rows = [*facts, *((name, f"{number:,}") for name, number in sorted(counters.items()))]
    width = max((len(name) for name, _ in rows), default=0)
    right = max((len(value) for _, value in rows), default=0)
    return "\n".join(f"  {name:<{width}}  {value:>{right}}" for name, value in rows)


def commit() -> str:
    """Short hash of the commit, with "+changes" if the tree differs from it beside the results; "" outside of git."""
    try:
        short = _git("rev-parse", "--short", "HEAD")
        changed = _git("status", "--porcelain", "--", ".", ":!docs/results")
    except OSError, subprocess.CalledProcessError:
        return ""
    return f"{short}+changes" if changed else short


def _git(*arguments: str) -> str:
    command = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def _read_rows(path: Path) -> list[dict[str, str]]:
    if not path.exists():
        return []
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def _write_rows(path: Path, rows: Sequence[Mapping[str, object]]) -> None:
    columns = dict.fromkeys(column for row in rows for column in row)
    text = io.StringIO()
    writer = csv.DictWriter(text, list(columns), lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    _replace(path, text.getvalue())


def _replace(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    aside = path.with_suffix(".new")
    aside.write_text(text)
    os.replace(aside, path)
