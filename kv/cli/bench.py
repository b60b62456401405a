"""`raft-kv bench`: measures a running store's throughput and latency, as seen from the machine that runs the command.

With a fault or several rates, the command runs an experiment on a store of its own instead (bench_faults.py): on
Ray (bench_ray.py) or in virtual time, once or repeatedly (bench_seeds.py). bench_load.py makes the load.

A step sends every operation that was due, so at too high a rate it lasts longer. With a list of rates, the column
`per_s` shows the rate reached. If a process stalls or the client falls behind its schedule, the step gets a `warning`:
stop other programs or lower the rate, and repeat it. A machine can also be slow without stalls, so include a step
without faults as a baseline.

With `--seeds` and `--kill-leader`, the table shows the seeds' median and range in place of confidence intervals. The
command exits with 1 if any seed is not linearizable or had a fault without effect, or else with 3 if any check is
undecided. After Ctrl-C or a failed seed, the command prints the finished seeds and exits with 1.

Stores on Ray run one after another. Simulated seeds that run as Ray tasks need nodes with the extra `analysis`. A
simulation has no real disks, so `--simulate` rejects `--data-dir`. In a replay, each step begins with the same keys,
and operations other than gets, puts, appends and deletes are left out. In JSON, columns such as `p99_low_ms` bound an
interval. With `--kill-leader` and `--seeds`, `p90_lowest` is the lowest p90 of any seed.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from raft_actors import kv
from raft_actors.analysis.stats.ranks import quantile
from raft_actors.analysis.wording import FAILED, OTHER_PROGRAMS, duration
from raft_actors.common.checks import number
from raft_actors.common.command_line import FOLDER, LocalPath, Seconds
from raft_actors.config import MEMBERS_MAX, RaftConfig
from raft_actors.errors import ConfigError, RunError
from raft_actors.kv.cli.bench_cpu import watching_other_programs
from raft_actors.kv.cli.bench_faults import KILLS_SNAPSHOT_LOG_BYTES, Chaos, Experiment, LeaderKills, Setup, Sweep
from raft_actors.kv.cli.bench_load import (
    OUTSTANDING_MAX,
    WORKLOADS,
    Measured,
    PlannedCall,
    keys_for,
    length_s,
    load,
    play,
    prepare_replay,
    recorded,
)
from raft_actors.kv.cli.options import Common, command_options, say
from raft_actors.network.names import shell_words

RATE_MAX: Final = 100_000
VALUE_BYTES_MAX: Final = 1_000_000
SECONDS_MAX: Final = 3600.0
QUANTILES: Final = {"p50_ms": 0.5, "p99_ms": 0.99, "max_ms": 1.0}
COLUMNS: Final = ("load", "operation", "per_s", *QUANTILES, "failed", "failed_share")
EXPERIMENT_OPTIONS: Final = frozenset(
    {"workloads", "rate", "seconds", "value_bytes", "drop", "delay", "kill_leader", "members", "raft", "timeout"}
) | {"chaos", "replay"}
REPLAYED_PREFIX: Final = "replay/"
DELAY_MS_MAX: Final = 10_000
KILLS_MAX: Final = 10_000
SEEDS_MAX: Final = 1_000
SEED_MAX: Final = 2**32 - 1
LOAD_S: Final = 3.0
STEP_S: Final = 20.0
EXPERIMENT_RATE: Final = 50.0
EXPERIMENT_WORKLOAD: Final = "ycsb-a"


def _list_of(
    convert: Callable[[str], float], is_valid: Callable[[float], bool], what: str
) -> Callable[..., list[float]]:
    """Returns an option's callback, which parses numbers that are separated by commas."""

    def parse(context: click.Context, parameter: click.Parameter, text: str | None) -> list[float]:
        with suppress(ValueError):
            numbers = [] if text is None else [convert(part) for part in text.split(",")]
            if all(map(is_valid, numbers)):
                return numbers
        raise click.BadParameter(f"give {what}", context, parameter)

    return parse


