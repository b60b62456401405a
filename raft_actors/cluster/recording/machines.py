"""Records when a machine of a run is overloaded (recording/other_programs.py has the measure).

The recorder has a thread for its own machine, and one for each other machine on which a member or a client runs. It
reads another machine through an actor of its own there, because a sample takes milliseconds, which a member or a client
must not lose. That actor ends when the machine falls silent, so that it keeps no idle node from being scaled down.

Each overloaded interval is an event at once, so a run that is cut off or still being written knows it too.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import ray

from raft_actors.cluster.nodes import options_for_node
from raft_actors.cluster.shipping.packages import supply, with_packages
from raft_actors.common.clock import TimeLimit
from raft_actors.common.failures import last_line
from raft_actors.common.system import boot_id
from raft_actors.network.actors import result_of
from raft_actors.network.head import ask_head
from raft_actors.network.priority import with_priority_if_needed
from raft_actors.recording.other_programs import SAMPLE_S, CpuSample, overloaded_ms, sample
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import LOAD_UNKNOWN, MACHINE, STALL

SILENT_S: Final = 10.0
"""Seconds without a message after which another machine is no longer watched, until its next message."""
SAMPLER_TIMEOUT_S: Final = 60.0
"""Seconds that a sampler may take to start or to answer. Its machine may be overloaded."""
LAST_SAMPLE_S: Final = 2.0
"""Seconds that a run's end waits for the machines' last samples."""


class Node(NamedTuple):
    """A Ray node on another machine than the recorder's."""

    id: str
    address: str


class CpuSampler:
    """The actor that reads another machine's CPU times."""

    def sample(self, pids: Collection[int]) -> CpuSample:
        return sample(pids)


def sampler_on(node: Node) -> Callable[[Collection[int]], CpuSample]:
    """Returns `sample` for this node. Its actor lives as long as the returned function."""
    supply([node.id], SAMPLER_TIMEOUT_S)
    options = with_packages(with_priority_if_needed({"num_cpus": 0, **options_for_node(node.id)}, node.id))
    actor = ask_head(ray.remote(CpuSampler).options(**options).remote)
    return lambda pids: result_of(actor.sample.remote(pids), SAMPLER_TIMEOUT_S)


@dataclass(slots=True)
class _Machine:
    node: Node | None = None
    """None for the recorder's machine."""
    drivers: set[int] = field(default_factory=set)
    """The pids of the Ray drivers that take part in the run. Unlike workers, they do not descend from Ray."""
    heard_at_s: float = 0.0
    thread: threading.Thread | None = None


class Machines:
    """Watches the machines of a run, which it knows by their boot ids. Thread-safe."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._machines: dict[str, _Machine] = {}
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._is_closed = False

    def add(self, boot: str, node: Node | None, driver_pid: int | None = None) -> None:
        """Notes that a process of the run is on this machine. `node` may be None on the recorder's machine."""
        with self._lock:
            machine = self._machines.setdefault(boot, _Machine())
            machine.node = None if boot == boot_id() else node
            if driver_pid is not None:
                machine.drivers.add(driver_pid)
        self.hear(boot)

    def hear(self, boot: str) -> None:
        """Notes a message from this machine, and watches the machine from now on."""
        with self._lock:
            if (machine := self._machines.get(boot)) is None or self._stop.is_set():
                return
            machine.heard_at_s = time.monotonic()
            if machine.thread is None or not machine.thread.is_alive():
                machine.thread = threading.Thread(target=self._watch, args=(machine,), name="cpu", daemon=True)
                machine.thread.start()

    def close(self) -> None:
        """Records the last interval of each machine, and nothing afterwards."""
        with self._lock:
            self._stop.set()
            machines = list(self._machines.values())
        limit = TimeLimit(LAST_SAMPLE_S)
        for machine in machines:
            if machine.thread is not None:
                machine.thread.join(limit.left_s)
                if machine.thread.is_alive():
                    self._record(machine, LOAD_UNKNOWN, why="its last sample came too late")
        self._is_closed = True

    def _watch(self, machine: _Machine) -> None:
        try:
            for ms in filter(None, overloaded_ms(self._samples(machine))):
                self._record(machine, STALL, process=MACHINE, ms=ms)
        except Exception as failure:  # the run must continue, and must not pass for one on a quiet machine
            failed_at_s = time.monotonic()
            self._stop.wait(SILENT_S)  # which also delays the next attempt
            if machine.node is None or machine.heard_at_s > failed_at_s:  # otherwise the node has left the run
                self._record(machine, LOAD_UNKNOWN, why=last_line(failure))

    def _samples(self, machine: _Machine) -> Iterator[CpuSample]:
        take = sample if machine.node is None else sampler_on(machine.node)
        while machine.node is None or time.monotonic() - machine.heard_at_s < SILENT_S:
            is_last, drivers = self._stop.is_set(), machine.drivers.copy()
            yield (taken := take(drivers))
            machine.drivers -= drivers - taken.own_s.keys()  # another program may get the pid of one that has ended
            if is_last:
                return
            self._stop.wait(SAMPLE_S)

    def _record(self, machine: _Machine, kind: str, **details: object) -> None:
        if not self._is_closed:  # a closed run would count the row as dropped
            details |= {} if machine.node is None else {"node": machine.node.address}
            self._recorder.record("events", {"time": self._recorder.now_ns(), "kind": kind, "details": details})
