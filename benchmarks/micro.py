"""A microbenchmark of the CPU time that each step of a put and a get takes, without Ray, network or syncs.

`run_micro` runs this file as a script, with the package of each checkout in alternation, because the speed of a shared
machine varies. `measure_values` times whole calls with large values instead, such as embeddings.
"""

from __future__ import annotations

import json
import logging
import os
import random
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any, Final

import numpy as np

from raft_actors import kv
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.protocol.watch import WatchCall, encode_call, topic_of
from raft_actors.kv.server.change_log import Watchers
from raft_actors.kv.server.machine import KVMachine
from raft_actors.storage.files import Files
from tests.support.storage.directories import open_at
from tests.support.storage.logs import append, command

COUNT: Final = 1_000
"""Operations in one round; the commands of a batch."""
ROUNDS: Final = 15
TURNS: Final = 9
WATCHERS: Final = 100
VALUE: Final = "x" * 100
KEYS: Final = 40
"""The keys of one round of `measure_values`."""
VALUE_ROUNDS: Final = 5
TARGETS: Final = {
    "1,536 floats: scan_iter": (2.6, 4.0),
    "1,536 floats: get": (1.5, 2.5),
    "1,536 floats: put_many": (1.25, 2.0),
    "8,192 ints: get": (2.5, 4.0),
    "an array of 1,536 float32: put_many": (1.7, 2.5),
}
"""How many times as fast as release 3.0.0 a call must be, and should be."""
NO_SLOWER: Final = (0.85, 1.0)
"""The target of all other calls."""


def measure() -> dict[str, float]:
    """Microseconds of CPU by step. Runs with the packages of any commit that has the imported names."""
    requests = Requests(group="default", allow_pickle=True, limits=Limits())
    machine = KVMachine(Limits())
    keys = [f"user:{number:06d}" for number in range(COUNT)]
    puts = [requests.put(key, VALUE, None) for key in keys]
    gets = [requests.get(key, None, "linearizable") for key in keys]
    commands = [put.data for put in puts]
    written = _apply(machine, commands)
    found = [machine.query(get.data) for get in gets]
    steps: dict[str, Callable[[], object]] = {
        "put: make the command": lambda: [requests.put(key, VALUE, None) for key in keys],
        "put: apply it, the key is there": lambda: _apply(machine, commands),
        "put: apply it, the key is new": lambda: _apply(KVMachine(Limits()), commands),
        "put: read its result": lambda: [put.decode(result) for put, result in zip(puts, written, strict=True)],
        "get: make the query": lambda: [requests.get(key, None, "linearizable") for key in keys],
        "get: answer it": lambda: [machine.query(get.data) for get in gets],
        "get: read its result": lambda: [get.decode(result) for get, result in zip(gets, found, strict=True)],
    }
    costs_us = {name: min(_cost_us(step) for _ in range(ROUNDS)) for name, step in steps.items()}
    for name, batch_count in (("alone", 1), ("in a batch of 100", 100)):
        costs_us[f"put: match it with {WATCHERS} idle watchers, {name}"] = _matching_us(commands, batch_count)
    costs_us["put: write it to the log alone, without the sync"] = _logging_us()
    return costs_us


class _FilesWithoutSync(Files):
    def sync_data(self, descriptor: int) -> None:
        pass


def _logging_us() -> float:
    """One write group, with the checks of the files that follow each sync."""
    indexes = count(1)
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(open_at(Path(folder, "member"), files=_FilesWithoutSync(), allow=True)) as storage,
    ):

        def write_groups() -> None:
            for _ in range(COUNT):
                storage.write([append(command(1, next(indexes), len(VALUE)))])

        return min(_cost_us(write_groups) for _ in range(ROUNDS))


def measure_values() -> dict[str, float]:
    """Microseconds of CPU for one value, in all threads of a store in memory and its client."""
    logging.disable(logging.WARNING)  # the one about a pickled value
    rng = random.Random(0)
    floats = [rng.gauss(0, 1) for _ in range(1536)]
    values = {
        "1,536 floats": floats,
        "8,192 ints": [rng.randrange(100_000) for _ in range(8192)],
        "an array of 1,536 float32": np.array(floats, np.float32),
        "a list of 3": [1, "a", 0.5],
        "100 dicts": [{"role": "user", "text": VALUE, "turn": turn} for turn in range(100)],
        "20 dicts with 64 floats": [{"id": number, "embedding": floats[:64]} for number in range(20)],
    }
    return {f"{name}: {call}": us for name, value in values.items() for call, us in _calls_us(value).items()}