def _raft_settings(context: click.Context, parameter: click.Parameter, settings: Sequence[str]) -> dict[str, int]:
    values, names = {}, [field.name for field in fields(RaftConfig)]
    for name, _, text in (setting.partition("=") for setting in settings):
        if name not in names or not text.isdecimal():
            advice = f"give a field and a whole number, as in standby_delay_ms=0. The fields are {', '.join(names)}"
            raise click.BadParameter(advice, context, parameter)
        values[name] = int(text)
    try:
        RaftConfig(**values)
    except ConfigError as rejection:
        raise click.BadParameter(str(rejection), context, parameter) from None
    return values


@click.command()
@command_options
@click.option(
    "--workload",
    "workloads",
    multiple=True,
    type=click.Choice([*WORKLOADS]),
    help="Operations to measure: put (only writes), get (only reads) or ycsb-a (half of each). Repeat the option to "
    f"measure several workloads. [default: put and get; {EXPERIMENT_WORKLOAD} in a fault experiment]",
)
@click.option(
    "--outstanding",
    default=(1, 64),
    multiple=True,
    type=click.IntRange(1, OUTSTANDING_MAX),
    help="Number of operations to keep in flight at once. Repeat the option to measure several levels of concurrency.",
)
@click.option(
    "--rate",
    metavar="PER_S[,...]",
    callback=_list_of(float, lambda rate: 0 < rate <= RATE_MAX, f"rates above 0 and up to {RATE_MAX}, as in 50,200"),
    help="Send this many operations per second, however slowly the store responds. Overrides --outstanding. Several "
    f"rates, such as 100,400,1600, make an experiment with a step for each. [default: {EXPERIMENT_RATE:g} in an "
    "experiment]",
)
@click.option(
    "--replay",
    type=LocalPath(path_type=Path),
    help="Instead of a workload, replay the operations of a recorded run with their keys, timing and sizes. Keys that "
    "the run only found are written first. Give the run's directory, from `raft-kv start --record-dir`. In a fault "
    "experiment, the replay begins again when it ends, and a step lasts for one replay unless --seconds is given.",
)
@click.option(
    "--seconds",
    type=Seconds(number(f"above 0 and at most {SECONDS_MAX:,.0f}", lambda s: 0 < s <= SECONDS_MAX)),
    help="Seconds to measure each combination of workload and concurrency, or each step of an experiment. "
    f"[default: {LOAD_S:g}; {STEP_S:g} in an experiment]",
)
@click.option(
    "--value-bytes",
    default=100,
    type=click.IntRange(1, VALUE_BYTES_MAX),
    help="Size of each value that the benchmark writes, in bytes.",
)
@click.option(
    "--drop",
    metavar="SHARE[,...]",
    callback=_list_of(float, lambda share: 0 <= share <= 1, "shares from 0 to 1, separated by commas, as in 0,0.05"),
    help="Fault experiment: drop each of these shares of the requests and of the replies in turn, such as "
    "0,0.01,0.05,0.1. Whole calls are lost, not packets.",
)
@click.option(
    "--delay",
    metavar="MS[,...]",
    callback=_list_of(int, lambda ms: 0 <= ms <= DELAY_MS_MAX, f"whole milliseconds up to {DELAY_MS_MAX}, as in 0,10"),
    help="Fault experiment: delay each request and each reply by each of these times in turn, such as 0,5,20. That "
    "applies between the members, and between the client and the store.",
)
@click.option(
    "--kill-leader",
    metavar="N",
    type=click.IntRange(1, KILLS_MAX),
    help="Fault experiment: kill both of the leader's processes N times, each time when all members have caught up.",
)
@click.option(
    "--chaos",
    type=Seconds(number(f"above 0 and at most {SECONDS_MAX:,.0f}", lambda s: 0 < s <= SECONDS_MAX)),
    help="Fault experiment: for this long, play random faults of clients, members, disks and messages, while one "
    "client writes and another reads. The same --seed gives the same list of faults, on Ray and with --simulate.",
)
@click.option(
    "--members",
    metavar="N[,...]",
    default="3",
    callback=_list_of(int, lambda count: 1 <= count <= MEMBERS_MAX, f"numbers from 1 to {MEMBERS_MAX}, as in 3,5"),
    help="Number of members (replicas) of a fault experiment's store. Several numbers, such as 3,5, repeat the "
    "experiment with each.",
)
@click.option(
    "--raft",
    metavar="FIELD=VALUE",
    multiple=True,
    callback=_raft_settings,
    help="Set a field of RaftConfig in an experiment's store, such as heartbeat_interval_ms=50. Repeat the option for "
    "more fields.",
)
@click.option(
    "--simulate",
    is_flag=True,
    help="Run a fault experiment in virtual time, without Ray. The same seed always gives the same results. A "
    "simulation has no model of the CPU, so it cannot sweep the rate.",
)
@click.option(
    "--seed",
    metavar="N",
    default=0,
    type=click.IntRange(0, SEED_MAX),
    help="Seed of an experiment's load and random faults, and of its simulation; with --seeds, the first one.",
)
@click.option(
    "--seeds",
    metavar="N",
    default=1,
    type=click.IntRange(1, SEEDS_MAX),
    help="Repeat an experiment with N seeds, each on a new store. With 5 or more, the confidence intervals allow for "
    "differences between runs. Simulated seeds run on all cores, or as Ray tasks if --address is given.",
)
@click.option(
    "--data-dir",
    type=FOLDER,
    help="Directory in which a fault experiment's members keep their data until the end. [default: a temporary "
    "directory]",
)
@click.option(
    "--record-dir",
    type=FOLDER,
    default="runs",
    help="Directory for the recording of a fault experiment, and for its HTML report.",
)
def bench(
    common: Common,
    *,
    workloads: Sequence[str],
    outstanding: Sequence[int],
    rate: Sequence[float],
    replay: Path | None,
    seconds: float | None,
    value_bytes: int,
    drop: Sequence[float],
    delay: Sequence[int],
    kill_leader: int | None,
    chaos: float | None,
    members: Sequence[int],
    raft: dict[str, int],
    simulate: bool,
    seed: int,
    seeds: int,
    data_dir: str | None,
    record_dir: str,
) -> None:
    """Measure the store's throughput and latency, also under faults.

    The command sends puts and linearizable gets to the running store, so other clients may slow down while it runs. It
    writes only keys under raft-kv-bench/, and deletes them afterwards. With --rate or --replay, latency is measured
    from the time at which an operation was scheduled. A failure ranks as slower than every answer, so a percentile
    among the failures shows "failed", or null in JSON and YAML.

    With --drop, --delay, --kill-leader, --chaos or several rates, the command runs an experiment on a store of its own,
    and writes a report. Several lists give a step for each combination. An experiment needs no Ray cluster, and uses
    one only if --address is given. It fails if the history is not linearizable or a fault had no effect (with --chaos:
    if none had any), and exits with 3 if the check is undecided. With --simulate, it runs in virtual time, and ends
    much sooner.

    \b
    Examples:
      raft-kv bench --workload ycsb-a --rate 1000 --seconds 10
      raft-kv bench --drop 0,0.01,0.05,0.1
      raft-kv bench --rate 100,400,1600 --delay 0,10
      raft-kv bench --kill-leader 20 --members 5 --raft heartbeat_interval_ms=50
      raft-kv bench --chaos 300 --seed 7
      raft-kv bench --drop 0,0.05 --members 3,5 --seeds 5 --simulate
      raft-kv bench --drop 0,0.05 --replay runs/RUN
    """
    context = click.get_current_context()
    experiment: Experiment
    rates = rate or [EXPERIMENT_RATE]
    if simulate:
        _check_simulation(context, rates, has_fault=bool(drop or delay or kill_leader or chaos))
    of_the_run = "cannot be combined with --replay, which takes its load from the run"
    if replay is not None:
        _reject(context, ("rate", "workloads", "outstanding", "value_bytes"), of_the_run)
    replayed: list[PlannedCall] = []
    if replay is not None and (drop or delay or kill_leader or chaos):
        replayed = _recorded(replay, REPLAYED_PREFIX)
        seconds = seconds or length_s(replayed)
        rates = [float(f"{len(replayed) / length_s(replayed):.3g}")]
    if chaos is not None:
        _reject(context, ("drop", "delay", "kill_leader", "seconds", "seeds"), "cannot be combined with --chaos")
        if workloads:
            raise click.UsageError("--chaos has a load of its own, with a writer and a reader. Leave --workload out.")
        if len(rates) > 1:
            raise click.UsageError("--chaos takes one --rate. Run the command once for each.")
        if len(members) > 1:
            raise click.UsageError("--chaos takes one number of --members. Run the command once for each.")
        experiment = Chaos(chaos, rates[0])
        raft = {"snapshot_log_bytes": KILLS_SNAPSHOT_LOG_BYTES} | raft
    elif kill_leader is not None:
        _reject(context, ("drop", "delay", "seconds"), "cannot be combined with --kill-leader")
        if len(rates) > 1:
            raise click.UsageError("--kill-leader takes one --rate. Run the command once for each.")
        experiment = LeaderKills(kill_leader, rates[0])
        raft = {"snapshot_log_bytes": KILLS_SNAPSHOT_LOG_BYTES} | raft
    elif drop or delay or len(rates) > 1:
        experiment = Sweep(rates, delay, drop, seconds or STEP_S)
    else:
        only_there = "applies only with --drop, --delay, --kill-leader, --chaos or several rates"
        _reject(context, ("members", "raft", "data_dir", "record_dir", "seed", "seeds"), only_there)
        if replay is not None:
            _reject(context, ("seconds",), of_the_run)
        one_rate = rate[0] if rate else None
        _measure(common, workloads or ("put", "get"), outstanding, one_rate, replay, seconds or LOAD_S, value_bytes)
        return
    _reject(context, ("name",), "does not apply to an experiment, which starts a store of its own")
    _reject(context, ("outstanding",), "does not apply to an experiment, which sends at a fixed --rate")
    if len(workloads) > 1:
        raise click.UsageError("A fault experiment has one --workload. Run the command once for each.")
    setup = Setup(
        address=context.obj.get("address"),
        members=members[0],
        data_dir=data_dir,
        record_dir=record_dir,
        workload=workloads[0] if workloads else EXPERIMENT_WORKLOAD,
        value_bytes=value_bytes,
        raft=RaftConfig(**raft),
        timeout_s=common.timeout_s,
        seed=seed,
        command=_command_line(context, members, seed, seeds),
        replayed=replayed,
    )
    from raft_actors.kv.cli.bench_ray import run_on_ray
    from raft_actors.kv.cli.bench_seeds import run_seeds

    # The numbers of members take turns, so that a machine that slows down meanwhile slows each of them.
    setups = [
        replace(setup, members=count, seed=each, command=_command_line(context, [count], each))
        for each in range(seed, seed + seeds)
        for count in dict.fromkeys(members)
    ]
    if len(setups) == 1 and not simulate:
        context.exit(run_on_ray(common, setup, experiment))
    context.exit(run_seeds(common, setups, experiment, setup.command, simulate=simulate))


