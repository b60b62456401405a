"""The command line of the benchmarks: `python -m benchmarks rivals|against|failover|...`.

Each benchmark starts its own Ray and store, and removes them afterwards. Results go to stdout, and progress to stderr.
A missed target is only printed. The exit code is 1 if a write was lost, and 2 if the measurement failed.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from pathlib import Path
from typing import Any, Final

import click
import ray
from ray.exceptions import RayError

from benchmarks import bad_networks, connections, crowds, features
from benchmarks import simulation as simulated
from benchmarks.addons.capacity import tables as capacity_tables
from benchmarks.addons.capacity.comparison import run_capacity
from benchmarks.addons.durable.comparison import (
    GOALS,
    base_rows,
    byte_rows,
    call_rows,
    cost_rows,
    goal_rows,
    measure_durable,
)
from benchmarks.addons.entities.comparison import PARTS, entity_figures, factor_rows, result_rows, run_entities
from benchmarks.against import cpu_rows, gain_rows, reached, run_against, running_sides
from benchmarks.archiving import local_s3, run_archive, run_day
from benchmarks.bad_networks import TRIALS
from benchmarks.busy import run_busy
from benchmarks.causes import run_explain_cost, run_on_ray, run_simulated
from benchmarks.coordination import run_coordination
from benchmarks.exploring import CRASHES, EXAMPLES, run_explore
from benchmarks.failover import run_failover
from benchmarks.idle import run_idle
from benchmarks.installs import NEED_LIBRARIES, install_and_restart
from benchmarks.intervals import run_intervals
from benchmarks.large_runs import (
    OPERATIONS,
    TEN_MILLION,
    run_analysis,
    run_checks,
    run_faults,
    run_once,
    run_scans,
    target_rows,
)
from benchmarks.lone_round import run_lone_round
from benchmarks.micro import run_micro, run_values
from benchmarks.publish import PUBLISHABLE
from benchmarks.recording_cost import run_observed_store, run_recording_cost
from benchmarks.rivals.comparison import COMPARED, ONLY_OURS, own_rows, rival_rows, run_rivals
from benchmarks.searches import BUGS
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import REPOSITORY, Run, Size, conditions, until_a_failure
from benchmarks.timed_out_writes import run_timeouts
from benchmarks.unsafe_rules import run_rules
from raft_actors import kv
from raft_actors.analysis.exit_codes import Question, Questions
from raft_actors.errors import RaftActorsError
from raft_actors.kv.cli.demo_setup import fresh_directory, ray_running
from raft_actors.kv.cli.render import rows_text
from tests.support.campaigns.results import RESULTS, publishing_hint
from tests.support.checkouts import BASE, commit_of, compared_trees
from tests.support.measuring.figures import MARKDOWN_HEAD, Figure, busy_cores, machine, markdown_row, table
from tests.support.measuring.stores import fresh_store

SIZE: Final = Size()
EXTENT: Final = simulated.Extent()
FAULTS_SHOWN: Final = 20


@click.group(cls=Questions, context_settings={"help_option_names": ["-h", "--help"], "terminal_width": 120})
@click.option("--no-install", is_flag=True, help="Install nothing into build/: use this Python and this PATH.")
@click.pass_context
def main(context: click.Context, /, no_install: bool) -> None:
    """Measure the store on this machine."""
    if context.invoked_subcommand in NEED_LIBRARIES and not no_install:
        install_and_restart(sys.argv[1:])
    busy_cores()


def _record_option(command: Callable[..., None]) -> Callable[..., None]:
    path = click.Path(dir_okay=False, path_type=Path)
    return click.option("--record", type=path, help="Append the figures to this file, as a row of a markdown table.")(
        command
    )


def _base_option(default: str | None = None) -> Callable[[Callable[..., None]], Callable[..., None]]:
    text = "Compare the working tree with this commit, or folder with a checkout. `make bench` passes BASE here."
    return click.option("--base", default=default, show_default=True, metavar="COMMIT", help=text)


def _sessions_option(command: Callable[..., None]) -> Callable[..., None]:
    text = "A JSON list of sessions, each a list of messages in OpenAI's chat format. Default: made-up sessions."
    return click.option("--sessions", type=click.Path(exists=True, dir_okay=False, path_type=Path), help=text)(command)


def _turn_options(
    shapes: Sequence[str], turns: int = SIZE.turns, seconds: float = SIZE.seconds
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    options = (
        click.option("--shape", "shapes", multiple=True, type=click.Choice(shapes), help="Only this one; repeatable."),
        click.option("--turns", default=turns, show_default=True, type=click.IntRange(1)),
        click.option("--seconds", default=seconds, show_default=True, type=click.FloatRange(0.1), help="A turn."),
    )
    return lambda command: reduce(lambda decorated, option: option(decorated), reversed(options), command)


@main.command(cls=Question)
@click.option("--seconds", default=30.0, show_default=True, type=click.FloatRange(min=1))
@_record_option
def idle(seconds: float, record: Path | None) -> None:
    """CPU time of a store that nobody uses, beside six Ray actors that do nothing."""
    with _store() as store:
        _report("idle", run_idle(store, seconds), record)


@main.command(cls=Question)
@_record_option
def coordination(record: Path | None) -> None:
    """Locks, watches, leases and queues beside what they are compared with; about 5 minutes."""
    with _store() as store:
        _report("coordination", run_coordination(store, _say), record)


@main.command("lone-round", cls=Question)
@click.option("--durable", is_flag=True, help="Call a durable counter instead.")
@_record_option
def lone_round(durable: bool, record: Path | None) -> None:
    """Measure the CPU time and wake-ups of a put by process, and with perf also by library; about 30 seconds."""
    with _store() as store:
        _report("lone round", run_lone_round(store, is_durable=durable), record)


@main.command(cls=Question)
@_base_option()
@click.option("--values", is_flag=True, help="Instead, whole calls with lists and arrays, on a store in memory.")
def micro(base: str | None, values: bool) -> None:
    """CPU time of each step of a put and a get, without Ray, network or disk."""
    with compared_trees(base) as trees:
        rows = run_values(trees, reached) if values else run_micro(trees)
    click.echo(f"Microseconds of CPU time:\n{_text(rows)}")


@main.command(cls=Question)
@_base_option()
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1))
@click.option("--only-start", is_flag=True, help="Only `kv.start`, with RAY_worker_niceness=0 and without.")
def busy(base: str | None, rounds: int, only_start: bool) -> None:
    """A put and an entity's call beside one busy process for each core, and their starts; about a minute."""
    with compared_trees(base) as trees:
        click.echo(_text(run_busy(trees, rounds, _say, only_start=only_start)))


