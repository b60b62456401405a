"""A microbenchmark of the CPU time that each step of a put and a get takes, without Ray, network or syncs.

`run_micro` runs this file as a script, with the package of each checkout in alternation, because the speed of a shared
machine varies.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any, Final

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


def _turn(tree: Path) -> dict[str, float]:
    done = subprocess.run(
        [sys.executable, "-P", __file__],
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


if __name__ == "__main__":
    print(json.dumps(measure()))
