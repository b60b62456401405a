"""Injects one known cause at a time, and counts the slow puts for which `analysis.explain` names that cause.

An *episode* is a few seconds of puts under one fault. A put is *slow* above three times the median without faults.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, product
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import pandas as pd

from raft_actors import analysis, faults, kv, simulate
from raft_actors.analysis.stats.parts import COLUMNS
from raft_actors.recording.schema import OPS, PARTS_SINCE_FORMAT
from tests.benchmarks.figures import Figure
from tests.benchmarks.stores import fresh_store

DELAY_MS: Final = 60
DELAY: Final = (DELAY_MS, DELAY_MS)
PUTS_PER_S: Final = 25
"""Of each client."""
NONE: Final = "none"


class Injection(NamedTuple):
    """A fault, and the causes that are right for it."""

    inject: Callable[[Any, int], object]
    """Takes the injector and the number of members."""
    causes: tuple[str, ...]
    is_delay: bool = False


INJECTIONS: Final = {
    NONE: Injection(lambda f, n: None, ()),
    "lost requests": Injection(lambda f, n: f.drop(request=0.15, method="submit"), ("lost calls",)),
    "lost replies": Injection(lambda f, n: f.drop(reply=0.15, method="submit"), ("lost calls",)),
    "late requests": Injection(lambda f, n: f.delay(DELAY, method="submit", part="request"), ("client network",), True),
    "late replies": Injection(lambda f, n: f.delay(DELAY, method="submit", part="reply"), ("client network",), True),
    "lost appends": Injection(lambda f, n: f.drop(request=0.2, method="append_entries"), ("delayed appends",)),
    "distant followers": Injection(
        lambda f, n: f.delay(DELAY, method="append_entries", part="request"), ("member network",), True
    ),
    "slow disks": Injection(lambda f, n: [f.slow_disk(member, DELAY_MS) for member in range(n)], ("disk",), True),
    "isolated leader": Injection(lambda f, n: f.isolate("leader"), ("no leader", "finding leader")),
}


def _put(
    name: str,
    stores: Sequence[kv.Client],
    seconds: float,
    rng: Random,
    now_s: Callable[[], float],
    sleep: Callable[[float], object],
) -> None:
    """One caller waits for each put. Several clients put at random times, and do not wait."""
    end_s, futures = now_s() + seconds, []
    while now_s() < end_s:
        sleep(rng.expovariate(PUTS_PER_S * len(stores)))
        key = f"{name}/{rng.randrange(1000)}"
        if len(stores) > 1:
            futures.append(rng.choice(stores).submit_put(key, 1))
        else:
            with suppress(kv.OperationError):  # it has its row, and counts as wrong
                stores[0].put(key, 1)
    for future in futures:
        future.exception()


def simulated_episode(
    name: str, *, members: int = 3, clients: int = 1, seed: int = 0, seconds: float = 3
) -> analysis.Run:
    with simulate(members, seed=seed) as sim:
        stores = [sim.connect() for _ in range(clients)]
        for store in stores:
            store.put("warm", 0)
        INJECTIONS[name].inject(sim.faults, members)
        _put(name, stores, seconds, Random(seed), lambda: sim.now_s, sim.sleep)
    return sim.run


def labelled(run: analysis.Run) -> pd.DataFrame:
    """Returns the parts of the episodes' puts, with what was `injected`, and whether the cause `is_right`."""
    parts = analysis.explain(run).assign(injected=run.ops["key"].astype(str).str.split("/").str[0])
    parts = parts[parts["injected"] != "warm"]
    pairs = zip(parts["injected"], parts["cause"], strict=True)
    return parts.assign(is_right=[cause in INJECTIONS[name].causes for name, cause in pairs])


def _slow(puts: pd.DataFrame) -> pd.DataFrame:
    is_calm = puts["injected"] == NONE
    return puts[~is_calm & (puts["latency_ms"] > 3 * puts["latency_ms"][is_calm].median())]


def _share(title: str, slow: pd.DataFrame, at_least: float | None) -> Figure:
    value = 100 * slow["is_right"].mean() if len(slow) else None
    return Figure(name=f"{title}: right of {len(slow):,} slow", value=value, unit="%", at_least=at_least)


def _shares(title: str, puts: pd.DataFrame, at_least: float | None) -> Iterator[Figure]:
    slow = _slow(puts)
    for name in list(INJECTIONS)[1:]:
        yield _share(f"{title}, {name}", slow[slow["injected"] == name], at_least)