@main.command(cls=Question)
@_base_option()
@click.option("--turns", default=3, show_default=True, type=click.IntRange(1))
@click.option(
    "--operations",
    default=OPERATIONS,
    show_default=True,
    type=click.IntRange(1000),
    help="Of the large run of puts and gets. The other runs of --checks have a third as many.",
)
@click.option("--checks", is_flag=True, help="Instead, check and report large runs; about 5 minutes with a base.")
@click.option("--scans", is_flag=True, help="Instead, check runs with many scans; about 2 minutes with a base.")
@click.option("--faults", is_flag=True, help="Instead, analyse runs with many faults; about 5 minutes with a base.")
@click.option("--timeouts", is_flag=True, help="Instead, check runs whose writes time out; about 15 minutes.")
@click.option("--base-budget", default=10.0, show_default=True, help="With --timeouts, the base's seconds for a check.")
@click.option("--ten-million", is_flag=True, help="Instead, load and check ten million operations once.")
def analysis(
    *,
    base: str | None,
    turns: int,
    operations: int,
    checks: bool,
    scans: bool,
    faults: bool,
    timeouts: bool,
    base_budget: float,
    ten_million: bool,
) -> None:
    """CPU time and memory of loading, summarising and reporting runs; about 2 minutes with a base."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the runs are removed
    if ten_million:
        click.echo(_text(run_once(REPOSITORY, TEN_MILLION, _say)))
        return
    are_equal: dict[str, bool] = {}
    with compared_trees(base) as trees:
        if timeouts:
            click.echo(_text(list(run_timeouts(trees, base_budget, _say))))
            click.echo("\nThe verdict, the CPU time of `check_run`, and by how much it has raised the peak of memory.")
            return
        if faults:
            figures, are_equal = run_faults(trees, turns, _say)
        elif scans:
            figures = run_scans(trees, turns, _say)
        else:
            figures = (run_checks if checks else run_analysis)(trees, operations, turns, _say)
    click.echo(_text(list(target_rows(figures, reached))))
    if different := [table for table, is_equal in are_equal.items() if not is_equal]:
        raise click.ClickException(f"These tables differ from the base's: {'; '.join(different)}.")
    if base is not None and faults:
        click.echo(f"All {len(are_equal)} tables equal the base's.")
    others = "the other runs have" if checks else "a third is"
    if not (faults or scans):
        click.echo(f"\nCPU time. {operations:,} puts and gets; {others} {operations // 3:,} operations.")


@main.command(cls=Question)
@click.option("--members", multiple=True, default=(3, 5), show_default=True, type=click.IntRange(3), help="Repeatable.")
@click.option("--seed", default=1000, show_default=True, help="The first seed.")
@click.option("--seeds", default=3, show_default=True, type=click.IntRange(1))
@click.option("--seconds", default=3.0, show_default=True, type=click.FloatRange(1), help="Of each fault.")
@click.option("--on-ray", is_flag=True, help="One caller on Ray, instead of the simulation.")
@_record_option
def causes(*, members: Sequence[int], seed: int, seeds: int, seconds: float, on_ray: bool, record: Path | None) -> None:
    """How often `analysis.explain` names the injected cause of a slow put; about 2 minutes."""
    for count in members:
        if on_ray:
            with _ray():
                _report("causes", list(run_on_ray(count, seed, seconds, _say)), record)
        else:
            _report("causes", list(run_simulated(count, range(seed, seed + seeds), seconds, _say)), record)


@main.command(cls=Question)
@click.option("--seed", default=73000, show_default=True, help="The first seed.")
@click.option("--seeds", default=40, show_default=True, type=click.IntRange(10))
@click.option("--requests-only", is_flag=True, help="Lose only requests, and no replies.")
@_record_option
def intervals(*, seed: int, seeds: int, requests_only: bool, record: Path | None) -> None:
    """How often the percentiles' confidence intervals hold, and what `analysis.compare` finds; about 5 CPU minutes."""
    _report("intervals", list(run_intervals(range(seed, seed + seeds), _say, requests_only=requests_only)), record)


