"""Applies each mutant (a patch with one bug) to a copy of the repository, and checks that the bug is found.

The seed or test that failed is then run again without the patch. If it still fails, the failure says nothing about
the bug, and the mutant is reported as "caught for nothing".

The search for a seed can take minutes, so the seed or test that caught the mutant in the published run goes first.
"""

from __future__ import annotations

import csv
import io
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from tests.campaigns.mutants.catchers import CatcherBroken, Verdict, catch, catch_again, passes
from tests.campaigns.mutants.mutant import Mutant, all_mutants
from tests.campaigns.mutants.scratch import ROOT, PatchRejected, apply, scratch_copy
from tests.support.campaigns import Campaign, Finding, Options, Report, UnitResult

CODE: Final = ("raft_actors", "kv", "analysis", "tests", "conftest.py")
PRINTED_COLUMNS: Final = ("mutant", "class", "catcher", "caught_by", "seconds")
COLUMNS: Final = (*PRINTED_COLUMNS, "again", "broken")
RESULTS_FILE: Final = "mutants-caught.csv"

_STALE: Final = re.compile(r"NameError: .*|AttributeError: (?!.*'NoneType').*|TypeError: .*\(\) (got|missing|takes) .*")
"""Errors of a patch that still applies, but names what has been renamed or removed since."""
_AGAIN_S: Final = 600.0
_MARGIN_S: Final = 120.0
_passed_without_a_patch: Final[set[tuple[Path, tuple[str, ...]]]] = set()
"""One slow case often catches many mutants, and a worker runs that case without a patch only once."""


def examine(mutant: Mutant, *, seeds: int, seconds: float, root: Path = ROOT) -> UnitResult:
    """Run one mutant: one row, and a finding if it was not caught, or not for its bug."""
    finding: Finding | None = None
    verdict = Verdict(caught=False)
    replay = f"python -m tests.campaigns.mutants run {mutant.name}"
    try:
        with scratch_copy(root) as tree:
            apply(mutant, tree)
            recorded = _recorded_catch(mutant, root)
            repeated = catch_again(recorded, tree, seconds=seconds) if recorded else None
            verdict = repeated or catch(mutant.catcher, tree, seeds=seeds, seconds=seconds)
            if not verdict.caught:
                text = f"{mutant.name} ({mutant.broken}) survived {verdict.after:,} of {mutant.catcher}"
                finding = Finding(rule="not caught", text=f"{text} in {verdict.seconds:.0f} s", replay=replay)
            elif stale := _STALE.search(f"{verdict.by}: {verdict.text}"):
                text = f"{mutant.name} uses code that has changed: {stale.group()}"
                finding = Finding(rule="caught for nothing", text=text, replay=replay)
            elif (root, verdict.again) not in _passed_without_a_patch:
                apply(mutant, tree, undo=True)
                passed = passes(verdict, tree, seconds=_AGAIN_S)
                if passed:
                    _passed_without_a_patch.add((root, verdict.again))
                elif passed is None:
                    text = f"{mutant.name}: without the bug {' '.join(verdict.again)} timed out after {_AGAIN_S:.0f} s"
                    finding = Finding(rule="perhaps caught for nothing", text=text, replay=replay)
                else:
                    text = f"{mutant.name}: without the bug {' '.join(verdict.again)} fails too\n{verdict.text}"
                    finding = Finding(rule="caught for nothing", text=text, replay=replay)
    except (PatchRejected, CatcherBroken) as broken:
        finding = Finding(rule="not run", text=f"{mutant.name}: {broken}", replay=replay)
    row: dict[str, str | int | float] = {
        "mutant": mutant.name,
        "class": mutant.bug,
        "catcher": mutant.catcher.partition("::")[0],
        "caught_by": verdict.by if finding is None else f"- ({finding.rule})",
        "again": shlex.join(verdict.again) if finding is None else "",
        "seconds": round(verdict.seconds, 1),
        "broken": mutant.broken,
    }
    kind = mutant.catcher.split("::")[0].partition(" tests/")[0]
    counters = {f"caught by {kind}" if finding is None else finding.rule: 1}
    return UnitResult(done=1, counters=counters, findings=() if finding is None else (finding,), rows=(row,))


def _recorded_catch(mutant: Mutant, root: Path) -> tuple[str, ...]:
    """Returns the arguments that repeat the mutant's last recorded catch, or none."""
    path = root / "docs" / "results" / RESULTS_FILE
    for row in csv.DictReader(path.read_text().splitlines() if path.exists() else ()):
        if (row["mutant"], row["catcher"]) == (mutant.name, mutant.catcher.partition("::")[0]):
            return tuple(shlex.split(row["again"]))
    return ()


def run_unit(unit: int, *, names: tuple[str, ...], seeds: int, seconds: float) -> UnitResult:
    """Runs the mutant `names[unit]`."""
    mutant = next(each for each in all_mutants() if each.name == names[unit])
    return examine(mutant, seeds=seeds, seconds=seconds)


def run_all(mutants: Sequence[Mutant], *, seeds: int, seconds: float, options: Options) -> Report:
    """Runs the mutants and prints a table. A run of all mutants also writes the table to build/results."""
    names = tuple(mutant.name for mutant in mutants)
    complete = len(names) == len(all_mutants())
    if not complete:  # only complete runs are recorded
        options = replace(options, results=None)
    report = Campaign(
        "mutants",
        units=len(names),
        items=len(names),
        noun="mutants",
        run_unit=partial(run_unit, names=names, seeds=seeds, seconds=seconds),
        parameters={"mutants": " ".join(names), "seeds": seeds, "seconds": seconds},
        unit_deadline_s=seconds + _AGAIN_S + _MARGIN_S,
        code=CODE,
        options=replace(options, finds_max=len(names)),
    ).run()
    rows = [row for _, row in sorted(report.state.rows, key=lambda each: each[0])]
    print(f"\n{_table(rows)}", flush=True)
    if options.results is not None and report.state.units_done == len(names):
        options.results.mkdir(parents=True, exist_ok=True)
        (options.results / RESULTS_FILE).write_text(_csv(rows))
    return report


def _table(rows: Sequence[Mapping[str, str | int | float]]) -> str:
    shown = [{column: str(row[column]) for column in PRINTED_COLUMNS} for row in rows]
    widths = {column: max([len(column), *(len(row[column]) for row in shown)]) for column in PRINTED_COLUMNS}
    lines = [{column: column for column in PRINTED_COLUMNS}, *shown]
    return "\n".join(
        "  ".join(f"{line[column]:<{width}}" for column, width in widths.items()).rstrip() for line in lines
    )


def _csv(rows: Sequence[Mapping[str, str | int | float]]) -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, COLUMNS, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()
