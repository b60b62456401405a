"""`python -m tests.benchmarks quick|against|failover|...`: numbers of this machine, beside targets.

Here:   the command line of the benches: which one, how large, what is printed and kept.
Never:  measuring (the other modules).

Each starts a Ray and a store of three members of its own, and leaves nothing behind. Figures go to stdout, talk to
stderr. A target that is missed is printed; the exit code is 1 if something was lost, a leader changed, or a soak
found that logs or processes grow, and 2 if it could not be measured.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click
import ray
from ray.exceptions import RayError

from raft_actors import kv
from raft_actors.errors import RaftActorsError
from raft_actors.exit_codes import Question, Questions
from raft_actors.kv.cli.demo_setup import fresh_directory, ray_running
from raft_actors.kv.cli.render import rows_text
from tests.benchmarks.against import cpu_rows, gain_rows, run_against
from tests.benchmarks.coordination import run_coordination
from tests.benchmarks.costs import COLUMNS as COLUMNS_OF_COSTS
from tests.benchmarks.costs import draw as draw_costs
from tests.benchmarks.costs import run_costs
from tests.benchmarks.failover import run_failover
from tests.benchmarks.figures import MARKDOWN_HEAD, Figure, machine, markdown_row, table
from tests.benchmarks.idle import run_idle
from tests.benchmarks.processes import COLUMNS as COLUMNS_OF_PROCESSES
from tests.benchmarks.processes import draw as draw_processes
from tests.benchmarks.processes import run_processes
from tests.benchmarks.quick import QuickSize, run_quick
from tests.benchmarks.replace import run_replace
from tests.benchmarks.rivals.figure import draw
from tests.benchmarks.rivals.results import COLUMNS as COLUMNS_OF_RIVALS
from tests.benchmarks.rivals.results import markdown, read_rows
from tests.benchmarks.rivals.results import table as table_of_rivals
from tests.benchmarks.rivals.rounds import FULL, SHORT, run_rounds
from tests.benchmarks.shapes.table import SHAPES, TARGETS_BASE
from tests.benchmarks.shapes.turns import Size
from tests.benchmarks.snapshot import CONFIG as PAUSE_CONFIG
from tests.benchmarks.snapshot import growth, missing_memory, run_pause
from tests.benchmarks.soak import CONFIG as SOAK_CONFIG
from tests.benchmarks.soak import Load, Soak, run_soak
from tests.benchmarks.stores import fresh_store
from tests.benchmarks.suite import COLUMNS as COLUMNS_OF_SUITE
from tests.benchmarks.suite import run_suite
from tests.benchmarks.transfer import missing as missing_for_transfer
from tests.benchmarks.transfer import run_restart, run_transfer

QUICK: Final = QuickSize()
SIZE: Final = Size()
FAULTS_SHOWN: Final = 20
RESULTS: Final = Path("build/bench")


@click.group(cls=Questions, context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Measure the store on this machine."""


def _record_option(command: Callable[..., None]) -> Callable[..., None]:
    path = click.Path(dir_okay=False, path_type=Path)
    return click.option("--record", type=path, help="Append the figures to this file, as a row of a markdown table.")(
        command
    )


@main.command(cls=Question)
@click.option("--turns", default=QUICK.turns, show_default=True, type=click.IntRange(1))
@_record_option
def quick(turns: int, record: Path | None) -> None:
    """Puts and gets against one plain Ray actor, in turns."""
    with _store() as store:
        figures = run_quick(store, QuickSize(turns=turns), lambda done: _say(f"turn {done} of {turns}"))
        _report("quick", figures, record)


@main.command(cls=Question)
@click.option("--seconds", default=3.0, show_default=True, type=click.FloatRange(min=0, min_open=True), help="Of each.")
@click.option("--picture", type=click.Path(dir_okay=False, path_type=Path), help="Draw it, too.")
def processes(seconds: float, picture: Path | None) -> None:
    """CPU microseconds of a put in each process, by how many coroutines put."""
    with _store() as store:
        rows = run_processes(store, seconds)
    click.echo(rows_text(rows, "table", COLUMNS_OF_PROCESSES))
    if picture is not None:
        draw_processes(rows, picture)


