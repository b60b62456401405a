"""Injects one known cause at a time, and counts the slow puts for which `analysis.explain` names that cause.

tests/support/simulation/episodes.py has the faults. A put is *slow* above three times the median without faults.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from itertools import pairwise, product
from pathlib import Path
from random import Random

import pandas as pd

from raft_actors import analysis, faults, simulate
from raft_actors.analysis.stats.parts import COLUMNS
from raft_actors.recording.schema import OPS, PARTS_SINCE_FORMAT
from tests.support.measuring.figures import Figure
from tests.support.measuring.stores import fresh_store
from tests.support.simulation.episodes import DELAY_MS, INJECTIONS, NONE, labelled, put_for, simulated_episode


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
                put_for("warm", [store], 1, rng, time.monotonic, time.sleep)  # until the previous fault has worn off
                injection.inject(injector, members)
                put_for(name, [store], seconds, rng, time.monotonic, time.sleep)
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