@main.command(cls=Question)
@click.option(
    "--bug", "bugs", multiple=True, type=click.Choice([*BUGS, CRASHES, EXAMPLES]), help="Only this; repeatable."
)
@click.option("--seed", default=1000, show_default=True, help="The first seed.")
@click.option("--seeds", default=5, show_default=True, type=click.IntRange(1))
@click.option("--clean-runs", default=140, show_default=True, type=click.IntRange(1), help="Of each corrected program.")
@_base_option()
@_record_option
def explore(
    *, bugs: Sequence[str], seed: int, seeds: int, clean_runs: int, base: str | None, record: Path | None
) -> None:
    """How soon `explore` finds known bugs, how far it shrinks them, and its false alarms; about 20 minutes."""
    names, figures = bugs or [*BUGS, CRASHES, EXAMPLES], []
    with compared_trees(base) as trees:
        of_base = f" The base is {commit_of(trees[BASE])}." if BASE in trees else ""
        run = Run({}, f"{conditions(Size(turns=1))}.{of_base}")
        for figure in run_explore(names, range(seed, seed + seeds), clean_runs, trees.get(BASE), run.results, _say):
            figures.append(figure)
            _say(table([figure]))
            run.write(RESULTS / "explore.json")  # so that an interrupted run keeps its finished bugs
    _report("explore", figures, record)
    _keep("explore", run, [])


