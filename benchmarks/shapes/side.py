"""One "side" of a comparison: a process with its own Ray, store and callers, which measures a turn on request.

turns.py starts it in a separate folder, as `python -m benchmarks.shapes.side DESCRIPTOR CPUS`.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean, median
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import psutil
import ray

from benchmarks.addons.durable.actors import SubjectActors
from benchmarks.addons.durable.table import DurableShape
from benchmarks.shapes import listing
from benchmarks.shapes.callers import KEYS, Caller, first_contact, key_of
from benchmarks.shapes.candidates import TIMEOUT_S, Candidate, PlainActor, PlainDict, Store
from benchmarks.shapes.table import Load, Shape, StoreName
from raft_actors import kv
from raft_actors.core.types import MemberId
from raft_actors.network.actors import find_actor
from raft_actors.network.names import server_name

Turn: TypeAlias = dict[str, float]
"""Measures by name. `cpu_us` is the CPU time of one operation; under each of `KINDS` stands that kind's part of it."""

STORE: Final = "raft-actors"
PLAIN: Final = "Ray actor"
KINDS: Final = ("callers", "leader's server", "leader's peer", "other servers", "other peers", "other actors", "rest")
MEMBERS: Final = 3
DELAY_MS: Final = 5
LOST_SHARE: Final = 0.05
LEAD_S: Final = 0.05
"""Time for all callers to get their order, so that they begin together."""
POLL_S: Final = 0.1
FIRST_S, SETTLING_S, LATER_S = 3.0, 6.0, 3.0
"""The three parts of a turn that measures the callers' start."""
RELAY_TITLE: Final = "ray::Relay"
"""The process of an actor that release 4.0, as a base, starts for busy far callers."""
START_TIMEOUT_S: Final = 300.0
FILL_KEYS: Final = 5000
"""Keys in one `put_many`."""
OBJECT_STORE_BYTES: Final = 500_000_000


@runtime_checkable
class Workload(Protocol):
    """Work that measures its own turns."""

    def turn(self, candidate: str, seconds: float) -> Turn: ...


