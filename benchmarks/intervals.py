"""Measures the confidence intervals of `analysis.summary` and the verdicts of `analysis.compare`, on simulated runs.

The true percentile of a condition is taken to be that of all its seeds together. A *sweep* is five seeds of each
condition. Sweeps are drawn at random from the seeds, so their figures rest on fewer independent cases than `DRAWS`.

The figures below are in per cent. They are for 40 runs of 1,000 puts in each of five conditions: no loss; 1, 5 and 10 %
loss; and slow disks. The last column has `ARGS="--requests-only --seed=74000"`.

                                                                  requests and replies lost    only requests lost
    intervals of one run that contain the true p50, p90, p99      97, 99, 94                   99, 97, 94
    the same, of five runs                                        98, 98, 95                   98, 97, 98
    median width relative to p50, p90, p99, of one run            9, 14, 13                    8, 13, 24
    the same, of five runs                                        5, 6, 33                     3, 5, 41
    p99 has no interval, of one run and of five                   28, 8                        19, 4
    `compare` claims a difference between equal sweeps            1                            1
    `compare` calls a p50 "slower" that is 1.2 times as long      81                           100

A sixth condition has an outage: the leader is killed, and 0 to 5 % of a run's puts time out. With `ARGS="--seeds=12"`,
`compare` claims more or fewer failures in none of 200 tables of equal outages.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from raft_actors import Durations, analysis, simulate
from raft_actors.analysis.stats.confidence import RUNS_MIN, GroupedLatencies
from raft_actors.analysis.stats.summary import QUANTILES, quantiles_by
from tests.support.measuring.figures import Figure

PUTS: Final = 1000
DRAWS: Final = 200
OUTAGE_TIMEOUT_S: Final = 0.9
"""About as long as a failover, so that a kill fails no put in some runs, and dozens in others."""
WIDTHS: Final = {"one run": {"p50": 8, "p90": 11, "p99": 37}, "five seeds": {"p50": 3, "p90": 6, "p99": 20}}
"""The median widths, in % of the value, on the runs with which the method was chosen. An interval may be a quarter
wider. The conditions' widths differ by up to a hundred times, so their median varies with the load."""
DIFFERENCES: Final = ["slower", "faster", "more failures", "fewer failures", "outage"]
COLUMNS: Final = ["op", "status", "t_invoke", "t_return", "latency_ms", "server", "term", "error"]


class Condition(NamedTuple):
    loss: float = 0
    clients: int = 1
    per_s: float | None = None
    """Of all clients together. None: the client waits for each answer."""
    durations: Durations | None = None
    kill_at_s: float | None = None
    """When the leader is killed. Each put then has a timeout of `OUTAGE_TIMEOUT_S`."""


CONDITIONS: Final = {
    "no loss": Condition(),
    "1 % loss": Condition(0.01, 8, 100),
    "5 % loss": Condition(0.05, 1, 100),
    "10 % loss": Condition(0.1, 8, 200),
    "slow disks": Condition(per_s=100, durations=Durations(disk_ms=(10, 40))),
    "an outage": Condition(per_s=100, kill_at_s=5),
}