@main.command(cls=Question)
@click.option("--seed", default=1000, show_default=True, help="The first seed.")
@click.option("--seeds", default=10, show_default=True, type=click.IntRange(1))
@click.option("--clean-runs", default=75, show_default=True, type=click.IntRange(1), help="Of each safe rule.")
@_record_option
def rules(*, seed: int, seeds: int, clean_runs: int, record: Path | None) -> None:
    """How soon `explore` finds unsafe rules of Raft, and its false alarms with safe ones; about 4 minutes."""
    _report("rules", list(run_rules(range(seed, seed + seeds), clean_runs, _say)), record)


@main.command("explain-cost", cls=Question)
@click.option("--operations", default=1_000_000, show_default=True, type=click.IntRange(1000))
@_record_option
def explain_cost(operations: int, record: Path | None) -> None:
    """CPU time of `analysis.explain`, against that of loading the run; about 2 minutes."""
    _report("explain cost", list(run_explain_cost(operations, _say)), record)


@main.command("observed-store", cls=Question)
@click.option("--turns", default=15, show_default=True, type=click.IntRange(1))
@click.option("--seconds", default=1.0, show_default=True, type=click.FloatRange(0.1), help="A turn.")
@_record_option
def observed_store(turns: int, seconds: float, record: Path | None) -> None:
    """A store with faults and a recording against a plain store, in turns; about 2 minutes."""
    with _ray():
        _report("observed store", run_observed_store(turns, seconds, _say), record)


@main.command("recording-cost", cls=Question)
@click.option("--turns", default=15, show_default=True, type=click.IntRange(1))
@_record_option
def recording_cost(turns: int, record: Path | None) -> None:
    """CPU time that metrics and a recorded run add to a durable actor's call; about a minute."""
    with _ray():
        _report("recording cost", run_recording_cost(turns, _say), record)


@main.command("durable-actors", cls=Question)
@_base_option()
@click.option("--resume", is_flag=True, help="Add to the last run: its missing shapes, or each --shape.")
@_turn_options(list(GOALS))
def durable_actors(base: str | None, resume: bool, shapes: Sequence[str], **size: Any) -> None:
    """Durable actors beside a plain actor and hand-written checkpoints, in turns; about 12 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    path, began_s = RESULTS / "durable-actors.json", time.monotonic()
    run = (resume and Run.read(path)) or Run({}, f"{conditions(Size(**size))}.")
    chosen = [name for name in GOALS if name in (shapes or GOALS.keys() - run.results.keys())]
    with running_sides(base, SIZE.cpus) as sides, until_a_failure(_say):
        for number, name in enumerate(chosen, start=1):
            run.results[name] = measure_durable(name, sides, Size(**size))
            run.write(path)  # so that even a SIGKILL loses only one shape
            _say(f"{number} of {len(chosen)} after {time.monotonic() - began_s:.0f} s: {name}")
            for row in (row for rows in (goal_rows, base_rows) for row in rows({name: run.results[name]})):
                _say(f"    {row['times as fast']} times as fast as {row['against']}: {row['reached']}")
    tables = (_text(rows(run.results)) for rows in (call_rows, cost_rows, byte_rows, base_rows, goal_rows))
    click.echo("\n\n".join(["\nCalls per second:", *filter(None, tables), run.conditions]))
    _keep("durable-actors", run, chosen)


@main.command(cls=Question)
@_base_option()
@_turn_options(PARTS)
@click.option(
    "--sleeping", "keys", default=100_000, show_default=True, type=click.IntRange(1), help="Entities with a timer."
)
def entities(base: str | None, shapes: Sequence[str], **size: Any) -> None:
    """The memory, speed, quota and start of entities, beside durable actors and a plain actor, in turns."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    chosen = [part for part in PARTS if part in (shapes or PARTS)]
    run = run_entities(base, chosen, Size(**size), _say)
    if figures := entity_figures(run.results, size["keys"]):
        click.echo(f"\n{table(figures)}")
    for rows in filter(None, (result_rows(run.results), factor_rows(run.results))):
        click.echo(f"\n{_text(rows)}")
    click.echo(f"\n{run.conditions}")
    _keep("entities", run, chosen)


