"""Prints the results of an experiment of `raft-kv bench`, and writes its report: of one run, or of several seeds.

pandas is imported only inside functions, because the command line must load without it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from raft_actors import analysis
from raft_actors.analysis import wording
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.exit_codes import OF_JUDGEMENT
from raft_actors.analysis.extra import require_packages
from raft_actors.analysis.replay import REPLAY
from raft_actors.kv.cli import demo_steps
from raft_actors.kv.cli.bench_faults import PARAMETERS, Experiment, LeaderKills, Recorded, Setup, Sweep
from raft_actors.kv.cli.demo_run import VERDICTS
from raft_actors.kv.cli.options import Common, say

REPORT: Final = "report.html"
WORST_FIRST: Final = (Judgement.ILLEGAL, Judgement.UNKNOWN, Judgement.OK)
PLOTTED: Final = ("op", "fault", "status", "t_invoke", "t_return", "latency_ms", "server", "term", "error", "run_uid")
"""The columns of `ops` that the figure of a sweep needs."""

step: Final = partial(demo_steps.step, command="benchmark")


def require_analysis() -> None:
    """Raises `ClickException` if a package is missing or too old. That must show before the experiment.

    Imports nothing, so that the table does not wait for matplotlib, which only the report needs.
    """
    try:
        require_packages()
    except ImportError as missing:
        raise click.ClickException(str(missing)) from missing


def show_results(common: Common, experiment: Experiment, recorded: Recorded) -> int:
    """Prints the results of one run, and writes its report. Returns the exit code: 1 after Ctrl-C, else that of
    the linearizability check. If a fault had no effect, raises `ClickException` after the results."""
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
        run.replay(recorded.path / REPLAY)
        analysis.write_report(run, verdict, recorded.path / REPORT)
        _explain(common, f"Report: {recorded.path / REPORT}")
    if recorded.ineffective is not None:
        raise click.ClickException(recorded.ineffective)
    return OF_JUDGEMENT[verdict.judgement.value] if recorded.is_complete else 1


class SeedResults(NamedTuple):
    """The analysis of one of several seeds. It is small, because it leaves the process that has simulated the seed."""

    members: int
    seed: int
    command: str
    """Repeats this seed alone."""
    table: Any
    plotted: Any
    """What is pooled: the `unavailability` of kills, or a sweep's run with nothing but some columns of `ops`."""
    failures: tuple[int, int]
    """How many operations failed, and of how many."""
    warnings: list[str]
    judgement: Judgement
    ineffective: str | None
    is_complete: bool
    is_simulated: bool


def analyse_seed(experiment: Experiment, recorded: Recorded, setup: Setup) -> SeedResults:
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
        members=setup.members,
        seed=setup.seed,
        command=setup.command,
        table=table,
        plotted=plotted,
        failures=_count_failures(run),
        warnings=warnings,
        judgement=verdict.judgement,
        ineffective=recorded.ineffective,
        is_complete=recorded.is_complete,
        is_simulated=bool(run.meta.get("simulated")),
    )


def show_seeds(
    common: Common,
    experiment: Experiment,
    ended: Sequence[SeedResults],
    planned: Sequence[Setup],
    command: str,
    folder: Path,
    directory_of: Callable[[Setup], Path],
) -> int:
    """Like `show_results`, for several runs. The worst decides the exit code, which is 1 if one has not ended."""
    from raft_actors.analysis.plots.seeds_report import write_seeds_report
    from raft_actors.analysis.stats.confidence import RUNS_MIN
    from raft_actors.analysis.stats.seeds import table_of_seeds, with_ranges

    by = ["members"] if len({each.members for each in planned}) > 1 else []
    runs = sorted(ended, key=lambda each: (each.members, each.seed))
    plotted = {(each.members, each.seed) if by else each.seed: each.plotted for each in runs}
    seeds = wording.counted(len({each.seed for each in runs}), "seed")

    def name_of(run: SeedResults) -> str:
        return f"seed {run.seed} with {wording.counted(run.members, 'member')}" if by else f"seed {run.seed}"

    if isinstance(experiment, Sweep):
        table = experiment.table(analysis.concat(plotted, names=[*by, "seed"]), by)
        joined = f"Each row pools the operations of {seeds}."
        if len(runs) < RUNS_MIN * len({each.members for each in runs}):
            joined += f" With fewer than {RUNS_MIN} seeds, the intervals leave out how much runs differ."
    else:
        table = table_of_seeds([each.table.assign(members=each.members)[[*by, *each.table]] for each in runs])
        joined = f"The median of {seeds}, and in brackets their range, if they differ."
    _show_table(common, table, wording.table(with_ranges(table)))
    failed, count = map(sum, zip(*(each.failures for each in runs), strict=True))
    notes = [
        joined,
        experiment.note,
        _failures(failed, count),
        *(f"{name_of(each).capitalize()}: {warning}" for each in runs for warning in each.warnings),
        *(f"{name_of(each).capitalize()}: {each.ineffective}" for each in runs if each.ineffective is not None),
    ]
    if missing := len(planned) - sum(each.is_complete for each in runs):
        notes.insert(0, f"Warning: {missing} of the {len(planned)} runs did not end, and the worst may be among them.")
    worst = min(runs, key=lambda each: WORST_FIRST.index(each.judgement))
    verdict = "The history of each run is linearizable."
    if worst.judgement is not Judgement.OK:
        which = ", ".join(name_of(each) for each in runs if each.judgement is worst.judgement).capitalize()
        verdict = f"{which}: {VERDICTS[worst.judgement]} To repeat {name_of(worst)}, run: {worst.command}"
    _explain(common, *notes, verdict)
    rows = [
        {"members": each.members, "seed": each.seed, "failed": each.failures[0], "check": each.judgement.value}
        for each in runs
    ]
    plot = partial(_plot_seeds, experiment, plotted, [*by, "seed"], is_simulated=worst.is_simulated)
    subtitle = wording.simulated(each.seed for each in runs if each.is_simulated)
    replayed = directory_of(next(each for each in planned if (each.members, each.seed) == (worst.members, worst.seed)))
    analysis.load_run(replayed).replay(replayed / REPLAY)
    write_seeds_report(
        folder / REPORT, command, subtitle, (worst.judgement, verdict), plot, table, " ".join(notes), rows, replayed
    )
    _explain(common, f"Report: {folder / REPORT}")
    for each in runs:
        if each.ineffective is not None:
            raise click.ClickException(f"With {name_of(each)}, {each.ineffective}")
    return 1 if missing else OF_JUDGEMENT[worst.judgement.value]


def _plot_seeds(experiment: Experiment, plotted: dict[Any, Any], names: list[str], *, is_simulated: bool) -> Any:
    from raft_actors.analysis.plots.seeds_report import plot_costs

    if isinstance(experiment, LeaderKills):
        return plot_costs(plotted, names, is_simulated=is_simulated)
    assert isinstance(experiment, Sweep), "--chaos has one run"
    steps = {"drop": experiment.shares, "delay_ms": experiment.delays_ms, "rate": experiment.rates}
    swept = max(experiment.swept[::-1], key=lambda name: len(steps[name]))
    return analysis.plot_sweep(analysis.concat(plotted, names=names), PARAMETERS[swept])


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
