"""Compares the client of two trees under loss, distance and overload, with the trials of network_trials.py and
wait_trials.py.

A simulated trial has the same result on every machine. The trial "ray" repeats some of them on Ray, to check that
they point in the same direction there.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks import crowd_trials, network_trials, wait_trials
from benchmarks.against import reached
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Results, Run, Size, conditions
from raft_actors import __version__
from tests.support.checkouts import BASE, HERE, commit_of
from tests.support.measuring.figures import short
from tests.support.simulation import far_follower

RAY: Final = "ray"
TRIALS: Final = network_trials.TRIALS | far_follower.TRIALS | wait_trials.TRIALS
ON_RAY: Final = frozenset({RAY, "ray-lock", "ray-slow-disks", "ray-crash"})
RATE_MUST: Final = 0.9
OTHER_MUST: Final = 0.85


class Row(NamedTuple):
    title: str
    trial: str
    """A name of `TRIALS`, or several with spaces between them."""
    figure: str
    must: float | None = None
    """How many times better than the base the figure must be. The base is 1c03e02e, release 2.5.0, except for
    the rows of `SINCE_3_0` and `SINCE_3_1`.
    None: `RATE_MUST` for a rate, and otherwise `OTHER_MUST`."""
    aim: float = 1
    is_limit: bool = False
    """Whether `must` and `aim` are upper limits of the figure itself, whatever the base's is."""


