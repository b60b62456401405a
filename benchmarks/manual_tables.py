"""Chooses what the manual shows of a benchmark, whose own tables also have targets and regression checks.

Each function returns the rows of the shapes that a run has measured.
"""

from __future__ import annotations

from statistics import median
from typing import Final

from benchmarks import against, bad_networks, simulation
from benchmarks.addons.capacity import tables as capacity
from benchmarks.addons.durable import comparison as durable
from benchmarks.addons.durable.rivals.comparison import CONTENDERS, COUNTER_SHAPES
from benchmarks.addons.durable.rivals.counters import RIVALS
from benchmarks.addons.entities import comparison as entities
from benchmarks.rivals.comparison import rival_rows
from benchmarks.shapes.side import KINDS, PLAIN, STORE, Turn
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import Results
from tests.support.checkouts import HERE
from tests.support.measuring.figures import short

Rows = list[dict[str, str]]

HEADLINES: Final = ("far-16-put", "far-16-lease-get", "aio-256", "far-put")
CPU_SHAPES: Final = ("far-put", "near-put", "near-lease-get", "far-16-put", "aio-256", "100-kb")
DURABLE_CALLS: Final = (
    *("count", "one-member", "count-16", "overlapping-16", "async-64", "get", "linearizable"),
    *("behind", "behind-array", "dict", "table", "replay", "small-arrays", "array"),
)
DURABLE_COSTS: Final = ("dict-bytes", "replay-bytes", "count-restart", "table-restart", "array-restart")
ENTITY_PARTS: Final = (
    *("map-wide", "map-deep", "new-lone", "new-64", "lone", "waking", "idle-cpu", "idle-memory", "calls-quota"),
    "restate",
)
NETWORK_FIGURES: Final = (
    ("0.5 % loss", "one put at a time: p99.9, ms", "puts-0.5", "p99.9"),
    ("10 % loss", "one put at a time: p99.9, ms", "puts-10", "p99.9"),
    ("10 % loss", "4 clients, 2 operations per second each: p99.9, ms", "slow-clients", "p99.9"),
    ("20 % loss", "one put at a time: p99, ms", "puts-20", "p99"),
    ("20 % loss", "16 clients, 10 operations per second each: p99, ms", "crowd-20", "p99"),
    ("20 % loss", "16 clients, 2,400 operations per seed: total failures", "crowd-20", "failed"),
    ("5 % loss", "six workers share a lock: slowdown", "waits-lock", "slowdown"),
    ("5 % loss", "six workers meet at a barrier: slowdown", "waits-barrier", "slowdown"),
    ("5 % loss", "two workers alternate through queues: slowdown", "waits-queues", "slowdown"),
    ("5 % loss", "two workers alternate through watches: slowdown", "waits-watch", "slowdown"),
    ("a cut of 1 to 3 s", "one of 16 clients: longest wait afterwards, ms", "short-cut", "slowest"),
    ("members 76 ms apart", "50 puts per second: median, ms", "distance", "put"),
    ("members 76 ms apart", "50 gets per second: median, ms", "distance", "get"),
    ("a follower 100 ms away", "catching up with a small log: most snapshots fetched", "far-follower", "most"),
    ("10 % loss", "a follower fetches 256 MiB: longest, s", "snapshot-10", "slowest"),
    ("20 % loss", "a follower fetches 128 MiB: longest, s", "snapshot-20", "slowest"),
    ("a lone member that serves 33 calls per second", "64 clients: puts per second", "overload", "rate"),
    ("syncs of 30 to 50 ms", "median put, ms", "syncs-40", "put p50"),
    ("syncs of 30 to 50 ms", "median get, ms", "syncs-40", "get p50"),
    ("syncs suddenly take 300 ms", "longest put, ms", "slowed-disks", "slowest"),
    ("syncs of 600 ms", "longest put after the leader's crash, s", "crash-600", "slowest"),
    ("syncs of 1 s", "longest put after the leader's crash, s", "crash-1000", "slowest"),
    ("syncs of 1 s, five members", "longest put after the leader's crash, s", "crash-five", "slowest"),
)
"""The condition and the measure in words, then the trial and its figure."""
KILL_MEASURES: Final = {"elect_ms": "until a new leader is elected", "gap_ms": "the client's time without an answer"}


def _only(results: Results, *shapes: str) -> Results:
    return {shape: results[shape] for shape in shapes if shape in results}


def headline_rows(results: Results) -> Rows:
    return rival_rows(results, HEADLINES, (STORE, PLAIN, "etcd"))


def cpu_rows(results: Results) -> Rows:
    return [
        {"callers and operation": SHAPES[row["shape"]].title} | {kind: row[kind] for kind in (*KINDS, "all")}
        for row in against.cpu_rows(_only(results, *CPU_SHAPES), sides=[STORE])
    ]


def durable_call_rows(results: Results) -> Rows:
    return durable.call_rows(results, DURABLE_CALLS)


def durable_cost_rows(results: Results) -> Rows:
    return durable.cost_rows(_only(results, *DURABLE_COSTS))


def durable_rival_rows(results: Results) -> Rows:
    """Only ratios to the default durable actor, whose rates are in `durable_call_rows`."""
    default, overlapping, *_ = CONTENDERS
    measured = {head: results[name] for name, head in COUNTER_SHAPES.items() if name in results}
    return [
        {"counter": label}
        | {head: short(median(durable.ratios(turns[label], turns[default]))) for head, turns in measured.items()}
        for label in (overlapping, *RIVALS)
    ]


def entity_rows(results: Results) -> Rows:
    return entities.result_rows(_only(results, *ENTITY_PARTS))


def capacity_rows(results: Results) -> Rows:
    return capacity.result_rows(_only(results, *capacity.PROGRAMS))


def network_rows(results: Results) -> Rows:
    return [
        {"condition": condition, "measure": measure, "result": short(bad_networks.combined(figure, sides[HERE]))}
        for condition, measure, trial, figure in NETWORK_FIGURES
        if (sides := results.get(trial))
    ]


def kill_rows(results: Results) -> Rows:
    if simulation.KILLS not in results:
        return []
    (ray,), (seeds,) = (results[simulation.KILLS][side] for side in (simulation.RAY, simulation.SEEDS))
    return [
        {f"of {ray['elect_ms count']:.0f} kills, ms": f"{title}, {side}"}
        | {name: cell(turn, f"{measure} {name}") for name in ("min", "p50", "p90", "max")}
        for measure, title in KILL_MEASURES.items()
        for side, turn, cell in (("on Ray", ray, simulation.cell), ("simulated", seeds, simulation.with_range))
    ]


def sweep_duration(results: Results) -> str:
    return _duration(results[simulation.SWEEP])


def kills_duration(results: Results) -> str:
    return _duration(results[simulation.KILLS])


def _duration(sides: dict[str, list[Turn]]) -> str:
    ray_s, simulated_s = (short(sides[side][0]["results_s"]) for side in (simulation.RAY, simulation.ONE_SEED))
    return f"From its start to its verdict, the command took {ray_s} s on Ray, and {simulated_s} s in a simulation."