@main.command(cls=Question)
@click.option("--seconds", default=3.0, show_default=True, type=click.FloatRange(min=0, min_open=True), help="Of each.")
@click.option("--picture", type=click.Path(dir_okay=False, path_type=Path), help="Draw it, too.")
def costs(seconds: float, picture: Path | None) -> None:
    """What a put costs with more members, with more keys, and with larger values; about 4 minutes."""
    with _ray():
        rows = run_costs(seconds, _say)
    click.echo(rows_text(rows, "table", COLUMNS_OF_COSTS))
    if picture is not None:
        draw_costs(rows, picture)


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


@main.command(cls=Question)
@click.argument("base", metavar="COMMIT")
@click.option("--shape", "shapes", multiple=True, type=click.Choice(list(SHAPES)), help="Only this one; repeatable.")
@click.option("--turns", default=SIZE.turns, show_default=True, type=click.IntRange(1))
@click.option("--seconds", default=SIZE.seconds, show_default=True, type=click.FloatRange(0.1), help="Of a turn.")
@click.option("--keys", default=SIZE.keys, show_default=True, type=click.IntRange(1), help="Of the restart.")
def against(base: str, shapes: Sequence[str], turns: int, seconds: float, keys: int) -> None:
    """The present files against another COMMIT, or a folder with a checkout, in turns; about 10 minutes."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the sides end, too
    chosen = [name for name in SHAPES if name in shapes or not shapes]
    results = run_against(base, chosen, Size(turns=turns, seconds=seconds, keys=keys), _say)
    click.echo(f"\nMust and aim refer to {TARGETS_BASE}.\n{_text(gain_rows(results))}")
    if rows := cpu_rows(results):
        click.echo(f"\nMicroseconds of CPU time for one operation:\n{_text(rows)}")


@main.command(cls=Question)
@click.argument("commit")
def suite(commit: str) -> None:
    """CPU time of `make test-all` at COMMIT, by part, summed over all processes."""
    click.echo(rows_text(run_suite(commit, _say), "table", COLUMNS_OF_SUITE))


@main.command(cls=Question)
@click.option("--rounds", default=5, show_default=True, type=click.IntRange(1))
@click.option("--seconds", default=2.0, show_default=True, type=click.FloatRange(min=0, min_open=True), help="Of each.")
@click.option("--full", is_flag=True, help="More callers, reads beside writes, larger values; goes on where it was.")
@click.option(
    "--results",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Go on in this file: turns that it holds are not repeated. [default: one in build/bench]",
)
@click.pass_context
def rivals(context: click.Context, /, rounds: int, seconds: float, full: bool, results: Path | None) -> None:
    """The store beside etcd, redis, PySyncObj and a plain Ray actor, in turns."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the rival that runs then ends, too
    if results is None:
        results = RESULTS / ("rivals-full.csv" if full else "rivals.csv")
        if not full:
            results.unlink(missing_ok=True)
    missing = run_rounds(rounds, seconds, FULL if full else SHORT, results, _say)
    measured = read_rows(results)
    click.echo(rows_text(table_of_rivals(measured), "table", COLUMNS_OF_RIVALS))
    for name, reason in missing.items():
        click.echo(f"{name}: {reason}")
    click.echo(f"\n{'; '.join(sorted({row.versions for row in measured}))}\n{results}")
    context.exit(0 if measured else 2)