def _errors(title: str, puts: pd.DataFrame) -> Iterator[Figure]:
    """Yields by how much the rise of a part's median differs from the injected delay."""
    for name, injection in INJECTIONS.items():
        if injection.is_delay:
            medians = puts.groupby("injected")[COLUMNS[injection.causes[0]]].median()
            error = 100 * abs((medians[name] - medians[NONE]) / DELAY_MS - 1)
            yield Figure(name=f"{title}, {name}: error of the {DELAY_MS} ms", value=error, unit="%", at_most=10)


def run_simulated(members: int, seeds: range, seconds: float, say: Callable[[str], None]) -> Iterator[Figure]:
    for callers, clients, at_least in (("one caller", 1, 95), ("four clients", 4, 80)):
        say(title := f"{members} members, {callers}")
        puts = pd.concat(
            labelled(simulated_episode(name, members=members, clients=clients, seed=seed, seconds=seconds))
            for name in INJECTIONS
            for seed in seeds
        ).reset_index()
        yield from _shares(title, puts, at_least)
        if clients == 1:
            yield from _errors(title, puts)


def run_on_ray(members: int, seed: int, seconds: float, say: Callable[[str], None]) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as runs:
        with fresh_store("causes", members=members, faults=True, record_dir=runs, start_timeout_s=300) as store:
            injector, rng = faults.connect(store.group), Random(seed)
            for name, injection in INJECTIONS.items():
                say(f"{members} members on Ray: {name}")
                _put("warm", [store], 1, rng, time.monotonic, time.sleep)  # until the previous fault has worn off
                injection.inject(injector, members)
                _put(name, [store], seconds, rng, time.monotonic, time.sleep)
                injector.heal()
        puts = labelled(analysis.load_run(*Path(runs).iterdir()))
    title = f"{members} members on Ray"
    yield from _shares(title, puts, None)
    yield _share(f"{title}, all causes", _slow(puts), 85)
    yield from _errors(title, puts)


def _repeat(source: Path, target: Path, times: int, without: Collection[str] = ()) -> None:
    """Writes a frame's lines so many times, each time with later times, log indexes and batches."""
    steps = dict.fromkeys(("time", "t_invoke", "t_return"), 10**10)
    steps |= dict.fromkeys(("log_index", "first_index", "last_index", "batch", "batch_ahead"), 10**4)
    lines = [json.loads(line) for line in source.read_text().splitlines()]
    with target.open("w") as file:
        for turn, line in product(range(times), lines):
            columns = {name: values for name, values in line.items() if name not in without}
            for name in steps.keys() & columns.keys():
                columns[name] = [None if each is None else each + turn * steps[name] for each in columns[name]]
            file.write(json.dumps(columns, separators=(",", ":")) + "\n")


def run_explain_cost(operations: int, say: Callable[[str], None]) -> Iterator[Figure]:
    """Measures the worst case: each operation is a put with a log entry of its own. The target compares with a load of
    only the operations, without the columns and the frame that `explain` needs."""
    load_run, explain = analysis.load_run, analysis.explain
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        say(f"writing {operations:,} operations")
        with simulate(record_dir=folder) as sim:
            store = sim.connect()
            for number in range(1000):
                store.put(f"k{number}", number)
        whole, bare, times = sim.run.path, Path(folder, "bare"), operations // 1000
        shutil.copytree(whole, bare)
        new = [column.name for column in OPS.columns if column.since_format >= PARTS_SINCE_FORMAT]
        _repeat(whole / "ops.jsonl", bare / "ops.jsonl", times, without=new)
        for name in ("ops.jsonl", "logs.jsonl"):
            _repeat(whole / name, whole / name, times)
        say("loading and explaining them")
        marks_s = [time.process_time()]
        load_run(bare)
        marks_s.append(time.process_time())
        run = load_run(whole)
        marks_s.append(time.process_time())
        parts = explain(run)
        marks_s.append(time.process_time())
    assert not parts["unexplained_ms"].any(), "the repeated rows do not join"
    bare_s, whole_s, explain_s = (after - before for before, after in pairwise(marks_s))
    yield Figure(name="loading only the operations", value=bare_s, unit="s")
    yield Figure(name=f"loading them with their parts and {len(run.logs):,} rows of logs", value=whole_s, unit="s")
    yield Figure(name="explaining them", value=explain_s, unit="s")
    yield Figure(name="explaining over loading only the operations", value=explain_s / bare_s, at_most=2)