class Side:
    """Holds what the present shape needs, and no more: idle processes take CPU time from both sides."""

    def __init__(self, directory: Path, rivals: ExitStack) -> None:
        """The stores keep their data in `directory`. `rivals` ends the servers of other systems."""
        self._directory = directory
        self._rivals = rivals
        self._candidates: dict[str, Candidate] = {PLAIN: PlainActor(ray.remote(num_cpus=0)(PlainDict).remote())}
        self._callers: list[Any] = []
        self._name: StoreName | None = None
        self._with_store = ExitStack()
        self._work: Any = None
        self._filled = {STORE}

    def prepare(self, shape: Shape, keys: int) -> str | None:
        """Start what the shape needs; the store `large` gets `keys` keys. Returns a remark for the reader, if any."""
        self._work = shape.work
        self._keep_callers(shape.work.processes if isinstance(shape.work, Load) and not shape.work.is_start else 0)
        if shape.store != self._name:
            self._change_store(shape.store, keys if shape.store == "large" else KEYS)
        if isinstance(shape.work, Load) and shape.work.operation == "lease get" and not self._has_lease_reads():
            self._work = replace(shape.work, operation="get")
            return "no lease reads, so ordinary gets"
        return None

    def prepare_durable(self, shape: DurableShape) -> None:
        """Like `prepare`, for a workload of durable actors."""
        if not isinstance(self._work, SubjectActors):
            self._change_store("near", keys=0)
            self._work = SubjectActors("near")
        self._work.prepare(shape)

    def prepare_workload(self, start: Callable[[str], Any]) -> None:
        """Like `prepare`. `start` gets the store's name, and returns a `Workload` that has a `close` too."""
        self._with_store.close()
        if self._name != "near":
            self._change_store("near", keys=0)
        self._work = self._with_store.enter_context(closing(start("near")))

    def start_rival(self, name: str, module: str) -> str:
        """Make a candidate of this module of rivals/. Returns its versions."""
        directory = self._directory.with_name(module)
        directory.mkdir()
        started = import_module(f"benchmarks.rivals.{module}").started(directory)
        self._candidates[name], versions = self._rivals.enter_context(started)
        return str(versions)

    def turn(self, candidate: str, seconds: float) -> Turn:
        """Measure the prepared shape once."""
        match self._work:
            case Workload() as workload:
                return workload.turn(candidate, seconds)
            case "first contact":
                return self._first_contact()
            case "idle":
                return self._idle(seconds)
            case "failover":
                return self._failover()
            case "start":
                return self._new_store()
            case "listing":
                return listing.turn(str(self._name))
            case "restart":
                return self._restart()
            case Load(is_start=True):
                return self._callers_start()
            case Load(reconnects=True):
                return self._first_seconds()
        if self._work.operation in ("get", "lease get") and candidate not in self._filled:
            self._filled.add(candidate)
            put = self._candidates[candidate].blocking("put")
            for number in range(KEYS):
                put(key_of(number), "x" * 100)
        return self._load(self._candidates[candidate], seconds)

    # -- what a shape needs -------------------------------------------------------------------------------------------

    def _keep_callers(self, count: int) -> None:
        while len(self._callers) > count:
            ray.kill(self._callers.pop())
        self._callers += [ray.remote(num_cpus=0)(Caller).remote(number) for number in range(len(self._callers), count)]

    def _change_store(self, name: StoreName, keys: int) -> None:
        if self._name is not None:
            self._with_store.close()
            kv.shutdown(self._name, delete_data=True)
        self._name, self._candidates[STORE] = name, Store(name)
        numbers = random.Random(0).sample(range(keys), keys)
        with self._start() as store:
            for first in range(0, keys, FILL_KEYS):
                values = {f"bench/{number}": "x" * 100 for number in numbers[first : first + FILL_KEYS]}
                store.put_many(values, timeout_s=TIMEOUT_S)
        if name == "states":
            listing.fill(name)
        if name == "slow":
            faults = self._with_store.enter_context(import_module("raft_actors.faults").connect(name))
            for source, destination in itertools.permutations(range(MEMBERS), 2):
                faults.delay((DELAY_MS, DELAY_MS), src=source, dst=destination)
        if name == "lossy":
            faults = self._with_store.enter_context(import_module("raft_actors.faults").connect(name))
            faults.drop(request=LOST_SHARE, reply=LOST_SHARE, method="append_entries")
        self._whole()

    def _start(self) -> kv.Client:
        name = str(self._name)
        options: dict[str, Any] = {"members": 1 if name == "states" else MEMBERS, "faults": name in ("slow", "lossy")}
        return kv.start(name, data_dir=str(self._directory), start_timeout_s=START_TIMEOUT_S, **options)

    def _has_lease_reads(self) -> bool:
        try:
            self._candidates[STORE].blocking("lease get")(key_of(0), "")
        except kv.InvalidArgument:
            return False
        return True

    def _whole(self) -> kv.types.Status:
        """The status, once all members run and have applied the same entries."""
        until_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < until_s:
            status = kv.status(str(self._name))
            seen = {(each.state, each.leader, bool(each.server_pid), each.last_applied) for each in status.members}
            if status.leader is not None and len(seen) == 1:
                return status
            time.sleep(POLL_S)
        raise TimeoutError(f"the members are not in step after {START_TIMEOUT_S:.0f} s")

    # -- turns --------------------------------------------------------------------------------------------------------

    def _load(self, candidate: Candidate, seconds: float) -> Turn:
        pids = ray.get([each.begin_turn.remote(candidate, self._work) for each in self._callers])
        kinds = self._kinds() | dict.fromkeys(pids, "callers")
        submit_count = self._submit_count()
        before_s = cpu_s(kinds)
        from_s = time.monotonic() + LEAD_S
        runs = ray.get([each.run.remote(from_s, from_s + seconds) for each in self._callers])
        used_s = by_kind(kinds, before_s, cpu_s(kinds))
        ray.get([each.end_turn.remote() for each in self._callers])
        latencies_s = [latency_s for of_caller, _ in runs for latency_s in of_caller]
        turn = summary(latencies_s, max(ended_s for _, ended_s in runs) - from_s, used_s)
        # For a lone put, each call above one is a repeat. Other systems call none of our servers.
        return turn | {"calls_per_put": (self._submit_count() - submit_count) / len(latencies_s) or 1}

    def _callers_start(self) -> Turn:
        """The callers have connected, and have made no call."""
        self._keep_callers(0)
        self._change_store(self._name or "far", KEYS)
        self._keep_callers(self._work.processes)
        store = self._candidates[STORE]
        ray.get([each.begin_turn.remote(store, self._work) for each in self._callers])
        wait_until_calm()
        first, _, later = (self._load(store, seconds)["per_s"] for seconds in (FIRST_S, SETTLING_S, LATER_S))
        return {"first_per_s": first, "later_per_s": later, "start_share": first / later}

    def _first_seconds(self) -> Turn:
        """Like the first part of `_callers_start`, without the half minute that new processes and a new store take."""
        ray.get([each.close_clients.remote() for each in self._callers])
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name().startswith(RELAY_TITLE):
                    process.kill()
        ray.get([each.begin_turn.remote(self._candidates[STORE], self._work) for each in self._callers])
        wait_until_calm()
        turn = self._load(self._candidates[STORE], FIRST_S)
        wait_until_calm()
        return turn

    def _submit_count(self) -> int:
        """How many calls with writes the store's servers have answered."""
        servers = [find_actor(server_name(str(self._name), MemberId(number))) for number in range(MEMBERS)]
        rows = ray.get([server.status.remote() for server in servers], timeout=TIMEOUT_S)
        return sum(sum(row["requests"]["submit"]["counts"]) for row in rows)

    def _first_contact(self) -> Turn:
        task = ray.remote(max_calls=1)(first_contact)
        turn: Turn | None = None
        while turn is None:  # each try ends the worker that it ran in
            turn = ray.get(task.remote(str(self._name)))
        wait_until_calm()
        return turn

    def _idle(self, seconds: float) -> Turn:
        members = member_kinds(self._whole())
        before_s = cpu_s(members)
        time.sleep(seconds)
        return {"core_percent": sum(by_kind(members, before_s, cpu_s(members)).values()) / seconds * 100}

    def _failover(self) -> Turn:
        with kv.connect(str(self._name), timeout_s=TIMEOUT_S) as store:
            for number in range(20):
                store.put(key_of(number), "before")
            status = self._whole()
            os.kill(next(each.pid or 0 for each in status.members if each.id == status.leader), signal.SIGKILL)
            killed_s = time.monotonic()
            store.put(key_of(0), "after")
            gap_s = time.monotonic() - killed_s
        self._whole()
        wait_until_calm()
        return {"gap_ms": gap_s * 1000}

    def _new_store(self) -> Turn:
        began_s = time.monotonic()
        with kv.start("new", data_dir=str(self._directory), start_timeout_s=START_TIMEOUT_S):
            start_s = time.monotonic() - began_s
        kv.shutdown("new", delete_data=True)
        wait_until_calm()
        return {"start_s": start_s}

    def _restart(self) -> Turn:
        own_bytes = [
            sum(psutil.Process(pid).memory_full_info().uss for pid in (member.pid, member.server_pid))
            for member in self._whole().members
        ]
        began_s = time.monotonic()
        kv.shutdown(str(self._name))
        stopped_s = time.monotonic()
        with self._start() as store:
            assert store.get(key_of(0), timeout_s=START_TIMEOUT_S) is not None
            restart_s = time.monotonic() - stopped_s
        self._whole()
        return {"restart_s": restart_s, "member_mb": median(own_bytes) / 1e6, "shutdown_s": stopped_s - began_s}

    def _kinds(self) -> dict[int, str]:
        """The kind of each process of this side, by its pid. The servers of rivals are among the rest."""
        kinds = {}
        for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                is_actor = process.name().startswith("ray::") and not process.name().startswith("ray::IDLE")
                kinds[process.pid] = "other actors" if is_actor else "rest"
        return kinds | member_kinds(kv.status(str(self._name)))