FAR_TAIL: Final = (
    Row("0.5 % loss, one put after another: p99.9, ms", "puts-0.5", "p99.9", 3, 8),
    Row("the same at 10 %", "puts-10", "p99.9", 3, 8),
    Row("the same at 20 %: p99, ms", "puts-20", "p99", 1.7, 4),
    Row("10 % loss, 50 operations a second: p99.9, ms", "steady-10", "p99.9", 2.5, 6),
    Row("10 % loss, one get after another: p99.9, ms", "gets-10", "p99.9", 3, 8),
    Row("10 % loss, one put after another, five members: p99.9, ms", "five-members", "p99.9", 3, 8),
    Row("10 % loss, 4 clients with 2 operations a second each: p99.9, ms", "slow-clients", "p99.9", 2.5, 6),
    Row("20 % loss, 16 clients with 10 operations a second each: p99, ms", "crowd-20", "p99"),
)
GETS_BESIDE_PUTS: Final = (
    Row("syncs of 30 to 50 ms: a get's median, ms", "syncs-40", "get p50", 6, 8),
    Row("the same for a put", "syncs-40", "put p50"),
    Row("syncs of 8 to 12 ms: a get's p99, ms", "syncs-10", "get p99", 2.2, 3),
    Row("the same for a put", "syncs-10", "put p99"),
    Row("all disks stall for 450 ms every 2 s: a get's p99, ms", "disk-stalls", "get p99", 35, 50),
    Row("the same for a put", "disk-stalls", "put p99"),
    *(
        Row(f"{what}: a {op}'s {name}, ms", trial, f"{op} {figure}")
        for what, trial in (("fast disks", "fast-disks"), ("fast disks and 10 % loss", "fast-disks-loss"))
        for op in ("get", "put")
        for name, figure in (("median", "p50"), ("p99", "p99"))
    ),
    Row("syncs of 300 ms and 10 % loss: a get's median, ms", "syncs-300-loss", "get p50"),
    Row("the same for a put", "syncs-300-loss", "put p50"),
    Row("on Ray, syncs of 300 ms: a get's median, ms", "ray-slow-disks", "get p50", 10, 17),
    Row("the same for a put", "ray-slow-disks", "put p50"),
)
"""The base of these rows' targets is cb169118, release 3.0.0."""
SINCE_3_0: Final = (  # their base is cb169118
    Row("disks that suddenly take 300 ms: the longest put, ms", "slowed-disks", "slowest", 1.8, 2),
    Row("a cut of 1 to 3 s from the leader: the longest wait after it, ms", "short-cut", "slowest", 2, 4),
)
SINCE_3_1: Final = (  # their base is 446bf3c1
    Row("syncs of 3 s: the longest write, in syncs", "slow-commit", "slowest", 3, 2.01, is_limit=True),
    Row("a dead leader's late heartbeats: the next put, s", "late-heartbeats", "slowest", 2.5, 1.2, is_limit=True),
    Row("syncs of 600 ms: a put after the leader's crash, s", "crash-600", "slowest", 10, 5, is_limit=True),
    Row("the same on Ray", "ray-crash", "slowest", 10, 5, is_limit=True),
    Row("syncs of 1 s: a put after the leader's crash, s", "crash-1000", "slowest", 20, 8, is_limit=True),
    Row("the same with five members", "crash-five", "slowest", 20, 8, is_limit=True),
    Row("the same if only a lagging follower is slow", "crash-one-slow", "slowest", 20, 8, is_limit=True),
    Row("fast disks: a put after the leader's crash, median, s", "crash-0", "median", 1 / 1.1),
    Row("the same just after a slow minute", "crash-healed", "median", 1 / 1.1),
    Row("a follower 100 ms away, and a small log: snapshots fetched", "far-follower", "most", 2, 1, is_limit=True),
    Row("the same at 250 ms, if the log is idle between bursts", "far-follower-bursts", "most", 2, 1, is_limit=True),
)
WAITS: Final = (  # their base is 446bf3c1
    *(
        Row(f"time at 5 % loss over time without loss: {what}", trial, "slowdown", must, aim, is_limit=True)
        for what, trial, must, aim in (
            ("six workers and a lock", "waits-lock", 4, 2),
            ("the lock on Ray", "ray-lock", 4, 2),
            ("the lock with `aio`", "waits-async-lock", 4, 2),
            ("two workers that answer each other through queues", "waits-queues", 4, 1.5),
            ("a semaphore", "waits-semaphore", 4, 2),
            ("an election", "waits-election", 4, 2),
            ("a barrier", "waits-barrier", 8, 4),
            ("`wait_for`", "waits-wait-for", 4, 2),
            ("a watch", "waits-watch", 4, 2),
            ("a watch with `aio`", "waits-async-watch", 4, 2),
        )
    ),
    Row("a busy lock without loss: calls", "waits-lock", "calls", 1 / 1.25),
    Row("the same if each holder works for 100 ms", "waits-long-holds", "calls", 1 / 1.25),
    Row("an idle waiter: calls in a minute", "waits-idle", "calls", 1 / 1.25),
    Row("the same at 5 % loss, where it polls: at most 2 a second", "waits-idle-loss", "calls", 120, 60, is_limit=True),
    Row("5 % loss, a change every 3 to 7 s: mean of the longest tenth of delays, ms", "waits-rare-changes", "delay"),
)
ROWS: Final = (
    *FAR_TAIL,
    Row("failed operations of those rows, in all seeds", " ".join(row.trial for row in FAR_TAIL), "failed"),
    Row("5 % loss, 50 operations a second: p99, ms", "loss-5", "p99"),
    Row("10 % loss: p90, ms", "loss-10", "p90"),
    Row("20 % loss: p90, ms", "loss-20", "p90"),
    Row("20 % loss: failed operations of all seeds", "loss-20", "failed"),
    Row("5 % loss, a blocking caller: calls a second", "blocking", "rate"),
    Row("5 % loss between the members, a lone put: mean of the slowest tenth, ms", "lost-appends", "put"),
    Row("the same for a get", "lost-appends", "get"),
    Row("a failover under 10 % loss: median behind the first client, ms", "failover", "p50"),
    Row("the same: p90, ms", "failover", "p90"),
    Row("the same: failed puts of all seeds", "failover", "failed"),
    Row("a busy key, timeouts of 5 and 10 s: failed appends of all seeds", "busy-key", "appends failed"),
    Row("a busy key, puts and deletes: failed writes of all seeds", "busy-key", "deletes failed"),
    Row("distance, a lone put: median, ms", "distance", "lone"),
    Row("distance, 50 puts a second: median, ms", "distance", "put"),
    Row("the same, 2 s after the distance began", "distance", "early put"),
    Row("distance, 50 gets a second: median, ms", "distance", "get"),
    Row("a distant client, 100 gets a second: p90, ms", "distant-client", "p90"),
    Row("the same, at random times", "distant-client", "random p90"),
    Row("4 such clients, and overload at 10 ms: p90, ms", "few-readers", "p90"),
    Row("16 such clients, and overload at 2 ms: p90, ms", "many-readers", "p90"),
    Row("overload at 30 ms: puts a second", "overload", "rate"),
    Row("the same, in the last 10 s", "overload", "last rate"),
    Row("overload at 30 ms and 5 % loss: puts a second", "overload-loss", "rate"),
    Row("the same, in the last 10 s", "overload-loss", "last rate"),
    Row("the same with three members", "overload-loss-members", "last rate"),
    Row("overload at 45 ms: puts a second in the last 10 s", "collapse", "last rate"),
    Row("the same, with three members", "collapse-3", "last rate"),
    Row("the same: lookups of the leader", "collapse-3", "lookups"),
    Row("overload at 45 ms, of the leader alone: puts a second in the last 10 s", "collapse-leader", "last rate"),
    *(
        Row(f"{count} clients, overload at {what}", f"{trial}-{count}", figure)
        for count in network_trials.FEW_CLIENTS
        for what, trial, figure in (
            ("30 ms: puts a second", "overload", "rate"),
            ("30 ms and 5 % loss: puts a second", "overload-loss", "rate"),
            ("45 ms: puts a second in the last 10 s", "collapse-clients", "last rate"),
        )
    ),
    Row("1 client, overload at 400 ms and 5 % loss: puts a second in the last 10 s", "slow-server-1", "last rate"),
    Row("the same for 4 clients", "slow-server-4", "last rate"),
    Row("every tenth get costs 60 ms: gets a second", "costly-reads", "rate"),
    Row("the same under 5 % loss", "costly-reads-loss", "rate"),
    Row("large puts and slow disks, 60 callers: answers over those of 12", "long-queue", "callers share", 0.75, 0.95),
    Row("the same for 20 new puts a second", "long-queue", "steady share", 0.7, 0.95),
    Row("100 idle watchers: Raft calls a second", "idle-watchers", "calls"),
    Row("disks that take 5 to 300 ms: calls", "slow-disks", "calls"),
    Row("of those, calls with writes", "slow-disks", "write calls"),
    Row("disks that take 100 to 150 ms: calls", "steady-disks", "calls"),
    Row("of those, calls with writes", "steady-disks", "write calls"),
    *GETS_BESIDE_PUTS,
    Row("a leader that pauses for 3 s after a time of loss: calls", "paused-leader", "calls"),
    *SINCE_3_0,
    *SINCE_3_1,
    *WAITS,
    Row("a follower fetches 256 MiB under 10 % loss: the slowest seed, s", "snapshot-10", "slowest"),
    Row("the same for 128 MiB under 20 % loss", "snapshot-20", "slowest"),
    Row("on Ray, 5 % loss: p99, ms", RAY, "0.05 p99"),
    Row("on Ray, 10 % loss: p90, ms", RAY, "0.1 p90"),
    Row("on Ray, 20 % loss: p90, ms", RAY, "0.2 p90"),
    Row("on Ray, 20 % loss: failed operations of all turns", RAY, "0.2 failed"),
    Row("on Ray, 5 % loss, a blocking caller: calls a second", RAY, "rate"),
    Row("on Ray, a failover under 10 % loss: median behind the first client, ms", RAY, "failover p50"),
    Row("the same: p90, ms", RAY, "failover p90"),
    Row("the same: failed puts of all turns", RAY, "failover failed"),
    Row("on Ray, a busy key, timeouts of 5 and 10 s: failed appends of all turns", RAY, "appends failed"),
    Row("on Ray, a busy key, puts and deletes: failed writes of all turns", RAY, "deletes failed"),
)


