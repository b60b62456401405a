"""How long it takes to load, summarise, check and report a recorded run, and how much memory that needs.

Each measurement is a process of its own, which runs this file with one tree's package. So this file imports nothing
from `tests`. The first tree writes the runs, because a later version reads an earlier one's files.
"""

from __future__ import annotations

import gc
import json
import math
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from itertools import islice, product
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final
from unittest.mock import patch

import numpy as np

import raft_actors
from raft_actors import analysis
from raft_actors.recording.columns import LINE_ROWS_MAX, lines_of
from raft_actors.recording.writer import RunFacts, RunWriter

OPERATIONS: Final = 600_000
TEN_MILLION: Final = 10_000_000
KEYS: Final = 1_000
CLIENTS: Final = 8
TIMEOUTS: Final = 10
STEP_NS: Final = 100_000
"""The time between two operations. Each lasts several steps, so that the clients overlap."""
PRIME: Final = 2**128 - 159
"""The modulus of a fingerprint that reveals its value."""

PLAIN: Final = "puts and gets"
TIMED_OUT: Final = "with ten timed-out puts"
APPENDS: Final = "with appends"
HASHED: Final = "with appends, values hashed"
"""A base may be too old for hashes, so it checks the run `APPENDS` instead."""
CHECK_TARGETS: Final = {
    (TIMED_OUT, "check, s"): (10, 20),
    (APPENDS, "check, s"): (6, 12),
    (HASHED, "check, s"): (6, 12),
    (PLAIN, "check, s"): (2, 4),
    (PLAIN, "load_run, s"): (1.8, 3),
    (PLAIN, "peak after load_run, MB"): (1.4, 2),
    (PLAIN, "report, s"): (1.6, 3),
}
"""By run and figure: how many times better than release 2.2.0 it must be, and the aim."""

JOBS: Final = 800
JOB_RUNS: Final = {f"{JOBS} jobs, removed by {op}": op for op in ("delete", "commit", "delete_prefix")}
"""Each job is put, listed by a scan, and removed by this operation. A transaction is recorded as a commit."""
SCAN_TARGETS: Final = {(kind, "check, s"): (12, 12) for kind in JOB_RUNS}
"""The same against release 3.2.0."""

SMALL: Final = "small, simulated"
LINES: Final = "large, as JSON lines"
CLOSED: Final = "large, closed"
LONE_PUTS: Final = "simulated lone puts, closed"
TARGETS: Final = {
    (SMALL, "summary, ms"): (4, 8),
    (CLOSED, "summary of a third, ms"): (1.8, 4),
    (SMALL, "sim.run, ms"): (1.5, 2.5),
    (CLOSED, "load_run, s"): (1.3, 2),
    (CLOSED, "peak after load_run, MB"): (1.3, 2),
    (SMALL, "report, s"): (1.1, 1.5),
    (LINES, "load_run, s"): (1, 1.5),
    (LINES, "peak after load_run, MB"): (0.9, 1),
    (LONE_PUTS, "bytes for each put"): (2, 2),
}
"""The same against commit 5db730929, the last one whose loader did not use Arrow. The last is against release 2.4."""

LONG_CHAOS: Final = "1,200 faults, 80,000 operations"
BUSY_CHAOS: Final = "240 faults, a million operations"
CHAOS_COMMAND: Final = "bench --simulate --chaos 4545 --rate 17.6"
"""Records `LONG_CHAOS`. `BUSY_CHAOS` is that run's beginning, with each operation many times."""
FAULT_TABLES: Final = ("unavailability", "leader_gaps", "phases")
FAULT_TARGETS: Final = {
    (LONG_CHAOS, "report, s"): (2.1, 2.8),
    (LONG_CHAOS, "unavailability, ms"): (2.5, 3.5),
    (LONG_CHAOS, "leader_gaps, ms"): (3.2, 4.4),
    (LONG_CHAOS, "phases, ms"): (20, 30),
    (BUSY_CHAOS, "those three tables, ms"): (4, 5.6),
}
"""The same against release 2.5.0, in CPU time."""