def _recorded(run: Path, prefix: str) -> list[PlannedCall]:
    try:
        return recorded(run, prefix)
    except (RunError, ImportError) as rejection:
        raise click.ClickException(str(rejection)) from rejection


def _check_simulation(context: click.Context, rates: Sequence[float], *, has_fault: bool) -> None:
    """Raises `UsageError` for what a simulation cannot measure."""
    no_cpu = "because a simulation has no model of the CPU, and is never overloaded"
    if len(rates) > 1:
        raise click.UsageError(f"--simulate cannot sweep the rate, {no_cpu}. Leave out --simulate, or give one --rate.")
    if not has_fault:
        raise click.UsageError(
            f"--simulate cannot measure throughput, {no_cpu}. Choose a fault with --drop, --delay, --kill-leader or "
            "--chaos, or leave out --simulate."
        )
    _reject(context, ("data_dir",), "does not apply to a simulation, whose disks are in memory")


def _command_line(context: click.Context, members: Sequence[int], seed: int, seeds: int = 1) -> str:
    """Returns the command with the options that define its experiment. The folders for its output and the cluster's
    address are left out, because a report is passed on."""
    given = {
        name: value
        for name, value in (context.params | {"members": members}).items()
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT
    }
    given |= context.obj  # the options of all commands, such as --timeout, if they were given
    words: list[object] = ["raft-kv", "bench"]
    for option in context.command.params:
        if option.name in EXPERIMENT_OPTIONS and option.name in given:
            words += [word for text in _as_given(given[option.name]) for word in (option.opts[0], text)]
    words += ["--simulate"] if "simulate" in given else []
    words += ["--seed", seed] if given.keys() & {"simulate", "chaos", "seed", "seeds"} else []
    words += ["--seeds", seeds] if seeds > 1 else []
    return shell_words(*words)


