"""Keeps the process faults that are in force, and decides when each ends, on Ray and in a simulation.

A *lasting* fault, such as a pause, ends when it expires, when its caller ends it, or when a newer fault of the process
has the same kind. A process has at most one fault of each *subject*: "run" (whether the process runs), "disk", and
"store" (Ray's object store). So a pause of a slowed process is rejected, and so is the reverse.
Killing a process also ends its "run" and "disk" faults. A kill with `stay_down` lasts until `restart`.

A process is named as in a plan: a peer by its member's number, its server as "s0". This file reads no clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from raft_actors.errors import FaultFailed
from raft_actors.faults.fault_log import Fault
from raft_actors.faults.model.rules import Node

Process = TypeVar("Process")

SUBJECTS: Final = {"pause": "run", "slow": "run", "fail_disk": "disk", "fill_object_store": "store"}
"""The subject of each kind of lasting fault."""
ARGUMENT_NAMES: Final = {"slow": ("stop_ms", "run_ms")}
"""The names under which a lasting fault's own arguments are recorded."""


def lasting_params(kind: str, for_s: float, only: str | None, arguments: Sequence[Any]) -> dict[str, Any]:
    """Returns the `params` of a lasting fault's row."""
    return {"for_s": for_s, "only": only, **dict(zip(ARGUMENT_NAMES.get(kind, ()), arguments, strict=False))}


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveFault(Generic[Process]):
    """A lasting fault of one process. A fault of a whole member has two of these, which may end separately."""

    fault: Fault
    process: Process
    until_ns: int


class LastingFaults(Generic[Process]):
    """The faults in force of one group's processes. `Process` is whatever the injector needs to end a fault."""

    def __init__(self) -> None:
        self.active: dict[tuple[str, Node], ActiveFault[Process]] = {}
        """By subject and process, such as ("run", "s0")."""
        self.down: dict[Node, Fault] = {}
        """By member or simulated task: the kill with `stay_down` that keeps it down."""

    def reject_conflict(self, kind: str, nodes: Iterable[Node], now_ns: int) -> None:
        """Raises `FaultFailed` if a fault of this kind would cut short one of another kind in these processes."""
        for node in nodes:
            active = self.active.get((SUBJECTS[kind], node))
            if active is not None and active.fault.kind != kind and now_ns < active.until_ns:
                earlier = active.fault
                ending = "resume" if earlier.kind == "pause" else "end_slow"
                raise FaultFailed(
                    f"the fault {earlier.fault_id} ({earlier.kind} {earlier.target}) is in force, and {kind} cannot "
                    f"be combined with it, so nothing was injected: call {ending}({node!r}) first"
                )

    def begin(self, fault: Fault, processes: Mapping[Node, Process], for_s: float) -> None:
        until_ns = fault.began_ns + int(for_s * 1e9)
        for node, process in processes.items():
            self.active[SUBJECTS[fault.kind], node] = ActiveFault(fault=fault, process=process, until_ns=until_ns)

    def find(self, kind: str, node: Node) -> ActiveFault[Process] | None:
        active = self.active.get((SUBJECTS[kind], node))
        return active if active is not None and active.fault.kind == kind else None

    def processes_of(self, fault: Fault) -> list[Node]:
        """Returns the processes in which this very fault is still in force."""
        return [node for (_, node), active in self.active.items() if active.fault is fault]

    def pop(self, subject: str, nodes: Iterable[Node]) -> list[ActiveFault[Process]]:
        """Removes and returns these processes' faults with this subject. `log_ends` must follow."""
        return [self.active.pop((subject, node)) for node in nodes if (subject, node) in self.active]

    def pop_all(self) -> list[ActiveFault[Process]]:
        ended, self.active = list(self.active.values()), {}
        return ended

    def log_ends(self, ended: Iterable[ActiveFault[Process]], at_ns: int) -> None:
        """Sets the end time of each of these faults that is no longer active in any process."""
        for each in ended:
            if all(active.fault is not each.fault for active in self.active.values()):
                each.fault.ended_ns = at_ns

    def note_killed(self, nodes: Sequence[Node], now_ns: int) -> None:
        self.log_ends([*self.pop("run", nodes), *self.pop("disk", nodes)], now_ns)

    def keep_down(self, member: Node, fault: Fault, now_ns: int) -> None:
        self.end_downtime(member, now_ns)
        self.down[member] = fault

    def end_downtime(self, member: Node, now_ns: int) -> bool:
        """Ends the kill that keeps the member down. Returns whether there was one."""
        if (fault := self.down.pop(member, None)) is not None:
            fault.ended_ns = now_ns
        return fault is not None