def member_kinds(status: kv.types.Status) -> dict[int, str]:
    """The kind of each member's two processes, by pid."""
    return {
        pid: f"leader's {what}" if member.id == status.leader else f"other {what}s"
        for member in status.members
        for pid, what in ((member.server_pid, "server"), (member.pid, "peer"))
        if pid is not None
    }


def cpu_s(pids: Mapping[int, object]) -> dict[int, float]:
    """The CPU time of these processes so far, by the kernel's clock of each: /proc counts in steps of 10 ms."""
    used_s = {}
    for pid in pids:
        with suppress(OSError):  # it has ended
            used_s[pid] = time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid(3) returns
    return used_s


def by_kind(kinds: Mapping[int, str], before_s: Mapping[int, float], after_s: Mapping[int, float]) -> dict[str, float]:
    """The CPU seconds between two readings, by kind of process."""
    used_s = dict.fromkeys(KINDS, 0.0)
    for pid, total_s in after_s.items():
        used_s[kinds[pid]] += total_s - before_s[pid]
    return used_s


def summary(latencies_s: Sequence[float], took_s: float, used_s: Mapping[str, float]) -> Turn:
    """Computes a turn's measures from the calls' latencies, the total time, and the CPU time by kind of process."""
    in_order = sorted(latencies_s)
    return {
        "per_s": len(in_order) / took_s,
        "p50_ms": median(in_order) * 1000,
        "p99_ms": in_order[math.ceil(len(in_order) * 0.99) - 1] * 1000,
        "slowest_tenth_ms": mean(in_order[-math.ceil(len(in_order) / 10) :]) * 1000,
        "cpu_us": sum(used_s.values()) / len(in_order) * 1e6,
        **{kind: seconds / len(in_order) * 1e6 for kind, seconds in used_s.items()},
    }


def wait_until_calm() -> None:
    """Wait, for five seconds at most, until this side starts no more workers, which would slow the next turn."""
    for _ in range(25):
        pids = dict.fromkeys(child.pid for child in psutil.Process().children(recursive=True))
        before_s = cpu_s(pids)
        time.sleep(2 * POLL_S)
        if all(total_s - before_s[pid] < POLL_S / 4 for pid, total_s in cpu_s(pids).items()):
            return


def main(connection: Connection, cpus: int, make_side: Callable[[Path, ExitStack], object] = Side) -> None:
    """Call the methods of a `Side` that arrive, until the connection ends."""
    ray.init(
        address="local",
        num_cpus=cpus,
        include_dashboard=False,
        object_store_memory=OBJECT_STORE_BYTES,
        log_to_driver=False,
        logging_level=logging.ERROR,
    )
    try:
        with ExitStack() as rivals, suppress(EOFError):
            side = make_side(Path("data").resolve(), rivals)
            while True:
                method, arguments = connection.recv()
                connection.send(getattr(side, method)(*arguments))
    finally:
        ray.shutdown()


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])), int(sys.argv[2]))