def run_analysis(
    trees: Mapping[str, Path], operations: int, turns: int, say: Callable[[str], None]
) -> dict[tuple[str, str], dict[str, list[float]]]:
    """Returns the values of `TARGETS` by tree, one for each turn. The trees work at once, under the same load."""
    figures: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, ThreadPoolExecutor() as pool:

        def in_all_trees(task: str, kind: str) -> dict[str, dict[str, float]]:
            results = pool.map(lambda name: _in_tree(trees[name], task, Path(folder, name, kind)), trees)
            return dict(zip(trees, results, strict=True))

        say(f"writing and closing {operations:,} operations")
        _in_tree(next(iter(trees.values())), "write", written := Path(folder, "written"), PLAIN, operations)
        for name, kind in product(trees, (LINES, CLOSED)):
            shutil.copytree(written, Path(folder, name, kind))
        in_all_trees("close", CLOSED)
        for name, measured in in_all_trees("size", LONE_PUTS).items():
            figures[LONE_PUTS, "bytes for each put"][name].append(measured["bytes"])
        for turn, (task, kind) in product(range(turns), [("small", SMALL), ("load", LINES), ("load", CLOSED)]):
            say(f"turn {turn + 1} of {turns}: {kind}")
            for name, measured in in_all_trees(task, kind).items():
                for figure, value in measured.items():
                    figures[kind, figure][name].append(value)
    return {target: figures[target] for target in TARGETS}