@main.command(cls=Question)
@_base_option()
@_sessions_option
@click.option(
    "--shape", "shapes", multiple=True, type=click.Choice(capacity_tables.PARTS), help="Only this one; repeatable."
)
@click.option("--turns", default=5, show_default=True, type=click.IntRange(1))
def capacity(base: str | None, sessions: Path | None, shapes: Sequence[str], turns: int) -> None:
    """How many sessions of an agent fit into 1 GiB, and what their turns, snapshots and timers cost, in turns."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    chosen = [part for part in capacity_tables.PARTS if not shapes or part in shapes]
    if base is None and "base-service" in chosen:
        chosen.remove("base-service")
    run = run_capacity(base, chosen, sessions, turns, _say)
    rows = capacity_tables.result_rows if base is None else capacity_tables.target_rows
    click.echo(f"\n{_text(rows(run.results))}\n\n{run.conditions}")
    _keep("capacity", run, chosen)


@main.command("large-restart", cls=Question)
@_sessions_option
@click.option("--count", default=1_000_000, show_default=True, type=click.IntRange(1000), help="Sessions to store.")
def large_restart(sessions: Path | None, count: int) -> None:
    """One member stores a million sessions with their timers, and restarts."""
    from benchmarks.addons.capacity.large import run_restart  # needs pydantic-ai

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the data is removed
    _report_steps("large-restart", run_restart(count, sessions, _say))


@main.command("large-replace", cls=Question)
@_sessions_option
@click.option("--gib", default=2.0, show_default=True, type=click.FloatRange(0.01), help="GiB of sessions to store.")
def large_replace(sessions: Path | None, gib: float) -> None:
    """Three members store 2 GiB of sessions, and one of them is replaced under load."""
    from benchmarks.addons.capacity.large import run_replacement  # needs pydantic-ai

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the data is removed
    _report_steps("large-replace", run_replacement(gib, sessions, _say))


@main.command(cls=Question)
@click.option("--keys", default=1_000_000, show_default=True, type=click.IntRange(1), help="Of the large store.")
@click.option("--turns", default=7, show_default=True, type=click.IntRange(1))
@click.option("--seconds", default=5.0, show_default=True, type=click.FloatRange(0.1), help="A turn of puts.")
@_base_option()
@click.option("--day-only", is_flag=True, help="Only a day of small puts to a large store, and the restore after it.")
@_record_option
def archive(keys: int, turns: int, seconds: float, base: str | None, day_only: bool, record: Path | None) -> None:
    """What a storage_path costs, with an S3 server on this machine; about 15 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    figures = []
    if not day_only:
        with local_s3() as server, _ray():
            figures = run_archive(server, keys, turns, seconds, _say)
    _report("archive", figures + run_day(base, _say), record)


@main.command(cls=Question)
@_base_option(default="HEAD~1")
@_turn_options(list(SHAPES))
@click.option("--keys", default=SIZE.keys, show_default=True, type=click.IntRange(1), help="Of the restart.")
@click.option("--cpus", default=SIZE.cpus, show_default=True, type=click.IntRange(1), help="Of each side's Ray.")
def against(base: str, shapes: Sequence[str], keys: int, **size: Any) -> None:
    """The store of the working tree against the store of the base, in turns; about 10 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    chosen = [name for name in SHAPES if name in (shapes or SHAPES)]
    run = run_against(base, chosen, Size(keys=keys, **size), _say)
    click.echo(f"\n{_text(gain_rows(run.results))}")
    if rows := cpu_rows(run.results):
        click.echo(f"\nMicroseconds of CPU time for one operation:\n{_text(rows)}")
    click.echo(f"\n{run.conditions}")
    _keep("against", run, chosen)


@main.command("crowds", cls=Question)
@_base_option(default="HEAD~1")
@_turn_options(crowds.NAMES, turns=5)
def many_callers(base: str, shapes: Sequence[str], **size: Any) -> None:
    """Many blocking callers of the working tree against those of the base, in turns; about 9 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    chosen = [name for name in crowds.NAMES if name in (shapes or crowds.NAMES)]
    run = crowds.run_crowds(base, chosen, Size(**size), _say)
    click.echo(f"\n{_text(crowds.target_rows(run.results))}\n\nRates are operations a second. {run.conditions}")
    _keep("crowds", run, chosen)