def _as_given(value: object) -> list[str]:
    """Returns the text of each use of an option that has this value."""
    if isinstance(value, dict):
        return [f"{name}={setting}" for name, setting in value.items()]
    parts = value if isinstance(value, list | tuple) else [value]
    return [",".join(f"{part:.10g}" if isinstance(part, float) else str(part) for part in parts)]


def _reject(context: click.Context, options: Sequence[str], why: str) -> None:
    """Raises `UsageError` if one of these options was given, after the command or before it."""
    for name in options:
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE or name in context.obj:
            flag = next(option.opts[0] for option in context.command.params if option.name == name)
            raise click.UsageError(f"{flag} {why}. Leave the option out.")


def _measure(
    common: Common,
    workloads: Sequence[str],
    outstanding: Sequence[int],
    rate: float | None,
    replay: Path | None,
    seconds: float,
    value_bytes: int,
) -> None:
    """Measures the running store. Prints what has been measured even if an outage or Ctrl-C ends the command."""
    prefix = f"raft-kv-bench/{secrets.token_hex(4)}/"
    keys = keys_for(prefix, value_bytes)
    loads: list[tuple[str, Iterable[PlannedCall], int]] = []  # (name, calls, most calls in flight)
    if replay is not None:
        calls, seconds = _recorded(replay, prefix), math.inf
        loads.append((f"replay of {replay.name}", calls, OUTSTANDING_MAX))
    else:
        for name in workloads:
            calls_of = partial(load, WORKLOADS[name], keys, value_bytes)
            if rate is None:
                loads += [(f"{name}, closed loop of {limit}", calls_of(None), limit) for limit in outstanding]
            else:
                loads.append((f"{name}, open loop, {rate:g} a second", calls_of(rate), OUTSTANDING_MAX))
    rows: list[dict[str, Any]] = []
    try:
        with common.store() as store:
            say(f"Measuring {len(loads)} load{'' if len(loads) == 1 else 's'}, on keys that start with {prefix}")
            try:
                if replay is None:
                    store.put_many(dict.fromkeys(keys, "x" * value_bytes))
                else:
                    prepare_replay(store, calls, prefix)
                with watching_other_programs(lambda ms: say(f"Warning: {OTHER_PROGRAMS} for {duration(ms)}.")):
                    for name, calls_made, limit in loads:
                        rows += _rows(name, play(store, calls_made, limit, seconds))
            finally:
                _delete_keys(common, store, prefix)
    finally:
        if rows:
            common.show(list(map(_naming_failures, rows)) if common.format == "table" else rows, COLUMNS)


