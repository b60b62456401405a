"""`raft-analysis`, the same as `python -m raft_actors.analysis`: analyzes recorded runs from a shell.

A *run* is the directory of operations and events that a store records if it is started with `record_dir`. Data goes to
stdout, messages to stderr, and a failure has a nonzero exit code.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import yaml  # type: ignore[import-untyped]

from raft_actors import analysis
from raft_actors._version import __version__
from raft_actors.analysis import wording
from raft_actors.analysis.checker.search import MEMORY_BUDGET_MB
from raft_actors.analysis.exit_codes import OF_JUDGEMENT, Question, Questions, preserve_exit_code
from raft_actors.analysis.replay import REPLAY
from raft_actors.analysis.terminal import echo, escaping_errors, printable, progress_bar
from raft_actors.common import checks
from raft_actors.common.checks import TIME_LIMIT
from raft_actors.common.command_line import LocalPath, Seconds
from raft_actors.errors import ConfigError, RunError
from raft_actors.recording.files import replacing
from raft_actors.recording.schema import PARTS_SINCE_FORMAT

if TYPE_CHECKING:  # pandas is optional: without it, a command must still be able to say that it is missing
    import pandas as pd

FORMATS: Final = ("table", "json", "yaml")
ACTOR_TABLES: Final = {"call_times": "time of calls", "attribute_writes": "bytes written", "actor_crashes": "crashes"}
"""The functions whose tables `summary` shows, each with its title."""
ACTOR_ROWS_MAX: Final = 20
FIGURES_MAX: Final = 10
HEADLINE: Final = ("name", "cluster_size", "cpu_count", "fsync", "host", "complete")
"""The entries of the run's metadata that `summary` shows first."""
SIMULATED_HEADLINE: Final = ("name", "cluster_size", "simulated", "seed", "complete")
RUN: Final = click.argument("run", type=LocalPath(path_type=Path))
MOMENT: Final = Seconds(checks.number("seconds since the run began, at least 0", lambda s: 0 <= s < math.inf))


TIME_BUDGET: Final = click.option(
    "--time-budget",
    default=60.0,
    type=Seconds(TIME_LIMIT),
    help="Stop the linearizability check after this many seconds in total. The result is then UNKNOWN.",
)
MEMORY_BUDGET: Final = click.option(
    "--memory-budget",
    default=MEMORY_BUDGET_MB,
    type=click.IntRange(1),
    metavar="MB",
    help="Megabytes of memory that the linearizability check may use for one key. Beyond that, the result is UNKNOWN.",
)
SPANS: Final = click.option(
    "--spans",
    is_flag=True,
    help="Cover the spans in place of the operations: whole calls such as acquire, and the blocks of store.span.",
)
FORMAT: Final = click.option(
    "--format",
    "output",
    type=click.Choice(FORMATS),
    default="table",
    help="Output format: a table for people, or JSON or YAML for scripts.",
)