@main.command(cls=Question)
@click.argument("results", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("picture", type=click.Path(dir_okay=False, path_type=Path))
def figure(results: Path, picture: Path) -> None:
    """RESULTS of `rivals` as a PICTURE, and on stdout as a table for a document."""
    measured = read_rows(results)
    draw(measured, picture)
    click.echo(markdown(table_of_rivals(measured)))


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
@click.option("--load", default="full", show_default=True, type=click.Choice(["idle", "full"]))
@click.option("--minutes", default=5.0, show_default=True, type=click.FloatRange(min=0, min_open=True))
@_record_option
@click.pass_context
def soak(context: click.Context, /, load: Load, minutes: float, record: Path | None) -> None:
    """No new leader, and no growth, while nothing fails. A run in which a member starved is repeated once."""
    result = _soak(load, minutes, record)
    if result.elections and result.is_starved:
        _say(f"a member's loop stood still for {result.stall_ms_max:.0f} ms: starved by the machine, so once more")
        result = _soak(load, minutes, record)
    context.exit(1 if any(figure.is_met is False for figure in result.figures) else 0)


@main.command("snapshot-pause", cls=Question)
@click.option("--keys", default="1000000,4000000", show_default=True, help="Numbers of keys, separated by commas.")
@_record_option
def snapshot_pause(keys: str, record: Path | None) -> None:
    """Stalls and gaps while every member takes a snapshot, and whether they grow with the state."""
    pauses = []
    for count in map(int, keys.split(",")):
        if (lack := missing_memory(count)) is not None:
            _say(f"skipped: {lack}")
            continue
        with _store(PAUSE_CONFIG) as store:
            pauses.append(run_pause(store, count, _say))
    figures = [figure for pause in pauses for figure in pause.figures]
    if len(pauses) > 1:
        figures.append(growth(pauses[0], pauses[-1]))
    _report("snapshot-pause", figures, record)


@main.command("snapshot-bench", cls=Question)
@click.option("--gib", default=1.0, show_default=True, type=click.FloatRange(min=0, min_open=True))
@click.option("--keys", default=1_000_000, show_default=True, type=click.IntRange(1), help="Of the restart.")
@_record_option
@click.pass_context
def snapshot_bench(context: click.Context, /, gib: float, keys: int, record: Path | None) -> None:
    """A state sent from node to node beside the service, against a plain actor; and a restart."""
    if (lack := missing_for_transfer(gib)) is not None:
        _say(f"skipped: {lack}")
        return
    try:
        transfer = run_transfer(gib, _say)
    except (RaftActorsError, RayError) as error:
        raise click.ClickException(str(error)) from error
    with _ray():
        restart = run_restart(keys, _say)
        _report("snapshot-bench", [*transfer.figures, *restart], record)
    context.exit(1 if transfer.elections else 0)


@main.command(cls=Question)
@_record_option
@click.pass_context
def replace(context: click.Context, /, record: Path | None) -> None:
    """A member killed with its disk removed, on three nodes, replaced unasked under load."""
    try:
        result = run_replace(_say)
    except (RaftActorsError, RayError) as error:
        raise click.ClickException(str(error)) from error
    with _ray():
        _report("replace", result.figures, record)
    for key in result.lost[:FAULTS_SHOWN]:
        click.echo(f"LOST {key}")
    context.exit(1 if result.lost else 0)


def _soak(load: Load, minutes: float, record: Path | None) -> Soak:
    with _store(SOAK_CONFIG) as store:
        result = run_soak(store, load, minutes, _say)
        _report(f"soak {load}", result.figures, record)
    if result.elections:
        cause = "starvation" if result.is_starved else "no member starved, so this is a fault"
        click.echo(f"{result.elections} elections: {cause} (longest stall {result.stall_ms_max:.0f} ms)")
    return result


@contextmanager
def _store(config: kv.Config | None = None) -> Iterator[kv.Client]:
    """A store for one bench; what its start refuses becomes one sentence."""
    with _ray(), fresh_store("bench", config=config) as store:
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


def _text(rows: Sequence[dict[str, str]]) -> str:
    return rows_text(rows, "table", list(rows[0]))


def _say(sentence: str) -> None:
    click.echo(sentence, err=True)


if __name__ == "__main__":
    main(prog_name="python -m tests.benchmarks")