@main.command("connections", cls=Question)
@_base_option(default="HEAD~1")
@_turn_options(list(connections.ROWS), turns=15, seconds=0.5)
def routes(base: str, shapes: Sequence[str], **size: Any) -> None:
    """Far and near callers of the working tree against those of the base and of etcd, in turns; about 11 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    chosen = [name for name in connections.ROWS if name in (shapes or connections.ROWS)]
    run = connections.run_connections(base, chosen, Size(**size), _say)
    click.echo(f"\n{_text(connections.target_rows(run.results))}\n\nRates are operations a second. {run.conditions}")
    _keep("connections", run, chosen)


@main.command(cls=Question)
@_turn_options(COMPARED + ONLY_OURS)
def rivals(shapes: Sequence[str], turns: int, seconds: float) -> None:
    """The store beside a plain Ray actor, etcd, redis and PySyncObj, in turns; about 10 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the side ends, too
    chosen = [name for name in SHAPES if name in (shapes or COMPARED + ONLY_OURS)]
    run = run_rivals(chosen, Size(turns=turns, seconds=seconds), _say)
    click.echo(f"\n{_text(rival_rows(run.results))}\n\n{_text(own_rows(run.results))}\n\n{run.conditions}")
    _keep("rivals", run, chosen)


@main.command(cls=Question)
@click.option("--kills", default=10, show_default=True, type=click.IntRange(1))
@_record_option
@click.pass_context
def failover(context: click.Context, /, kills: int, record: Path | None) -> None:
    """From the leader's SIGKILL to the first acknowledged put that was invoked after it."""
    with _store() as store:
        result = run_failover(store, kills, _say)
        _report("failover", result.figures, record)
    for key in result.lost[:FAULTS_SHOWN]:
        click.echo(f"LOST {key}")
    context.exit(1 if result.lost else 0)


@main.command(cls=Question)
@click.option("--shape", "shapes", multiple=True, type=click.Choice(simulated.PARTS), help="Only this one; repeatable.")
@click.option("--kills", default=EXTENT.kills, show_default=True, type=click.IntRange(2))
@click.option("--seconds", default=EXTENT.seconds, show_default=True, type=click.FloatRange(1), help="A step.")
@click.option("--seeds", default=EXTENT.seeds, show_default=True, type=click.IntRange(2))
@click.option("--members", default=EXTENT.members, show_default=True, type=click.IntRange(3))
def simulation(shapes: Sequence[str], **extent: Any) -> None:
    """The experiments of `raft-kv bench`, simulated and on Ray: their speed and their results; about 15 minutes."""
    chosen = [part for part in simulated.PARTS if part in (shapes or simulated.PARTS)]
    run = simulated.run_simulation(chosen, simulated.Extent(**extent), _say)
    tables = (_text(rows(run.results)) for rows in (simulated.speed_rows, simulated.kill_rows, simulated.sweep_rows))
    click.echo("\n\n".join(["", *filter(None, [*tables, simulated.fit_advice(run.results)]), run.conditions]))
    _keep("simulation", run, chosen)