def _puts(condition: Condition, seed: int, *, requests_only: bool) -> pd.DataFrame:
    limit: dict[str, Any] = {} if condition.kill_at_s is None else {"timeout_s": OUTAGE_TIMEOUT_S}

    async def load(store: Any, chance: Random) -> None:
        for number in range(PUTS // condition.clients):
            if condition.per_s is None:
                await store.aio.put("k", number)
            else:
                await asyncio.sleep(chance.expovariate(condition.per_s / condition.clients))
                store.submit_put("k", number, **limit).add_done_callback(Future.exception)  # a failure is expected

    with simulate(seed=seed, durations=condition.durations) as sim:
        stores = [sim.connect(f"client-{number}") for number in range(condition.clients)]
        for store in stores:
            store.get("k")  # finds the leader
        sim.faults.drop(request=condition.loss, reply=None if requests_only else condition.loss)
        loads = [sim.spawn(load(store, Random(f"{seed} {number}"))) for number, store in enumerate(stores)]
        if condition.kill_at_s is not None:
            sim.sleep(condition.kill_at_s)
            sim.faults.kill("leader")
        sim.gather(*loads)
        sim.sleep(2)
    return sim.run.ops.loc[sim.run.ops["op"] == "put", COLUMNS]


def run_intervals(seeds: Sequence[int], say: Callable[[str], None], *, requests_only: bool) -> Iterator[Figure]:
    """Yields the figures of at least ten seeds. Without `requests_only`, as many replies are lost too."""
    runs = []
    with ProcessPoolExecutor() as pool:
        for name, condition in CONDITIONS.items():
            say(f"simulating {name}")
            of_seeds = pool.map(partial(_puts, condition, requests_only=requests_only), seeds)
            runs += [puts.assign(condition=name, run=seed) for seed, puts in zip(seeds, of_seeds, strict=True)]
    ops = pd.concat(runs, ignore_index=True).astype({"condition": "category"})
    say("analysing them")
    chance = Random(0)
    draws = [chance.sample(seeds, 2 * RUNS_MIN) for _ in range(DRAWS)]
    truth = analysis.summary(ops, "condition").set_index("condition")
    yield from _coverage("one run", analysis.summary(ops, ["condition", "run"]), truth)
    sweeps = [analysis.summary(ops[ops["run"].isin(each[:RUNS_MIN])], "condition") for each in draws]
    yield from _coverage("five seeds", pd.concat(sweeps), truth)

    claims, found, failure_claims = [], [], []
    for each in draws:
        one, other = (ops[ops["run"].isin(half)] for half in (each[:RUNS_MIN], each[RUNS_MIN:]))
        verdicts = analysis.compare(one, other, by="condition")[["verdict", "failure_verdict"]]
        claims.append(verdicts.isin(DIFFERENCES).any(axis=None))
        table = analysis.compare(one, other.assign(latency_ms=1.2 * other["latency_ms"]), by="condition")
        found.append(table[table["quantile"] == 0.5].set_index("condition")["verdict"] == "slower")
        verdicts = analysis.compare(*(side[side["condition"] == "an outage"] for side in (one, other)))
        failure_claims.append(verdicts["failure_verdict"].isin(DIFFERENCES).any())
    yield Figure(
        name="equal outages: tables that claim more or fewer failures",
        value=_percent(failure_claims),
        unit="%",
        at_most=5,
    )
    yield Figure(name="equal sweeps: tables that claim a difference", value=_percent(claims), unit="%", at_most=5)
    yield Figure(name="latencies 1.2 times as long: p50 rows that say so", value=_percent(found), unit="%", at_least=95)
    for name in CONDITIONS:
        yield Figure(name=f"  with {name}", value=_percent([each[name] for each in found]), unit="%")
    yield Figure(name="CPU time of the intervals of a million rows", value=_cost_s(), unit="s", at_most=0.1)


def _percent(marks: Any) -> float:
    return 100 * float(np.mean(marks))


def _coverage(data: str, table: pd.DataFrame, truth: pd.DataFrame) -> Iterator[Figure]:
    for name, width in WIDTHS[data].items():
        given = table.dropna(subset=f"{name}_high_ms")
        low, ms, high = (given[f"{name}{part}_ms"].to_numpy() for part in ("_low", "", "_high"))
        true_ms = truth.loc[given["condition"], f"{name}_ms"].to_numpy()
        covered, median_width = _percent((low <= true_ms) & (true_ms <= high)), 100 * np.median((high - low) / ms)
        yield Figure(name=f"{name} of {data}: coverage", value=covered, unit="%", at_least=92)
        yield Figure(name=f"{name} of {data}: median width", value=median_width, unit="%", at_most=1.25 * width)
        yield Figure(name=f"{name} of {data}: withheld", value=100 * (1 - len(given) / len(table)), unit="%")


def _cost_s(rows: int = 1_000_000) -> float:
    """Returns how much longer `summary`'s quantiles take with their intervals than without: the median of five."""
    random = np.random.default_rng(0)
    ops = pd.DataFrame({"t_invoke": np.arange(rows) * 10**6})
    latencies, groups, costs_s = random.lognormal(size=rows), random.integers(0, 4, rows), []
    for _ in range(5):
        began_s = time.process_time()
        quantiles_by(latencies, groups, 4)
        between_s = time.process_time()
        list(map(GroupedLatencies(ops, latencies, groups, 4).estimate, QUANTILES.values()))
        costs_s.append(time.process_time() - between_s - (between_s - began_s))
    return float(np.median(costs_s))