def _delete_keys(common: Common, store: kv.Client, prefix: str) -> None:
    try:
        store.delete_prefix(prefix)
    except kv.OperationError as failure:
        raise click.ClickException(
            f"The benchmark could not delete its keys ({failure.code}). When the store answers again, run: "
            f"{common.command_line('delete-prefix', prefix)}"
        ) from failure


def _rows(name: str, measured: Mapping[str, Measured]) -> Iterator[dict[str, Any]]:
    """Yields the numbers that `analysis.summary` gives. That function would need pandas."""
    for operation, of_kind in sorted(measured.items()):
        ordered, active_s = sorted(of_kind.latencies_ms), of_kind.ended_s - of_kind.began_s
        failed = ordered.count(math.inf)
        answered = len(ordered) - failed
        per_s = answered / active_s if len(ordered) > 1 and active_s > 0 else None
        quantiles = {column: quantile(ordered, share) for column, share in QUANTILES.items()}
        yield {
            "load": name,
            "operation": operation,
            "per_s": _rounded(per_s, None) if answered else 0,
            **{column: _rounded(ms, 2) for column, ms in quantiles.items()},
            "failed": failed,
            "failed_share": round(failed / len(ordered), 6),
        }


def _naming_failures(row: dict[str, Any]) -> dict[str, Any]:
    """Returns the row for a table, by the rule of `wording.with_infinite_failures`."""
    return row | {column: FAILED for column in QUANTILES if row[column] is None and row["failed"]}


def _rounded(value: float | None, digits: int | None) -> float | None:
    return None if value is None else round(value, digits)