def run_checks(
    trees: Mapping[str, Path], operations: int, turns: int, say: Callable[[str], None]
) -> dict[tuple[str, str], dict[str, list[float]]]:
    """Returns the values of `CHECK_TARGETS` by tree, one for each turn. The trees alternate; the last one is ours."""
    figures: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    oldest, ours = next(iter(trees.values())), [*trees.values()][-1]
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        for kind in (PLAIN, TIMED_OUT, APPENDS, HASHED):
            _in_tree(oldest, "write", Path(folder, kind), kind, operations if kind == PLAIN else operations // 3)
        for turn in range(1, turns + 1):
            for kind in (TIMED_OUT, APPENDS, HASHED, PLAIN):
                for name, tree in trees.items():
                    if kind == HASHED and tree != ours:
                        measured = {"check, s": figures[APPENDS, "check, s"][name][-1]}
                    else:
                        say(f"turn {turn} of {turns}: {name}, {kind}")
                        measured = _in_tree(tree, "report" if kind == PLAIN else "check", Path(folder, kind))
                    for figure, value in measured.items():
                        figures[kind, figure][name].append(value)
    return {target: figures[target] for target in CHECK_TARGETS}


def run_scans(
    trees: Mapping[str, Path], turns: int, say: Callable[[str], None]
) -> dict[tuple[str, str], dict[str, list[float]]]:
    """Returns the values of `SCAN_TARGETS` by tree, one for each turn. The trees alternate."""
    figures: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        for op in JOB_RUNS.values():
            _in_tree(next(iter(trees.values())), "jobs", Path(folder, op), op, JOBS)
        for turn, (kind, op), name in product(range(turns), JOB_RUNS.items(), trees):
            say(f"turn {turn + 1} of {turns}: {name}, {kind}")
            (path,) = Path(folder, op).iterdir()
            figures[kind, "check, s"][name].append(_in_tree(trees[name], "check", path)["check, s"])
    return figures


def run_faults(
    trees: Mapping[str, Path], turns: int, say: Callable[[str], None]
) -> tuple[dict[tuple[str, str], dict[str, list[float]]], dict[str, bool]]:
    """Returns the values of `FAULT_TARGETS` by tree, one for each turn, and for each table whether the trees agree."""
    figures: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        say(f"recording raft-kv {CHAOS_COMMAND}")
        _in_tree(next(iter(trees.values())), "chaos", folder)
        (path,) = Path(folder).iterdir()
        for turn, kind, name in product(range(turns), (LONG_CHAOS, BUSY_CHAOS), trees):
            say(f"turn {turn + 1} of {turns}: {name}, {kind}")
            for figure, value in _in_tree(trees[name], "faults", path, kind).items():
                figures[kind, figure][name].append(value)
        say("comparing the tables")
        hashes = [_in_tree(tree, "hashes", path) for tree in trees.values()]
    are_equal = {table: hashes[0][table] == hashes[-1][table] for table in hashes[0]}
    return {target: figures[target] for target in FAULT_TARGETS}, are_equal


def target_rows(
    figures: Mapping[tuple[str, str], Mapping[str, list[float]]], reached: Callable[[float, float, float], str]
) -> Iterator[dict[str, str]]:
    """Yields a row for each target: each tree's median, and with a base the median of the ratios within each turn."""
    for (kind, figure), by_tree in figures.items():
        row = {"run": kind, "figure": figure} | {name: f"{median(values):.2f}" for name, values in by_tree.items()}
        if len(by_tree) == 2:
            times = median(theirs / ours for theirs, ours in zip(*by_tree.values(), strict=True))
            must, aim = (TARGETS | CHECK_TARGETS | SCAN_TARGETS | FAULT_TARGETS)[kind, figure]
            row |= {"times better": f"{times:.2f}", "must": f"{must:g}", "aim": f"{aim:g}"}
            row["reached"] = reached(times, must, aim)
        yield row


def run_once(tree: Path, operations: int, say: Callable[[str], None]) -> list[dict[str, str]]:
    """Loads and checks one run of puts and gets, and returns a row for each figure."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        say(f"writing {operations:,} operations")
        _in_tree(tree, "write", Path(folder, "run"), PLAIN, operations)
        say("loading and checking them")
        measured = _in_tree(tree, "check", Path(folder, "run"))
    return [{"figure": figure, "value": f"{value:,.1f}"} for figure, value in measured.items()]


def _in_tree(tree: Path, *arguments: object) -> dict[str, float]:
    command = [sys.executable, "-P", __file__, *map(str, arguments)]
    printed = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, text=True)
    measured: dict[str, float] = json.loads(printed.splitlines()[-1])
    return measured


# -- in the process of one tree ---------------------------------------------------------------------------------------


def operation_rows(kind: str, count: int) -> Iterator[dict[str, Any]]:
    """Yields a linearizable history in which half of the operations write. With appends, half of those append."""
    random, version = Random(0), 0
    stored: dict[str, tuple[int, bytes]] = {}
    timeouts = {count * n // (TIMEOUTS + 1) for n in range(1, TIMEOUTS + 1)} if kind == TIMED_OUT else set()
    key = ""
    for step in range(count):
        client, moment_ns = f"client{step % CLIENTS}", (step + CLIENTS) * STEP_NS
        row: dict[str, Any] = {"op_id": f"{client}-{step // CLIENTS + 1}", "client": client, "status": "ok"}
        row |= {"t_invoke": moment_ns - random.randrange(4 * STEP_NS), "attempts": 1, "server": 0, "leader": 0}
        row |= {"t_return": moment_ns + random.randrange(4 * STEP_NS)}
        follows_timeout = step - 1 in timeouts
        key = key if follows_timeout else f"key{random.randrange(KEYS)}"
        seen, body = stored.get(key, (0, b""))
        if step in timeouts or (not follows_timeout and random.random() < 0.5):
            is_append = kind in (APPENDS, HASHED) and random.random() < 0.5
            version, given = version + 1, random.randbytes(20)
            stored[key] = version, body + given if is_append else given
            row |= {"op": "append" if is_append else "put", "version": version, "term": 1, **_value(kind, given)}
        else:
            row |= {"op": "get", "consistency": "linearizable", "found": seen > 0}
            row |= {"version": seen, **_value(kind, body)} if seen else {}
        if step in timeouts:
            row |= {"status": "unknown", "error": "Timeout", **dict.fromkeys(["version", "term", "server", "leader"])}
        yield row | {"key": key}


def _value(kind: str, body: bytes) -> dict[str, Any]:
    bits = f"#{blake2b(body, digest_size=16).hexdigest()}" if kind == HASHED else f"{int.from_bytes(body) % PRIME:032x}"
    return {"value_size": len(body), "value": f"bytes:{len(body)}:{bits}"}


def write_run(path: Path, kind: str, count: int) -> None:
    """Writes the operations past the writer, which would drop rows that come this fast."""
    with RunWriter(path, RunFacts(cluster_size=3, began="created")) as writer:
        writer.record("faults", {"fault_id": "f1", "kind": "kill", "target": "1", "t_start": count * STEP_NS // 2})
    rows = operation_rows(kind, count)
    with (path / "ops.jsonl").open("wb") as file:
        while some := list(islice(rows, LINE_ROWS_MAX)):
            file.write(lines_of("ops", some).data)
    meta = json.loads((path / "meta.json").read_text())
    meta |= {"rows": meta["rows"] | {"ops": count}, "t_end": (count + 2 * CLIENTS) * STEP_NS}
    (path / "meta.json").write_text(json.dumps(meta))


def measure(path: Path, with_report: bool) -> dict[str, float]:
    """Returns seconds of CPU time, without that of imports, and the peak of the process's resident memory."""
    load_run, check_run = analysis.load_run, analysis.check_run
    figures: dict[str, float] = {}

    def timed(name: str, step: Callable[[], Any]) -> Any:
        began_s = time.process_time()
        result = step()
        figures[f"{name}, s"] = time.process_time() - began_s
        figures[f"peak after {name}, MB"] = _peak_mb()
        return result

    run = timed("load_run", lambda: load_run(path))
    verdict = timed("check", lambda: check_run(run, time_budget_s=3600))
    assert verdict.judgement.value == "ok", verdict
    if with_report:
        write_report = analysis.write_report
        timed("report", lambda: write_report(run, verdict, path / "report.html"))
    return figures


def measure_load(path: Path) -> dict[str, float]:
    """Loads a run, and summarises its middle third, in which a member is killed."""
    load_run = analysis.load_run
    began_s = time.process_time()
    run = load_run(path)
    figures = {"load_run, s": time.process_time() - began_s, "peak after load_run, MB": _peak_mb()}
    third = replace(run, ops=run.ops[len(run.ops) // 3 : 2 * len(run.ops) // 3].reset_index(drop=True))
    return figures | {"summary of a third, ms": _summary_ms(third, repeats=3)}


def measure_small(report: Path) -> dict[str, float]:
    """Analyses a sweep of 600 puts. The first load also imports, so the median leaves it out."""
    loads_s = []
    for _ in range(3):
        with raft_actors.simulate(members=3, seed=1) as sim:
            store = sim.connect()
            for share in (0, 0.01, 0.1):
                sim.faults.drop(request=share)
                for number in range(200):
                    store.put("n", number)
            sim.faults.heal()
            sim.faults.kill("leader")
            store.get("n")
        loads_s.append(_cpu_s(partial(getattr, sim, "run")))
    return {
        "sim.run, ms": 1000 * median(loads_s),
        "summary, ms": _summary_ms(sim.run, repeats=11),
        "report, s": _cpu_s(partial(analysis.write_report, sim.run, analysis.check_run(sim.run), report)),
    }


def measure_size(path: Path, count: int = 3_000) -> dict[str, float]:
    """The bytes of a closed run for each put of a lone caller, with the put's rows in all frames."""
    with raft_actors.simulate(members=3, seed=1, record_dir=str(path)) as sim:
        store = sim.connect()
        for number in range(count):
            store.put(f"key{number % KEYS}", number)
    analysis.close_run(sim.run.path)
    return {"bytes": sum(file.stat().st_size for file in path.rglob("*.parquet")) / count}


def record_jobs(folder: Path, op: str, count: int) -> None:
    with raft_actors.simulate(members=1, seed=1, record_dir=str(folder)) as sim:
        store = sim.connect()
        for number in range(count):
            store.put(key := f"jobs/{number:06}", number)
            store.scan("jobs/")
            if op == "commit":
                store.transact(lambda transaction, key=key: (transaction.get(key), transaction.delete(key)))
            else:
                getattr(store, op)(key)


def record_chaos(folder: Path) -> None:
    from raft_actors.kv.cli.main import cli

    with patch("raft_actors.kv.cli.bench.SECONDS_MAX", math.inf):  # an hour has only 960 faults
        cli.main([*CHAOS_COMMAND.split(), f"--record-dir={folder}"], standalone_mode=False)


def measure_faults(path: Path, kind: str) -> dict[str, float]:
    """Each table takes the median of three calls, because the first call also imports."""
    run = analysis.load_run(path) if kind == LONG_CHAOS else _busy(analysis.load_run(path))
    tables_ms = {
        f"{name}, ms": 1000 * median(_cpu_s(partial(getattr(analysis, name), run)) for _ in range(3))
        for name in FAULT_TABLES
    }
    if kind == BUSY_CHAOS:
        return {"those three tables, ms": sum(tables_ms.values())}
    report = partial(analysis.write_report, run, analysis.check_run(run), path / "report.html")
    return tables_ms | {"report, s": _cpu_s(report)}


def _busy(run: analysis.Run, faults: int = 240, operations: int = 1_000_000) -> analysis.Run:
    """Returns the run until it has had so many faults. Its operations are repeated, a microsecond apart."""
    end_ns = int(run.faults["t_start"][faults])
    early = run.ops[run.ops["t_invoke"] < end_ns]
    repeats, rows = np.divmod(np.arange(operations), len(early))
    ops = early.take(rows)
    ops = ops.assign(**{name: ops[name] + 1000 * repeats for name in ("t_intended", "t_invoke", "t_return")})
    ops, events = ops.sort_values("t_invoke", ignore_index=True), run.events[run.events["t_event"] < end_ns]
    return replace(run, ops=ops, events=events, faults=run.faults[:faults], meta=run.meta | {"t_end": end_ns})


def hash_tables(path: Path) -> dict[str, str]:
    """Returns a hash of the cells and dtypes of each table that depends on the faults, also for awkward runs."""
    run = analysis.load_run(path)
    is_lost = run.ops.index % 5_000 == 100
    unreturned = run.ops.assign(
        status=run.ops["status"].mask(is_lost, "unknown"),
        **{name: run.ops[name].mask(is_lost) for name in ("t_return", "latency_ms", "term", "server")},
    )
    runs = {
        "as recorded": run,
        "a million operations": _busy(run),
        "shuffled rows": replace(
            run, **{name: getattr(run, name).sample(frac=1, random_state=0) for name in ("ops", "events", "faults")}
        ),
        "clocks that differ": replace(
            run, meta=run.meta | {"clock_bounds_ns": {"ops": 3_000_000, "events": 2_000_000, "faults": 1_000_000}}
        ),
        "calls that never returned": replace(run, ops=unreturned),
    }
    tables = {name: getattr(analysis, name) for name in FAULT_TABLES}
    tables |= {f"summary by {by}": partial(analysis.summary, by=by) for by in ("fault", "phase")}
    hashes = {}
    for (variant, each), (name, table_of) in product(runs.items(), tables.items()):
        table = table_of(replace(each, ops=each.ops.drop(columns="fault")))  # so that `summary` finds the faults anew
        hashes[f"{name}, {variant}"] = blake2b(f"{table.to_csv()}{table.dtypes}".encode()).hexdigest()
    return hashes


def _summary_ms(run: analysis.Run, repeats: int) -> float:
    return 1000 * median(_cpu_s(partial(analysis.summary, run, by="fault")) for _ in range(repeats))


def _cpu_s(step: Callable[[], object]) -> float:
    gc.freeze()  # or a collection of the earlier steps' objects would count for this one
    began_s = time.process_time()
    step()
    return time.process_time() - began_s


def _peak_mb() -> float:
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6
    # On Linux, `ru_maxrss` begins at the peak of the process that has started this one.
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


if __name__ == "__main__":
    task, run_path, *rest = sys.argv[1:]
    tasks: dict[str, Callable[[Path], object]] = {
        "write": lambda path: write_run(path, rest[0], int(rest[1])),
        "close": lambda path: {"is_closed": analysis.close_run(path)},
        "check": partial(measure, with_report=False),
        "report": partial(measure, with_report=True),
        "load": measure_load,
        "small": measure_small,
        "size": measure_size,
        "jobs": lambda path: record_jobs(path, rest[0], int(rest[1])),
        "chaos": record_chaos,
        "faults": lambda path: measure_faults(path, rest[0]),
        "hashes": hash_tables,
    }
    print(json.dumps(tasks[task](Path(run_path)) or {}))