def run_bad_networks(
    trees: Mapping[str, Path], trials: Sequence[str], seeds: int, seconds: float, say: Callable[[str], object]
) -> Run:
    """Runs each trial with each seed in each tree. Simulations run side by side. On Ray, the trees alternate."""

    def run(trial: str, seed: int, label: str) -> Turn:
        say(f"{trial}, seed {seed}: {label}")
        return _in_tree(trees[label], trial, seed, *([seconds] if trial in ON_RAY else []))

    results: Results = {trial: {label: [] for label in trees} for trial in trials}
    runs = list(product(trials, range(seeds), trees))
    with ThreadPoolExecutor(1 if ON_RAY & set(trials) else os.cpu_count()) as threads:
        for (trial, _, label), turn in zip(runs, threads.map(lambda each: run(*each), runs), strict=True):
            results[trial][label].append(turn)
    sentences = [f"Simulated with {seeds} seeds: raft-actors {__version__}."] if set(trials) - ON_RAY else []
    if ON_RAY & set(trials):
        sentences.append(f"On Ray: {conditions(Size(turns=seeds))}.")
    if BASE in trees:
        sentences.append(f"The base is {commit_of(trees[BASE])}.")
    return Run(results, " ".join(sentences))


def _in_tree(tree: Path, trial: str, *arguments: object) -> Turn:
    script = next(each for each in (network_trials, far_follower, wait_trials, crowd_trials) if trial in each.TRIALS)
    command = [sys.executable, "-P", str(script.__file__), trial, *map(str, arguments)]
    printed = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, text=True)
    figures: Turn = json.loads(next(line[1:] for line in printed.splitlines() if line.startswith("= ")))
    return figures


def target_rows(results: Results) -> list[dict[str, str]]:
    """One row for each figure that was measured: each tree's median, and with a base how many times better ours is."""
    rows = []
    for row in ROWS:
        if not (measured := [results[trial] for trial in row.trial.split() if trial in results]):
            continue
        values = {
            label: combined(row.figure, [turn for each in measured for turn in each[label]]) for label in measured[0]
        }
        cells = {"trial": row.title} | {label: short(value) for label, value in values.items()}
        if BASE in values:
            cells |= _compared(row, values[BASE], values[HERE])
        rows.append(cells)
    return rows


def combined(figure: str, turns: Sequence[Turn]) -> float:
    """One figure of several seeds: the sum of failures, the largest of extremes, and otherwise the median."""
    combine = sum if figure.endswith("failed") else max if figure in ("slowest", "most") else median
    return combine(turn[figure] for turn in turns)


def _compared(row: Row, base: float, here: float) -> dict[str, str]:
    if row.figure.endswith("failed"):
        return {"times better": "-", "reached": "MISSED" if here else "aim"}
    if row.is_limit:
        assert row.must is not None
        return {"times better": "-", "reached": reached(-here, -row.must, -row.aim)}
    if row.figure.endswith("share"):  # a ratio already, and the base's may be 0
        return {"times better": "-", "reached": reached(here, row.must, row.aim)}
    larger, smaller, must = (here, base, RATE_MUST) if row.figure.endswith("rate") else (base, here, OTHER_MUST)
    if not smaller:
        return {"times better": "-", "reached": "-"}
    return {"times better": f"{larger / smaller:.2f}", "reached": reached(larger / smaller, row.must or must, row.aim)}
