"""The command line that the chaos and netns campaigns share: runs their segments, and prints a table of results.

A run is "void" if too few faults took effect, or too few operations were answered, for it to prove anything.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import pandas as pd

from tests.campaigns.chaos.disturbance import Begun, name_of
from tests.support.campaigns import Campaign, Options, UnitResult
from tests.support.campaigns.results import replace_rows
from tests.support.campaigns.state import RunState

SEGMENT_MINUTES: Final = 5.0
EFFECTS_PER_HOUR: Final = 5
ANSWERED_PER_S: Final = 50


def add_options(parser: argparse.ArgumentParser, minutes: float) -> None:
    """Adds the shared options. `minutes` is the default duration of the faults."""
    parser.add_argument(
        "--chaos", type=float, default=minutes, metavar="M", help=f"minutes of faults (default {minutes:g})"
    )
    parser.add_argument("--segment-minutes", type=float, default=SEGMENT_MINUTES, metavar="M", help="default 5")
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="of what is done, and when (default 1)")
    parser.add_argument("--only", type=int, metavar="SEGMENT", help="play one segment again; nothing is recorded")
    Options.add_to(parser)


def play(
    name: str,
    parsed: argparse.Namespace,
    run_segment: Callable[..., UnitResult],
    kinds: Sequence[Callable[..., Begun]],
    *,
    afterwards_s: float,
    code: Sequence[str],
) -> int:
    """One segment, or as many as the minutes need. 0: nothing was found, and the run is not void; 1: else; 130:
    interrupted. `afterwards_s`: for the beginning, the healing and the judges of a segment."""
    minutes = parsed.segment_minutes
    if parsed.only is not None:
        outcome = run_segment(parsed.only, minutes=minutes, seed=parsed.seed)
        print(*outcome.rows, dict(outcome.counters), *outcome.findings, sep="\n")
        return 1 if outcome.findings else 0
    segments = math.ceil(parsed.chaos / minutes)
    options = Options.of(parsed)
    report = Campaign(
        name,
        units=segments,
        items=segments,
        run_unit=partial(run_segment, minutes=minutes, seed=parsed.seed),
        noun="segments",
        parameters={"segment_minutes": minutes, "seed": parsed.seed},
        unit_deadline_s=minutes * 60 + afterwards_s,
        code=("raft_actors", "kv", "analysis", "tests/campaigns/chaos", *code),
        why_void=partial(why_void, [name_of(kind) for kind in kinds]),
        options=options,
    ).run()
    segments_of(report.state, None if options.results is None else options.results / f"{name}-segments.csv")
    return report.exit_code


def why_void(kinds: Sequence[str], run: RunState) -> list[str]:
    """Returns the reasons why the run is void. A very short run need not contain every kind of fault."""
    counters, seconds = run.counters, run.counters["seconds"]
    due = EFFECTS_PER_HOUR * seconds / 3600
    why = [f"{kind} took effect {counters[kind]} times" for kind in kinds if due >= 1 and counters[kind] < due]
    if counters["answered"] < ANSWERED_PER_S * seconds:
        why.append(f"{counters['answered'] / seconds:.1f} operations a second were answered")
    return why


def segments_of(state: RunState, path: Path | None) -> None:
    """Prints a row for each segment, and replaces this run's rows in the file."""
    rows = [row for _, row in sorted(state.rows, key=lambda each: each[0])]
    if not rows:
        return
    print(f"\n{pd.DataFrame(rows).to_string(index=False)}", flush=True)
    if path is not None:
        replace_rows(path, [{"run": state.started, **row} for row in rows], run_column="run")