@main.command(cls=Question)
@click.option("--turns", default=5, show_default=True, type=click.IntRange(1))
@click.option("--count", default=500, show_default=True, type=click.IntRange(1), help="Tasks of one turn and shape.")
def serve(turns: int, count: int) -> None:
    """How many empty tasks a second Serve's task consumers on the store enqueue and run."""
    from benchmarks.addons.serve_tasks import run_serve  # needs Serve

    with _store() as store:
        _report("serve", run_serve(store.group, turns, count), None)


@main.command(cls=Question)
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(1))
def sim(rounds: int) -> None:
    """The speed and the profile of the tests' simulation."""
    subprocess.run([sys.executable, "-m", "tests.simulation.sim", "speed", f"--rounds={rounds}"], check=True)


@main.command("bad-networks", cls=Question)
@_base_option()
@click.option("--shape", "shapes", multiple=True, type=click.Choice(list(TRIALS)), help="Only this one; repeatable.")
@click.option("--seeds", default=5, show_default=True, type=click.IntRange(1), help="On Ray: turns.")
@click.option("--seconds", default=20.0, show_default=True, type=click.FloatRange(1), help="Of each load on Ray.")
def networks(base: str | None, shapes: Sequence[str], seeds: int, seconds: float) -> None:
    """The client under loss, distance and overload, simulated; about 8 minutes a tree. --shape=ray: on Ray."""
    chosen = shapes or [name for name in TRIALS if name not in bad_networks.ON_RAY]
    with compared_trees(base) as trees:
        run = bad_networks.run_bad_networks(trees, chosen, seeds, seconds, _say)
    click.echo(f"\n{_text(bad_networks.target_rows(run.results))}\n\n{run.conditions}")
    _keep("bad-networks", run, chosen)


@main.command("features", cls=Question)
@click.option("--shape", "shapes", multiple=True, type=click.Choice(features.NAMES), help="Only this one; repeatable.")
@click.option("--seeds", default=1, show_default=True, type=click.IntRange(1), help="Of the simulations with loss.")
def feature_gaps(shapes: Sequence[str], seeds: int) -> None:
    """Each feature against the plain puts and gets that it needs, worst first, without Ray; about 3 minutes."""
    click.echo(f"\n{_text(features.gap_rows(features.run_features(shapes or features.NAMES, seeds, _say)))}")


@contextmanager
def _store() -> Iterator[kv.Client]:
    """Starts a store for one benchmark, and turns errors into one-line messages."""
    with _ray(), fresh_store("bench") as store:
        yield store


@contextmanager
def _ray() -> Iterator[None]:
    try:
        with ray_running(None):
            yield
    except (RaftActorsError, RayError) as error:
        raise click.ClickException(str(error)) from error


def _report(what: str, figures: Sequence[Figure], record: Path | None) -> None:
    directory = fresh_directory("fsync")
    try:
        facts = machine(directory, ray.__version__)
    finally:
        directory.rmdir()
    click.echo(f"\n{table(figures)}\n\n{', '.join(facts.values())}\n")
    if record is not None:
        record.parent.mkdir(parents=True, exist_ok=True)
        with record.open("a", encoding="utf-8") as file:
            if file.tell() == 0:
                file.write(MARKDOWN_HEAD)
            file.write(markdown_row(what, figures, facts) + "\n")


def _report_steps(name: str, run: Run) -> None:
    click.echo(f"\n{_text(capacity_tables.step_rows(run.results['steps']))}\n\n{run.conditions}")
    _keep(name, run, ["steps"])


def _keep(name: str, run: Run, chosen: Sequence[str]) -> None:
    """Saves the results of all turns."""
    run.write(path := RESULTS / f"{name}.json")
    _say(publishing_hint(path) if path.name in PUBLISHABLE else f"all turns: {path}")
    if missing := [shape for shape in chosen if shape not in run.results]:
        raise click.ClickException(f"not measured: {' '.join(missing)}")


def _text(rows: Sequence[dict[str, str]]) -> str:
    return rows_text(rows, "table", list(rows[0])) if rows else ""


def _say(sentence: str) -> None:
    click.echo(sentence, err=True)


if __name__ == "__main__":
    main(prog_name="python -m benchmarks")
