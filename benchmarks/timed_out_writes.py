"""How long `check_run` takes on simulated runs in which many writes time out, and whether it finds planted faults.

Each workload is simulated once. Each tree then records the same rows, with values and with hashes, and checks them in
a process of its own, which runs this file with that tree's package. So this file imports nothing from `tests`.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import pickle
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import raft_actors
from raft_actors import analysis, kv
from raft_actors.errors import FaultFailed
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.schema import RawValue, Row
from raft_actors.recording.writer import RunFacts, RunWriter

CLIENTS: Final = 16
READ_SHARE: Final = 0.02
"""Reads are rare, because each read settles the writes before it."""
LOST, DOUBLED, REORDERED, NOT_DONE = (
    "a lost append",
    "a doubled append",
    "reordered appends",
    "a read of a rejected put",
)
SHRUNK, GROWN = "many lost appends", "many doubled appends"
"""Appends that timed out cannot make up for so many bytes, so a run with hashes shows these faults too."""
CHECK_PER_SIMULATION_MAX: Final = 2
PLANTED_PER_SIMULATION_MAX: Final = 4 * CHECK_PER_SIMULATION_MAX
BY_SIZE: Final = "unknown by size"
"""The judgement on a run with hashes that has an order in which all sizes fit."""
CHECK_MB_MAX: Final = 150
LONE_SPEEDUP_MIN: Final = 20
GUARD_RATIO_MAX: Final = 1.3
GUARD_TURNS: Final = 3


class Workload(NamedTuple):
    """Each write is drawn from `writes`."""

    writes: tuple[str, ...]
    key_count: int
    operations: int
    faults: tuple[str, ...] = ()
    is_hasty: bool = False
    """Whether most timeouts are short, and only writes are lost. The clients then keep finding the leader, so fewer
    writes are `not_done`, and more have an unknown outcome."""


MIXED: Final = ("append",) * 8 + ("put", "delete")
LONE: Final = "one client, twelve appends time out"
WORKLOADS: Final = {
    "appends": Workload(("append",), 1, 1_500, (LOST, DOUBLED, REORDERED, SHRUNK, GROWN)),
    "appends, hasty": Workload(("append",), 1, 1_500, (LOST, DOUBLED, REORDERED, SHRUNK, GROWN), is_hasty=True),
    "puts and deletes": Workload(("put", "put", "delete"), 1, 1_500, (NOT_DONE,)),
    "put_many": Workload(("put_many",), 3, 1_500),
    "mixed": Workload(MIXED, 2, 1_000, (LOST, DOUBLED, REORDERED, NOT_DONE)),
    "mixed, hasty": Workload(MIXED, 2, 1_000, (LOST, DOUBLED, REORDERED, NOT_DONE), is_hasty=True),
    "mixed, long": Workload(MIXED, 2, 5_000),
}
GUARDS: Final = {"healthy": 300_000, "keys that expire": 18_000}


# -- the runs ---------------------------------------------------------------------------------------------------------


@contextmanager
def _raw_rows() -> Iterator[list[Row]]:
    """Collects a simulation's operations before their values become fingerprints."""
    rows, apply = [], Fingerprinter.apply

    def collect(fingerprinter: Fingerprinter, frame: str, row: Row) -> Row:
        if frame == "ops":
            rows.append(pickle.dumps(row))
        return apply(fingerprinter, frame, row)

    decoded: list[Row] = []
    with patch.object(Fingerprinter, "apply", collect):
        yield decoded
    decoded += map(pickle.loads, rows)


def simulate_lone_client() -> list[Row]:
    """Twelve times, an append takes effect but times out, and three more succeed. One read comes at the end."""
    with _raw_rows() as rows, raft_actors.simulate(seed=1) as sim:
        store = sim.connect()
        store.append("log", "begin;")
        for number in range(12):
            sim.faults.drop(reply=1.0)
            with suppress(kv.OperationError):
                store.append("log", f"<{number:02} lost>", timeout_s=0.2)
            sim.faults.heal()
            for more in range(3):
                store.append("log", f"<{number:02} ok {more}>")
        store.get("log")
    return rows


