"""Prints the results of an experiment of `raft-kv bench`, and writes its report: of one run, or of several seeds.

pandas is imported only inside functions, because the command line must load without it.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from raft_actors import analysis
from raft_actors.analysis import wording
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.exit_codes import OF_JUDGEMENT
from raft_actors.kv.cli import demo_steps
from raft_actors.kv.cli.bench_faults import PARAMETERS, Experiment, LeaderKills, Recorded, Sweep
from raft_actors.kv.cli.demo_run import VERDICTS
from raft_actors.kv.cli.options import Common, say

REPORT: Final = "report.html"
PACKAGES: Final = ("pandas", "pyarrow", "matplotlib")
WORST_FIRST: Final = (Judgement.ILLEGAL, Judgement.UNKNOWN, Judgement.OK)
PLOTTED: Final = ("fault", "status", "t_invoke", "t_return", "latency_ms", "server", "term", "error")
"""The columns of `ops` that the figure of a sweep needs."""

step: Final = partial(demo_steps.step, command="benchmark")


def require_analysis() -> None:
    """Raises `ClickException` if a package is missing. That must show before the experiment, and not after it.

    Imports nothing, so that the table does not wait for matplotlib, which only the report needs.
    """
    for name in PACKAGES:
        if find_spec(name) is None:
            raise click.ClickException(f"The analysis needs {name}: pip install {' '.join(PACKAGES)}.")


def show_results(common: Common, experiment: Experiment, recorded: Recorded) -> int:
    """Prints the results of one run, and writes its report. Returns the exit code: 1 after Ctrl-C, else that of
    `raft-analysis check`. If a fault had no effect, raises `ClickException` after the results."""
    with step("analysing the recorded run"):
        analysis.close_run(recorded.path)
        run = analysis.load_run(recorded.path)
        table, warnings = experiment.results(run)
        _show_table(common, table, wording.table(table))
        _explain(common, *warnings, experiment.note, _failures(*_count_failures(run)))
        for sentence in run.gaps:
            say(f"Warning: {sentence}.")
        verdict = analysis.check_run(run)
        _explain(common, VERDICTS[verdict.judgement], *verdict.limits)
        analysis.write_report(run, verdict, recorded.path / REPORT)
        _explain(common, f"Report: {recorded.path / REPORT}")
    if recorded.ineffective is not None:
        raise click.ClickException(recorded.ineffective)
    return OF_JUDGEMENT[verdict.judgement.value] if recorded.is_complete else 1


class SeedResults(NamedTuple):
    """The analysis of one of several seeds. It is small, because it leaves the process that has simulated the seed."""

    seed: int
    command: str
    """Repeats this seed alone."""
    table: Any
    plotted: Any
    """What the figure needs: the `unavailability` of kills, or a sweep's run with nothing but some columns of `ops`."""
    failures: tuple[int, int]
    """How many operations failed, and of how many."""
    warnings: list[str]
    judgement: Judgement
    ineffective: str | None


def analyse_seed(experiment: Experiment, recorded: Recorded, seed: int, command: str) -> SeedResults:
    analysis.close_run(recorded.path)
    run = analysis.load_run(recorded.path)
    table, warnings = experiment.results(run)
    plotted: Any
    if isinstance(experiment, LeaderKills):
        plotted = analysis.unavailability(run)
    else:
        unused = {name: getattr(run, name)[:0].copy() for name in ("rpcs", "events", "samples", "logs")}
        plotted = replace(run, ops=run.ops[list(PLOTTED)], **unused)
    warnings += [*wording.warning_lines(table), *(f"Warning: {sentence}." for sentence in run.gaps)]
    verdict = analysis.check_run(run)
    warnings += verdict.limits
    return SeedResults(
        seed, command, table, plotted, _count_failures(run), warnings, verdict.judgement, recorded.ineffective
    )


def show_seeds(
    common: Common, experiment: Experiment, seeds: Sequence[SeedResults], planned: int, command: str, folder: Path
) -> int:
    """Like `show_results`, for the median and the range of several seeds. The worst seed decides the exit code, which
    is 1 if there are fewer seeds than `planned`."""
    from raft_actors.analysis.plots.seeds_report import write_seeds_report
    from raft_actors.analysis.stats.seeds import table_of_seeds, with_ranges

    table = table_of_seeds([each.table for each in seeds])
    _show_table(common, table, wording.table(with_ranges(table)))
    failed, count = map(sum, zip(*(each.failures for each in seeds), strict=True))
    notes = [
        f"The median of {wording.counted(len(seeds), 'seed')}, and in brackets their range, if they differ.",
        experiment.note,
        _failures(failed, count),
        *(f"Seed {each.seed}: {warning}" for each in seeds for warning in each.warnings),
        *(f"Seed {each.seed}: {each.ineffective}" for each in seeds if each.ineffective is not None),
    ]
    if missing := planned - len(seeds):
        notes.insert(0, f"Warning: {missing} of the {planned} seeds did not end, and the worst may be among them.")
    worst = min(seeds, key=lambda each: WORST_FIRST.index(each.judgement))
    verdict = _verdict_of_seeds(seeds, worst)
    _explain(common, *notes, verdict)
    rows = [{"seed": each.seed, "failed": each.failures[0], "check": each.judgement.value} for each in seeds]
    plot = partial(_plot_seeds, experiment, {each.seed: each.plotted for each in seeds})
    write_seeds_report(folder / REPORT, command, (worst.judgement, verdict), plot, table, " ".join(notes), rows)
    _explain(common, f"Report: {folder / REPORT}")
    for each in seeds:
        if each.ineffective is not None:
            raise click.ClickException(f"With seed {each.seed}, {each.ineffective}")
    return 1 if missing else OF_JUDGEMENT[worst.judgement.value]


def _verdict_of_seeds(seeds: Sequence[SeedResults], worst: SeedResults) -> str:
    if worst.judgement is Judgement.OK:
        return "The history of each seed is linearizable."
    which = ", ".join(str(each.seed) for each in seeds if each.judgement is worst.judgement)
    return f"Seed {which}: {VERDICTS[worst.judgement]} For the report of seed {worst.seed}, run: {worst.command}"


def _plot_seeds(experiment: Experiment, plotted: dict[int, Any]) -> Any:
    from raft_actors.analysis.plots.seeds_report import plot_costs

    if isinstance(experiment, LeaderKills):
        return plot_costs(plotted)
    assert isinstance(experiment, Sweep), "--chaos takes one seed"
    swept = "drop" if len(experiment.shares) >= len(experiment.delays_ms) else "delay_ms"
    return analysis.plot_sweep(analysis.concat(plotted, names=["seed"]), PARAMETERS[swept])


def _count_failures(run: analysis.Run) -> tuple[int, int]:
    from raft_actors.analysis.stats.failures import is_failure
    from raft_actors.analysis.stats.faults import measured_ops

    has_failed = is_failure(measured_ops(run))
    return int(has_failed.sum()), len(has_failed)


def _failures(failed: int, count: int) -> str:
    return f"{failed:,} of {count:,} operations failed ({wording.percent(failed / max(1, count))})."


def _show_table(common: Common, table: Any, text: str) -> None:
    if common.format == "table":
        click.echo(f"\n{text}\n")
    else:
        common.show(json.loads(table.to_json(orient="records")), list(table.columns))


def _explain(common: Common, *lines: str) -> None:
    """Prints text for people. It goes to stderr if a script reads stdout."""
    click.echo("\n".join(lines), err=common.format != "table")