def _calls_us(value: object) -> dict[str, float]:
    items = {f"key/{number}": value for number in range(KEYS)}
    with kv.testing.memory_store() as store:
        calls: dict[str, Callable[[], object]] = {
            "put_many": lambda: store.put_many(items),
            "get": lambda: sum(1 for _ in map(store.get, items)),
            "scan_iter": lambda: sum(1 for _ in store.scan_iter("key/")),
        }
        return {
            name: min(timeit.repeat(call, timer=time.process_time, repeat=VALUE_ROUNDS, number=1)) * 1e6 / KEYS
            for name, call in calls.items()
        }


def _matching_us(commands: Sequence[bytes], batch_count: int) -> float:
    """Each watcher is a process that waits for a prefix of its own, which no command writes."""
    machine = KVMachine(Limits())
    watchers = Watchers(machine.watched, lambda done: done(True), WATCHERS)
    for number in range(WATCHERS):
        topic = topic_of(b"quiet/%d/" % number, is_one_key=False)
        call = WatchCall(number.to_bytes(16), 1, 0, False, (machine.write_count,), (topic,), ())
        watchers.watch(encode_call(call), 0, lambda answer: None)
    cost_us = 0.0
    for start in range(0, COUNT, batch_count):
        _apply(machine, commands[start : start + batch_count])
        cost_us += _cost_us(watchers.applied)
    assert len(watchers) == WATCHERS
    return cost_us


def _apply(machine: Any, commands: Sequence[bytes]) -> list[bytes]:
    if hasattr(machine, "apply_batch"):
        return list(machine.apply_batch(commands))
    return [machine.apply(1, command) for command in commands]  # an older checkout


def _cost_us(step: Callable[[], object]) -> float:
    began_ns = time.thread_time_ns()
    step()
    return (time.thread_time_ns() - began_ns) / 1_000 / COUNT


def _turn(tree: Path, *arguments: str) -> dict[str, float]:
    done = subprocess.run(
        [sys.executable, "-P", __file__, *arguments],
        env={**os.environ, "PYTHONPATH": str(tree.resolve())},
        stdout=subprocess.PIPE,
        check=True,
    )
    measured: dict[str, float] = json.loads(done.stdout)
    return measured


def run_micro(trees: Mapping[str, Path]) -> list[dict[str, str]]:
    """One row for each step, with the microseconds of each checkout.

    A cell is the least of all turns: what else the machine does can only add to the time.
    """
    turns = [{label: _turn(tree) for label, tree in trees.items()} for _ in range(TURNS)]
    return [
        {"step": step} | {label: f"{min(turn[label][step] for turn in turns):.2f}" for label in trees}
        for step in next(iter(turns[0].values()))
    ]


def run_values(trees: Mapping[str, Path], reached: Callable[[float, float, float], str]) -> list[dict[str, str]]:
    """Like `run_micro`, for `measure_values`. With two checkouts, a row also says how much faster the second one is."""
    turns = [[_turn(tree, "values") for tree in trees.values()] for _ in range(TURNS)]
    rows = []
    for call in turns[0][0]:
        costs_us = [min(turn[call] for turn in of_tree) for of_tree in zip(*turns, strict=True)]
        row = {"call": call} | {label: f"{us:.1f}" for label, us in zip(trees, costs_us, strict=True)}
        if len(trees) == 2:
            times, (must, aim) = costs_us[0] / costs_us[1], TARGETS.get(call, NO_SLOWER)
            row |= {"times as fast": f"{times:.2f}", "must": f"{must:g}", "reached": reached(times, must, aim)}
        rows.append(row)
    return rows


if __name__ == "__main__":
    print(json.dumps(measure_values() if sys.argv[1:] == ["values"] else measure()))