def simulate_faults(workload: Workload, seed: int, read_share: float = READ_SHARE) -> list[Row]:
    """A third of the clients' requests and replies are lost, and a member is killed every two seconds."""
    random, numbers = Random(seed), iter(range(workload.operations))
    keys = [f"key{number}" for number in range(workload.key_count)]

    async def call(store: Any) -> None:
        for number in numbers:
            op = "get" if random.random() < read_share else random.choice(workload.writes)
            key, value = random.choice(keys), f"<{number}{'.' * random.randrange(8)}>"
            arguments = {
                "get": (key,),
                "delete": (key,),
                "put_many": ({each: random.randrange(3) for each in random.sample(keys, min(2, len(keys)))},),
            }.get(op, (key, value))
            timeout_s = random.choice((0.02, 0.03, 0.05, 0.3)) if workload.is_hasty else random.uniform(0.02, 0.3)
            with suppress(kv.OperationError):
                await getattr(store, op)(*arguments, timeout_s=timeout_s)
            await asyncio.sleep(random.uniform(0, 0.05))

    async def kill() -> None:
        while True:
            await asyncio.sleep(2)
            with suppress(FaultFailed):  # the member may still be down
                sim.faults.kill(random.randrange(3))

    with _raw_rows() as rows, raft_actors.simulate(seed=seed) as sim:
        labels = [f"client-{number}" for number in range(CLIENTS)]
        stores = [sim.connect(label) for label in labels]
        where: dict[str, Any] = {"method": "submit"} if workload.is_hasty else {}
        for label in labels:
            sim.faults.drop(request=1 / 3, src=label, **where)
            sim.faults.drop(reply=1 / 3, dst=label, **where)
        killer = sim.spawn(kill())
        sim.gather(*(call(store.aio) for store in stores))
        killer.cancel()
        sim.faults.heal()
        for key in keys:
            stores[0].get(key)
    return rows