@click.group(cls=Questions, context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.version_option(__version__, prog_name="raft-analysis")
def main() -> None:
    """Analyze a recorded run of a raft-actors store.

    A run is a directory with a store's recorded operations and events. `raft-kv start --record-dir DIR` and `raft-kv
    demo` record runs. In place of a run, every command takes a folder of runs, such as DIR, and reads the newest.
    """


@main.command("summary")
@RUN
@FORMAT
@click.option(
    "--by",
    multiple=True,
    default=("op",),
    metavar="COLUMN",
    help="Group the operations by this column of the run's `ops` table, such as op or client; or by phase, by "
    "fault, or by a parameter such as drop_request. Repeat the option to group by several columns.",
)
@SPANS
@escaping_errors()
def summary_command(run: Path, output: str, by: tuple[str, ...], spans: bool) -> None:
    """Show the throughput and latency of a run.

    RUN is the directory of a recorded run. The command also shows, for each change of leader, how long writes or reads
    got no response. For durable actors it shows the time of each method, the bytes of each attribute, and each crash.
    """
    with _rejecting_bad_input(has_by=True):
        loaded = analysis.load_run(run)
        table = analysis.summary(_spans_of(loaded) if spans else loaded, list(dict.fromkeys(by)))
        gaps = analysis.leader_gaps(loaded)
    _warn_about(loaded)
    _note_stopped_members(output, loaded)
    shown = SIMULATED_HEADLINE if loaded.meta.get("simulated") else HEADLINE
    headline = {name: loaded.meta.get(name) for name in shown}
    # The tables on durable actors that have rows, by the name of the function that computes each.
    actors = {name: rows for name in ACTOR_TABLES if len(rows := getattr(analysis, name)(loaded))}
    if output == "table" and table["failed_share"].any():
        click.echo(wording.RANKED_NOTE)
    if output == "table" and len(loaded.faults) and "fault" not in by:
        click.echo(f"The run has {wording.counted(len(loaded.faults), 'fault')}. --by fault shows the cost.")
    if output == "table" and table["p50_low_ms"].count():
        click.echo(wording.INTERVALS_NOTE)
    table = wording.as_called(table) if output == "table" and not spans else table
    click.echo(_render_summary(output, headline, table, gaps, actors))


@main.command("explain")
@RUN
@FORMAT
@click.option(
    "--by",
    multiple=True,
    metavar="COLUMN",
    help="Group the operations by this column, as in `summary`. [default: fault if the faults changed, else op]",
)
@escaping_errors()
def explain_command(run: Path, output: str, by: tuple[str, ...]) -> None:
    """Show why the operations of a run were slow.

    RUN is the directory of a recorded run. The command shows what the median and the tail of the latency are made of,
    and then the slowest operations and spans, each with its cause.
    """
    with _rejecting_bad_input(has_by=True):
        loaded = analysis.load_run(run)
        from raft_actors.analysis.run import with_cache  # noqa: PLC0415 - it needs pandas
        from raft_actors.analysis.stats import parts  # noqa: PLC0415

        loaded = with_cache(loaded)
        slowest, spans = parts.slowest_operations(loaded), parts.slowest_spans(loaded)
        table = parts.breakdown(loaded, by or parts.default_grouping(loaded)).drop(columns="baseline")
    _note_simulation(loaded)
    _warn_about(loaded)
    if output != "table":
        tables = {"breakdown": table, "slowest": slowest} | ({"slowest_spans": spans} if len(spans) else {})
        click.echo(_dump(output, {name: _plain_rows(rows) for name, rows in tables.items()}))
        return
    click.echo("What the median (near p50) and the tail (the slowest 1 %) are made of; parts below 1 % are left out\n")
    echo(*parts.breakdown_lines(table))
    click.echo(f"\nThe slowest operations\n\n{_text(slowest.drop(columns='why'), 'none')}\n")
    echo(*parts.meanings(slowest["cause"]))
    if len(spans):
        click.echo(f"\nThe slowest spans\n\n{_text(spans.drop(columns='why'), 'none')}\n")
        echo(*parts.meanings(spans["cause"]))


@main.command("trace")
@RUN
@click.option("--start", type=MOMENT, help="Begin this many seconds after the run began.")
@click.option("--end", type=MOMENT, help="End this many seconds after the run began.")
@click.option(
    "--output",
    type=LocalPath(path_type=Path, dir_okay=False),
    help="Write the trace to this file. [default: RUN/trace.json]",
)
@escaping_errors()
def trace_command(run: Path, start: float | None, end: float | None, output: Path | None) -> None:
    """Write a trace of a run for Perfetto.

    RUN is the directory of a recorded run. The trace nests the spans between --start and --end, their operations, and
    those operations' parts. Of more than 10,000 operations, the trace has those around the slowest one. The command
    prints the path of the file, which https://ui.perfetto.dev opens.
    """
    start, end = start or 0, math.inf if end is None else end
    if end < start:
        raise click.BadParameter("the window ends before it starts: pass a time after --start", param_hint="--end")
    with _rejecting_bad_input():
        loaded = analysis.load_run(run)
        from raft_actors.analysis.stats import trace  # noqa: PLC0415 - it needs pandas

        in_window = trace.operations_between(loaded, start, end)
        if in_window.empty:
            raise click.ClickException("The run has no operation in this window. Widen it with --start and --end.")
        ops = trace.around_the_slowest(in_window)
        text = json.dumps({"traceEvents": list(trace.trace_events(loaded, ops))}, separators=(",", ":"))
        path = output or loaded.path / "trace.json"
        with replacing(path, "w") as file:
            file.write(text)
    _note_simulation(loaded)
    if len(ops) < len(in_window):
        kept = f"the {len(ops):,} of {len(in_window):,} operations around the slowest one"
        echo(f"warning: the trace has only {kept}; choose others with --start and --end", err=True)
    echo(path)


@main.command("replay")
@RUN
@click.option("--start", type=MOMENT, help="Begin this many seconds after the run began.")
@click.option("--end", type=MOMENT, help="End this many seconds after the run began.")
@click.option("--at", type=MOMENT, help="Open the page at this time. [default: the first violation, if there is one]")
@click.option(
    "--output",
    type=LocalPath(path_type=Path, dir_okay=False),
    help=f"Write the page to this file. [default: RUN/{REPLAY}]",
)
@escaping_errors()
def replay_command(run: Path, start: float | None, end: float | None, at: float | None, output: Path | None) -> None:
    """Write a page that plays a run.

    RUN is the directory of a recorded run. The page shows the members' roles, messages and logs in motion, and is one
    file that works offline. Of a long run it has only a part, and says which. The command prints the page's path.
    """
    with _rejecting_bad_input():
        loaded = analysis.load_run(run)
        try:
            replay = loaded.replay(output or loaded.path / REPLAY, start_s=start, end_s=end, at_s=at)
        except ConfigError as error:
            raise click.UsageError(str(error)) from error
    echo(replay.path)


@main.command("check", cls=Question)
@RUN
@FORMAT
@TIME_BUDGET
@MEMORY_BUDGET
@click.option(
    "--figures",
    type=LocalPath(path_type=Path),
    help=f"Write a timeline image for each key that is not linearizable (at most {FIGURES_MAX}) to this directory.",
)
@click.option(
    "--export",
    type=LocalPath(dir_okay=False, allow_dash=True),
    help="Write the run's operations to this file as JSON lines, for the linearizability checker Porcupine.",
)
@click.pass_context
@escaping_errors()
def check_command(
    context: click.Context,
    run: Path,
    output: str,
    time_budget: float,
    memory_budget: int,
    figures: Path | None,
    export: str | None,
) -> None:
    """Check a run's linearizability, and Raft's safety.

    RUN is the directory of a recorded run. A run is linearizable if a single store that executes one operation at a
    time could have returned all the results that the clients saw. The second verdict is on the members' leaders and
    logs, by Figure 3 of the Raft paper.

    Exit code: 0 if both checks pass; 1 if either finds a violation; 2 after an error, such as a missing run; 3 if a
    check could not decide, for example within --time-budget and --memory-budget. A run of release 2.3 or earlier has no
    logs, so it needs only to be linearizable.
    """
    loaded, verdict = _load_and_check(run, time_budget, memory_budget)
    _note_simulation(loaded)
    of_raft = analysis.check_raft(loaded)
    code = OF_JUDGEMENT[verdict.judgement.value]
    has_logs = loaded.meta["format"] >= PARTS_SINCE_FORMAT
    if of_raft.violations or (has_logs and not code):
        code = OF_JUDGEMENT[of_raft.judgement.value]
    with preserve_exit_code(code):
        click.echo(_render_verdict(output, verdict, of_raft))
        _note_stopped_members(output, loaded)
        if export is not None:
            with nullcontext(sys.stdout) if export == "-" else replacing(export, "w") as file:
                count = analysis.write_porcupine(analysis.run_calls(loaded), file)
            click.echo(f"{count} operations exported", err=True)
        if figures is not None:
            _draw(verdict, figures)
    context.exit(code)


@main.command("report")
@RUN
@click.argument("other", required=False, type=LocalPath(path_type=Path))
@click.option(
    "--output",
    type=LocalPath(path_type=Path, dir_okay=False),
    help="Write the HTML report to this file. [default: RUN/report.html, or OTHER/comparison.html for two runs]",
)
@TIME_BUDGET
@MEMORY_BUDGET
@escaping_errors()
def report_command(run: Path, other: Path | None, output: Path | None, time_budget: float, memory_budget: int) -> None:
    """Write an HTML report on a run, or on two runs.

    RUN is the directory of a recorded run. The report has the results of `check`, charts and tables,
    in one file that can be read offline. If a second run OTHER is given, the report compares the speed of the two runs
    instead. The command prints the report's path.
    """
    with _rejecting_bad_input():
        if other is not None:
            first, second = analysis.load_run(run), analysis.load_run(other)
            path = output or second.path / "comparison.html"
            analysis.write_comparison(first, second, path)
        else:
            loaded, verdict = _load_and_check(run, time_budget, memory_budget)
            path = output or loaded.path / "report.html"
            analysis.write_report(loaded, verdict, path)
    echo(path)


@main.command("compare")
@click.argument("one", type=LocalPath(path_type=Path))
@click.argument("other", type=LocalPath(path_type=Path))
@FORMAT
@click.option(
    "--by",
    multiple=True,
    metavar="COLUMN",
    help="Group the operations by this column, as in `summary`. [default: op, and for two sweeps fault too]",
)
@SPANS
@escaping_errors()
def compare_command(one: Path, other: Path, output: str, by: tuple[str, ...], spans: bool) -> None:
    """Compare the speed of two runs.

    ONE and OTHER are directories of recorded runs. For each kind of operation, the command says whether OTHER was
    faster or slower than ONE, whether more operations failed, or whether the data cannot tell.
    """
    with _rejecting_bad_input(has_by=True):
        runs = {path: analysis.load_run(path) for path in (one, other)}
        first, second = (_spans_of(runs[path]) if spans else runs[path] for path in (one, other))
        table = analysis.compare(first, second, by=by or None)
    for run in runs.values():
        _note_simulation(run)
        _warn_about(run, f"{run.path}: ")
    if output == "table":
        table = table if spans else wording.as_called(table)
        click.echo(_text(table.drop(columns=["outage", "runs"]), "The two runs have no operations."))
        for outage in table["outage"].dropna().unique():
            echo(f"Note that {outage}.")
        if len(table) and not all(run.meta.get("simulated") for run in runs.values()):
            echo(wording.THESE_RUNS_NOTE)
    else:
        click.echo(_dump(output, {"differences": _plain_rows(table)}))


@contextmanager
def _rejecting_bad_input(*, has_by: bool = False) -> Iterator[None]:
    """Turns a bad run or file, or a missing package, into a message. With `has_by`, a ValueError is about --by."""
    try:
        yield
    except (RunError, ImportError, OSError) as error:
        raise click.ClickException(str(error)) from error
    except ValueError as error:
        if not has_by:
            raise
        raise click.BadParameter(str(error), param_hint="--by") from error


def _load_and_check(
    path: Path, time_budget_s: float, memory_budget_mb: int
) -> tuple[analysis.Run, analysis.RunVerdict]:
    """Loads and checks the run, with a progress bar on stderr. Returns the run and its verdict."""
    try:
        run = analysis.load_run(path)
        with progress_bar("checking keys") as show:
            return run, analysis.check_run(
                run, time_budget_s=time_budget_s, memory_budget_mb=memory_budget_mb, progress=show
            )
    except (RunError, ImportError) as error:
        raise click.ClickException(str(error)) from error
    except MemoryError:
        pass  # raise outside the handler: the traceback keeps all loaded data alive
    raise click.ClickException(
        "The linearizability check ran out of memory. Run it with more free memory, or with a lower --memory-budget."
    )


def _draw(verdict: analysis.RunVerdict, directory: Path) -> None:
    """Draws a timeline of each key that is not linearizable, and of the calls that contradict the write numbers."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if verdict.order.calls:
        path = directory / "illegal-numbers.png"
        analysis.save_timeline(verdict.order, path)
        echo(f"{verdict.order.fault:.200}: {path}", err=True)
    for number, key in enumerate(verdict.illegal[:FIGURES_MAX]):
        path = directory / f"illegal-{number}.png"
        analysis.save_timeline(key, path)
        echo(f"key {key.key!r:.80}: {path}", err=True)


def _render_verdict(output: str, verdict: analysis.RunVerdict, of_raft: analysis.RaftVerdict) -> str:
    """Renders the verdicts. The calls that have no order are listed even if a gap may explain them."""
    document = verdict.document()
    rows = verdict.failing_rows()
    if output == "table":
        counts = f"{wording.counted(document['calls'], 'call')} on {wording.counted(document['keys'], 'key')}"
        if not verdict.keys and document["judgement"] == "unknown":
            counts = "the run"
        verb = "is" if document["calls"] == 1 else "are"
        phrases = {"ok": f"{verb} linearizable", "illegal": f"{verb} not linearizable"}
        phrase = phrases.get(document["judgement"], "could not be decided")
        lines = [f"{document['judgement'].upper()}: {counts} {phrase}", *verdict.reasons, *verdict.limits]
        text = "\n".join(map(printable, lines))
        raft_lines = [f"{of_raft.judgement.name}: {wording.RAFT_SAFETY[of_raft.judgement.value]}"]
        raft_text = "\n".join(map(printable, [*raft_lines, *of_raft.reasons, *of_raft.limits]))
        return "\n\n".join([text, *([wording.printable_table(rows)] if len(rows) else []), raft_text])
    texts = {name: "string" for name, kind in rows.dtypes.items() if kind == "object"}
    return _dump(output, document | {"failing": _plain_rows(rows.astype(texts)), "raft": of_raft.document()})


def _note_simulation(run: analysis.Run) -> None:
    if run.meta.get("simulated"):
        echo(f"{run.path} was {wording.simulated([run.meta['seed']])}", err=True)


def _note_stopped_members(output: str, run: analysis.Run) -> None:
    from raft_actors.analysis.answers import stopped_members  # noqa: PLC0415 - it needs pandas

    for finding in stopped_members(run):
        click.secho(printable(finding.text), fg="red", err=output != "table")


def _spans_of(run: analysis.Run) -> pd.DataFrame:
    """Returns the spans with the columns that need their whole run, such as `phase`."""
    return analysis.concat({"run": run}, "spans")


def _warn_about(run: analysis.Run, prefix: str = "") -> None:
    sentences = run.gaps
    if bounds := run.meta.get("clock_bounds_ns"):
        agree_ms = max(bounds.values()) / 1e6
        sentences.append(
            f"the timestamps of {', '.join(bounds)} come from several machines, whose clocks agree to {agree_ms:.2f} ms"
        )
    for sentence in sentences:
        echo(f"warning: {prefix}{sentence}", err=True)


def _render_summary(
    output: str, headline: dict[str, Any], table: pd.DataFrame, gaps: pd.DataFrame, actors: dict[str, pd.DataFrame]
) -> str:
    """Renders the summary. The first leader replaced no other, so it is listed apart from the leader changes."""
    is_first = gaps["leader_before"].isna() | (gaps["t_leader"] < 0)  # elections before the run are no changes in it
    first_leader_rows = _plain_rows(gaps.loc[is_first, ["term", "leader_after", "t_leader"]].tail(1))
    changes = gaps[~is_first]
    if output == "table":
        facts = "   ".join(f"{name}: {'-' if value in (None, '') else value}" for name, value in headline.items())
        leaders = [
            f"first leader: member {row['leader_after']}, in term {row['term']}, {abs(row['t_leader']) / 1e9:.2f} s "
            f"{'before' if row['t_leader'] < 0 else 'after'} the run began"
            for row in first_leader_rows
        ]
        parts = [
            printable(facts),
            _text(table, "no operations"),
            *map(printable, leaders),
            "leader changes",
            _text(changes, "none"),
        ]
        for name, rows in actors.items():
            cut = f" (the first {ACTOR_ROWS_MAX} of {len(rows):,} rows)" if len(rows) > ACTOR_ROWS_MAX else ""
            parts += [f"durable actors: {ACTOR_TABLES[name]}{cut}", wording.table(rows.head(ACTOR_ROWS_MAX))]
        return "\n\n".join(parts)
    document = {
        "meta": headline,
        "summary": _plain_rows(table),
        "first_leader": first_leader_rows[0] if first_leader_rows else None,
    }
    return _dump(
        output, document | {"gaps": _plain_rows(changes)} | {name: _plain_rows(rows) for name, rows in actors.items()}
    )


def _dump(output: str, document: dict[str, Any]) -> str:
    if output == "yaml":
        text: str = yaml.safe_dump(document, sort_keys=False)
        return text.rstrip("\n")
    return json.dumps(document, indent=2)


def _text(frame: pd.DataFrame, if_empty: str) -> str:
    return if_empty if frame.empty else wording.table(frame)


def _plain_rows(frame: pd.DataFrame) -> list[dict[str, Any]]:
    """Returns the frame's rows as plain Python values, with None for missing values and NaN."""
    rows: list[dict[str, Any]] = json.loads(frame.to_json(orient="records", date_format="iso"))
    return rows


if __name__ == "__main__":
    main(prog_name="raft-analysis")
