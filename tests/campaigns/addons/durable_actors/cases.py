"""The cases of the durable actor campaign, and their faults.

The store and the callers are on the head node. The actors are on another node, which is killed and replaced. The case
`leases` adds reading calls, and a threaded and an async counter whose calls overlap. The cases `large`, `list`,
`write-behind`, and `take-overs` with `no-wait`, have files of their own.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final
from unittest import mock

import psutil
import ray

from raft_actors import kv
from tests.campaigns.addons.durable_actors.large import run_large
from tests.campaigns.addons.durable_actors.lists import run_list
from tests.campaigns.addons.durable_actors.subjects import (
    STORE,
    TIMEOUT_S,
    Answers,
    Caller,
    classes,
    make_calls,
    overlapping_classes,
)
from tests.campaigns.addons.durable_actors.take_overs import run_take_overs
from tests.campaigns.addons.durable_actors.write_behind import run_write_behind
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import all_running, eventually, kill_process

CALLERS: Final = 4
ROUND_CALLS: Final = 240
PAUSE_S: Final = (0.5, 4.0)
"""The longer ones depose a leader."""
CASES: Final[dict[str, dict[str, Any] | None]] = {
    "durable": {},
    "100-records": {"keep_calls": 100},
    "leases": {},
    "undecorated": None,
    "each-line": {},
    "large": {},
    "list": {},
    "write-behind": {},
    "take-overs": {},
    "no-wait": {},
}
"""The settings of `kv.durable` in each case."""


@contextlib.contextmanager
def paused(*pids: int) -> Iterator[None]:
    processes = [psutil.Process(pid) for pid in pids]
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()


class Stage:
    """The cluster, and the faults. Each is given the processes of the actors, and returns when it is over."""

    def __init__(self, nodes: Nodes, rng: random.Random) -> None:
        self._nodes, self._rng = nodes, rng
        self._racks = (f"actors-{number}" for number in itertools.count())
        self._rack = next(self._racks)
        nodes.add(self._rack)
        self.actors: list[Any] = []
        self.faults: list[Callable[[list[int]], None]] = [
            self.kill_actors,
            self.kill_node,
            self.kill_leader,
            self.pause_actors,
            self.pause_node,
            self.pause_leader,
            self.kill_actors_while_the_leader_is_paused,
            self.wake_actors_beside_their_successors,
        ]

    def pids(self) -> list[int]:
        return list(ray.get([actor.pid.remote() for actor in self.actors], timeout=TIMEOUT_S))

    def kill_actors(self, pids: list[int]) -> None:
        kill_process(*pids)

    def kill_node(self, pids: list[int]) -> None:
        kill_process(*pids)
        self._replace_node()

    def kill_leader(self, _: list[int]) -> None:
        kill_process(*self._rng.sample(self._leader, self._rng.randint(1, 2)))

    def pause_actors(self, pids: list[int]) -> None:
        with paused(*pids):
            self._hold()

    def pause_node(self, pids: list[int]) -> None:
        with self._nodes.silent(self._rack), paused(*pids):
            self._hold()

    def pause_leader(self, _: list[int]) -> None:
        with paused(*self._leader):
            self._hold()

    def kill_actors_while_the_leader_is_paused(self, pids: list[int]) -> None:
        """Their last commits are applied, or not, after their death."""
        with paused(*self._leader):
            self._hold()
            kill_process(*pids)
            self._hold()

    def wake_actors_beside_their_successors(self, pids: list[int]) -> None:
        with paused(*pids):
            self._replace_node()
            self.pids()

    def find_leader(self) -> None:
        leader = next(member for member in eventually(lambda: all_running(STORE)) if member.role == "leader")
        self._leader = [pid for pid in (leader.pid, leader.server_pid) if pid is not None]

    def _replace_node(self) -> None:
        self._nodes.kill(self._rack)
        self._rack = next(self._racks)
        self._nodes.add(self._rack)

    def _hold(self) -> None:
        time.sleep(self._rng.uniform(*PAUSE_S))  # the fault's duration


def create_actors(case: str, lines: list[Any]) -> list[Any]:
    restarts = {"max_restarts": -1, "max_task_retries": -1} if CASES[case] is None else {}  # as `kv.durable` sets them
    remote: Any = ray.remote(num_cpus=0, label_selector={"rack": "!head"}, **restarts)
    actors = [
        remote(type(cls.__name__, (cls,), {"lines": each})).options(name=f"{case}-{cls.__name__}").remote()
        for cls, each in zip(classes(case, CASES[case]), lines, strict=True)
    ]
    for cls in overlapping_classes(CASES[case] or {}) if case == "leases" else ():
        actors.append(remote(cls).options(name=f"{case}-{cls.__name__}", max_concurrency=16).remote())
    return actors


def under_faults(stage: Stage, calls: int, rng: random.Random, *, only_kills: bool, reads: bool) -> Answers:
    """Makes calls while cycling through the faults. A fault is counted only if calls were in flight."""
    remote: Any = ray.remote(num_cpus=0, label_selector={"rack": "head"})
    callers = [remote(Caller).remote() for _ in range(CALLERS)]
    ray.get([caller.make_calls.remote(stage.actors, 0, 0) for caller in callers], timeout=TIMEOUT_S)
    answers, met, faults = Answers(), Counter[str](), list[Callable[[list[int]], None]]()
    for _ in range(0, calls, ROUND_CALLS):
        faults = faults or ([stage.kill_actors] if only_kills else rng.sample(stage.faults, len(stage.faults)))
        stage.find_leader()
        pids, count = stage.pids(), ROUND_CALLS // CALLERS
        working = [
            caller.make_calls.remote(stage.actors, count, rng.getrandbits(32), reads=reads) for caller in callers
        ]
        if len(ray.wait(working, num_returns=CALLERS, timeout=rng.uniform(0.02, 0.25))[0]) < CALLERS:
            fault = faults.pop()
            fault(pids)
            met[fault.__name__] += 1
        for each in ray.get(working, timeout=TIMEOUT_S):
            answers.add(each)
    assert met, "no fault has met an open call"
    print(f"  faults: {', '.join(f'{name} {count}' for name, count in sorted(met.items()))}", flush=True)
    return answers


def at_each_line(stage: Stage, files: list[Path]) -> Answers:
    """Calls until a call of each actor has passed all its lines."""
    answers, before, seen = Answers(), None, [0, 0]

    def killed() -> list[int]:
        return [len(file.read_text().split()) for file in files]

    def has_advanced() -> bool:
        """One call is repeated for each of its lines, which takes minutes."""
        earlier, seen[:] = seen.copy(), killed()
        print(f"  {sum(seen)} lines so far", flush=True)
        return seen != earlier

    while before != (before := killed()):
        answers.add(make_calls(stage.actors, 2, len(answers.counts), has_advanced))
    assert all(before), "an actor was never killed"
    print(f"  killed at {before[0]} lines of the counter's path, and at {before[1]} of the ledger's", flush=True)
    return answers


def run_case(case: str, *, calls: int, every: int, kills: int, rounds: int, seed: int) -> Iterator[str]:
    """Plays one case on a new cluster, and yields the violated checks."""
    rng = random.Random(seed)
    os.environ.update(RAY_task_actor_unavailable_retry_max_delay_ms="100")  # else each of a call's kills costs 5 s
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="durable-actors-", dir="/var/tmp")))
        stack.enter_context(mock.patch("ray._private.worker.print_to_stdstream"))  # Ray's reports of the kills
        nodes = stack.enter_context(contextlib.closing(Nodes(root, ("head",), forks=True)))
        kv.start(STORE, data_dir=str(root / "data"), start_timeout_s=TIMEOUT_S).close()
        stack.callback(kv.shutdown, STORE)
        stage = Stage(nodes, rng)
        if case == "large":
            yield from run_large(rng)
        elif case == "list":
            yield from run_list(kills, rng)
        elif case == "write-behind":
            yield from run_write_behind(root, kills, rng)
        elif case in ("take-overs", "no-wait"):
            yield from run_take_overs(rounds, waits=case == "take-overs")
        else:
            yield from count_calls(case, stage, root, rng, calls=calls, every=every)


def count_calls(case: str, stage: Stage, root: Path, rng: random.Random, *, calls: int, every: int) -> Iterator[str]:
    """Durable actors must count each call once. Undecorated actors must miscount, which shows that the check works."""
    began_s, is_plain = time.monotonic(), CASES[case] is None
    if case == "each-line":
        files = [root / "counter.lines", root / "ledger.lines"]
        for file in files:
            file.touch()
        stage.actors = create_actors(case, [(str(file), every) for file in files])
        answers = at_each_line(stage, files)
    else:
        stage.actors = create_actors(case, [None, None])
        calls = min(calls, 3 * ROUND_CALLS) if is_plain else calls
        answers = under_faults(stage, calls, rng, only_kills=is_plain, reads=case == "leases")
    count, ledger, *counts = ray.get([actor.state.remote() for actor in stage.actors], timeout=TIMEOUT_S)
    for actor in stage.actors:
        ray.kill(actor)
    with kv.connect(STORE, timeout_s=TIMEOUT_S) as store:
        queue, jobs = store.queue(case), list[int]()
        while size := queue.qsize():
            jobs += queue.get_nowait_batch(min(size, 1000))
    faults = list(answers.faults(count, ledger, jobs, counts))
    if not is_plain:
        yield from faults
    elif faults:
        print(*(f"  as expected: {fault}" for fault in faults), sep="\n")
    else:
        yield "the undecorated actors counted each call once, so the faults prove nothing"
    verdict = "miscounted" if faults else "each counted once"
    calls = sum(not call.is_read for call in answers.calls)
    if counts:
        print(f"  {len(answers.calls) - calls:,} reads")
    print(f"  {calls:,} calls, {verdict} ({time.monotonic() - began_s:.0f} s)", flush=True)