def planted(rows: list[Row], fault: str) -> list[Row]:
    """Returns the rows as a faulty store would have made them. The fault comes late, which costs the search most."""
    rows = deepcopy(rows)
    writes = {row["value"].body: row for row in rows if row["op"] in ("put", "append") and row["status"] == "ok"}
    reads = [row["value"] for row in rows if row["op"] == "get" and row.get("value")]
    pieces = [[piece + b">" for piece in read.body.split(b">")[:-1]] for read in reads]
    if fault == NOT_DONE:
        puts = [writes[first] for first, *_ in pieces if first in writes and writes[first]["op"] == "put"]
        puts[len(puts) * 3 // 4].update(status="not_done", version=None, error="NoQuorum")
        return rows
    if fault in (SHRUNK, GROWN):
        late = sorted(reads, key=lambda read: len(read.body))[len(reads) * 3 // 4 :]
        half = late[0].body[: len(late[0].body) // 2]
        for read in late:
            read.body = read.body.removeprefix(half) if fault == SHRUNK else half + read.body
        return rows
    pairs = {(a, b): None for each in pieces for a, b in pairwise(each[1:]) if a in writes and b in writes}
    one, other = [*pairs][len(pairs) * 3 // 4]
    wrong = {LOST: other, DOUBLED: one + one + other, REORDERED: other + one}[fault]
    for read in reads:
        read.body = read.body.replace(one + other, wrong)
    return rows


def guard_rows(kind: str) -> Iterator[Row]:
    """Yields puts and gets of 100 keys, one after another. A key that expires is missing for every other get."""
    version = 0
    for step in range(GUARDS[kind]):
        key, is_put = f"key{step // 3 % 100}", step % 3 == 0
        row: Row = {"op_id": f"c-{step + 1}", "client": "c", "op": "put" if is_put else "get", "key": key}
        row |= {"status": "ok", "t_invoke": step * 1_000_000, "t_return": step * 1_000_000 + 500_000}
        version += is_put
        if kind != "healthy" and step % 3 == 2:
            version += 1
            yield row | {"found": False}
            continue
        row |= {"version": version, "value": RawValue("str", b"%20d" % version)}
        yield row | ({"expires": True, "lifetimes_ms": {key: 1}} if is_put and kind != "healthy" else {})


def record(path: Path, rows: list[Row], *, reveals_values: bool) -> None:
    facts = RunFacts(cluster_size=3, began="created", reveals_values=reveals_values)
    with RunWriter(path, facts, buffer_rows_max=sys.maxsize) as writer:
        for row in rows:
            writer.record("ops", row)


# -- the table --------------------------------------------------------------------------------------------------------


class Check(NamedTuple):
    """The result of one `check_run`."""

    judgement: str
    cpu_s: float
    added_mb: float
    """By how much the check has raised the peak of the process's memory."""
    peak_mb: float
    has_smallest_prefix: bool

    def __str__(self) -> str:
        return f"{self.judgement.upper()}, {self.cpu_s:.2f} s, {self.added_mb:.0f} MB"


def run_timeouts(
    trees: Mapping[str, Path], base_budget_s: float, say: Callable[[str], None]
) -> Iterator[dict[str, str]]:
    """Yields a row for each run. The last tree is ours, and has the default budgets."""
    ours = [*trees][-1]

    def checks(rows: list[Row], form: str, budget_s: float = base_budget_s, turns: int = 1) -> dict[str, Check]:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
            Path(folder, "rows").write_bytes(pickle.dumps(rows))
            for name in trees if turns > 1 else ():  # a large run's recording would hide the check's peak of memory
                _in_tree(trees[name], Path(folder, name), form, 0)
            results: dict[str, list[Check]] = {name: [] for name in trees}
            for name in [*trees] * turns:
                measured = _in_tree(trees[name], Path(folder, name), form, 60 if name == ours else budget_s)
                results[name].append(Check(*measured))
        return {name: each[0]._replace(cpu_s=median(x.cpu_s for x in each)) for name, each in results.items()}

    def row(run: str, found: Mapping[str, Check], must: str, is_reached: bool | None) -> dict[str, str]:
        cells = {"run": run, **{name: str(check) for name, check in found.items()}, "must": must}
        cells["reached"] = "-" if is_reached is None else "yes" if is_reached else "NO"
        say(" | ".join(cells.values()))
        return cells

    found = checks(simulate_lone_client(), "values", budget_s=60)
    base, here = next(iter(found.values())), found[ours]
    is_fast = base is here or base.cpu_s >= LONE_SPEEDUP_MIN * here.cpu_s
    yield row(LONE, found, f"OK, {LONE_SPEEDUP_MIN} times as fast", here.judgement == "ok" and is_fast)

    for name, workload in WORKLOADS.items():
        began_s = time.process_time()
        rows = simulate_faults(workload, seed=1)
        simulation_s = time.process_time() - began_s
        unknown = sum(each["status"] == "unknown" for each in rows) / len(rows)
        for form in ("values", "hashes"):
            here = (found := checks(rows, form))[ours]
            limit_s = CHECK_PER_SIMULATION_MAX * simulation_s
            expected = BY_SIZE if form == "hashes" and "append" in workload.writes else "ok"
            is_reached = here.judgement == expected and here.cpu_s <= limit_s and here.added_mb <= CHECK_MB_MAX
            run = f"{name}: {workload.operations:,}, {unknown:.0%} unknown, {form}"
            yield row(run, found, f"{expected.upper()}, {limit_s:.1f} s, {CHECK_MB_MAX} MB", is_reached)
            for fault in workload.faults:
                here = (found := checks(planted(rows, fault), form))[ours]
                limit_s = PLANTED_PER_SIMULATION_MAX * simulation_s
                is_found = here.judgement == "illegal" and here.has_smallest_prefix and here.cpu_s <= limit_s
                is_hidden = here.judgement == BY_SIZE and fault not in (SHRUNK, GROWN)
                yield row(f"  with {fault}", found, f"ILLEGAL, {limit_s:.1f} s", None if is_hidden else is_found)

    for name, count in GUARDS.items():
        found = checks([*guard_rows(name)], "hashes", budget_s=60, turns=GUARD_TURNS)
        base, here = next(iter(found.values())), found[ours]
        is_level = max(here.cpu_s / base.cpu_s, here.peak_mb / base.peak_mb) <= GUARD_RATIO_MAX
        must = f"OK, {GUARD_RATIO_MAX} times the base"
        yield row(f"{name}: {count:,}", found, must, None if base is here else here.judgement == "ok" and is_level)


def _in_tree(tree: Path, *arguments: object) -> Any:
    command = [sys.executable, "-P", __file__, *map(str, arguments)]
    printed = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, text=True)
    return json.loads(printed.splitlines()[-1])


def _check(path: Path, budget_s: float) -> Check:
    run, check_run = analysis.load_run(path), analysis.check_run
    gc.freeze()  # or a collection of the imports' objects would count for the check
    before_mb, began_s = _peak_mb(), time.process_time()
    verdict = check_run(run, time_budget_s=budget_s)
    has_prefix = bool(verdict.illegal) and all(each.is_smallest for each in verdict.illegal)
    is_by_size = len(verdict.reasons) == 1 and "make up for the size" in verdict.reasons[0]
    judgement = BY_SIZE if is_by_size else verdict.judgement.value
    return Check(judgement, time.process_time() - began_s, _peak_mb() - before_mb, _peak_mb(), has_prefix)


def _peak_mb() -> float:
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6
    # On Linux, `ru_maxrss` begins at the peak of the process that has started this one.
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


if __name__ == "__main__":
    run_path, run_form, given_s = Path(sys.argv[1]), sys.argv[2], float(sys.argv[3])
    if not run_path.exists():
        record(run_path, pickle.loads(run_path.with_name("rows").read_bytes()), reveals_values=run_form == "values")
    print(json.dumps(_check(run_path, given_s) if given_s else None))
