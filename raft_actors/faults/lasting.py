"""Keeps the process faults that are in force, and decides when each ends, on Ray and in a simulation.

A *lasting* fault, such as a pause, ends when it expires, when its caller ends it, or when a newer fault of the process
has the same kind. A process has at most one fault of each *subject*: "run" (whether the process runs), "disk", and
"store" (Ray's object store). So a pause of a slowed process is rejected, and so is the reverse.
Killing a process also ends its "run" and "disk" faults. A kill with `stay_down` lasts until `restart`.

The faults of lists, which are *played*, do not cut each other short. In each process, the newest played pause or slow
phase is in force, and the one before it returns when it ends. A pause or a downtime inside a longer one changes
nothing. Nothing returns after a kill of the process, or once the caller has begun or ended a "run" fault there.

A process is named as in a plan: a peer by its member's number, its server as "s0". This file reads no clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from raft_actors.errors import FaultFailed
from raft_actors.faults.fault_log import Fault, FaultLog, played_length_s
from raft_actors.faults.model.rules import Node, member_of_node

SUBJECTS: Final = {"pause": "run", "slow": "run", "fail_disk": "disk", "fill_object_store": "store"}
"""The subject of each kind of lasting fault."""
ARGUMENT_NAMES: Final = {"slow": ("stop_ms", "run_ms")}
"""The names under which a lasting fault's own arguments are recorded."""


def lasting_params(kind: str, for_s: float, only: str | None, arguments: Sequence[Any]) -> dict[str, Any]:
    """Returns the `params` of a lasting fault's row."""
    return {"for_s": for_s, "only": only, **dict(zip(ARGUMENT_NAMES.get(kind, ()), arguments, strict=False))}


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveFault[Process]:
    """A lasting fault of one process. A fault of a whole member has two of these, which may end separately."""

    fault: Fault
    process: Process
    until_ns: int


class Returned[Process](NamedTuple):
    """A played fault that is active again, and that the injector has to inject for the `for_s` seconds that remain."""

    fault: Fault
    processes: dict[Node, Process]
    for_s: float

    @property
    def arguments(self) -> list[Any]:
        return [self.fault.params[name] for name in ARGUMENT_NAMES.get(self.fault.kind, ())]


class LastingFaults[Process]:
    """The faults in force of one group's processes. `Process` is whatever the injector needs to end a fault."""

    def __init__(self, log: FaultLog) -> None:
        self._log = log
        self.active: dict[tuple[str, Node], ActiveFault[Process]] = {}
        """By subject and process, such as ("run", "s0")."""
        self.down: dict[Node, Fault] = {}
        """By member or simulated task: the kill with `stay_down` that keeps it down."""
        self._played: dict[Node, dict[str, ActiveFault[Process]]] = {}
        """By process and `Fault.first_id`: the played "run" faults, active or not, whose entries run. Oldest first."""

    def admit(self, kind: str, nodes: Iterable[Node], for_s: float, now_ns: int) -> list[Node]:
        """Returns the processes among these that a new fault changes.

        Raises `FaultFailed` if the fault would cut short one of another kind.
        """
        changed = []
        for node in nodes:
            active = self.active.get((SUBJECTS[kind], node))
            if active is None or now_ns >= active.until_ns:
                changed.append(node)
            elif active.fault.is_played and played_length_s() is not None:
                if not (kind == active.fault.kind == "pause" and now_ns + _ns(for_s) <= active.until_ns):
                    changed.append(node)
            elif active.fault.kind == kind:
                changed.append(node)
            else:
                raise _conflict(kind, node, active.fault)
        return changed

    def stays_paused(self, kind: str, node: Node) -> bool:
        """Whether a new fault takes over a pause. That pause is not ended first, or the process would run briefly."""
        return kind == "pause" and self.find("pause", node) is not None

    def begin(self, fault: Fault, processes: Mapping[Node, Process], for_s: float) -> None:
        subject, until_ns = SUBJECTS[fault.kind], fault.began_ns + _ns(for_s)
        replaced = self.pop(subject, processes)
        for node, process in processes.items():
            active = self.active[subject, node] = ActiveFault(fault=fault, process=process, until_ns=until_ns)
            if fault.is_played:
                self._played.setdefault(node, {})[fault.first_id] = active
            elif subject == "run":
                self._played.pop(node, None)
        self.log_ends(replaced, fault.began_ns)

    def find(self, kind: str, node: Node) -> ActiveFault[Process] | None:
        active = self.active.get((SUBJECTS[kind], node))
        return active if active is not None and active.fault.kind == kind else None

    def cancel(self, kind: str, nodes: Iterable[Node]) -> list[Node]:
        """Returns the processes in which a caller has to end a fault of this kind. No played fault returns in those,
        and in the others none of this kind."""
        found = []
        for node in nodes:
            if self.find(kind, node) is not None:
                found.append(node)
            played = self._played.get(node, {})
            for first_id, each in list(played.items()):
                if each.fault.kind == kind or (node in found and SUBJECTS[kind] == "run"):
                    del played[first_id]
        return found

    def end_played(self, fault: Fault) -> list[Node]:
        """Forgets a fault whose entry is over, and returns the processes in which the fault is still active."""
        for played in self._played.values():
            played.pop(fault.first_id, None)
        return [node for (_, node), active in self.active.items() if active.fault.first_id == fault.first_id]

    def reinstate(self, target: Node, now_ns: int) -> list[Returned[Process]]:
        """Makes the newest played fault active again in each of the target's member's processes that has no fault."""
        returned: dict[str, Returned[Process]] = {}
        for node, played in self._played.items():
            running = [each for each in played.values() if now_ns < each.until_ns]
            if running and member_of_node(node) == member_of_node(target) and ("run", node) not in self.active:
                newest = running[-1]
                fault = self._open_row(newest.fault, now_ns)
                self.active["run", node] = replace(newest, fault=fault)
                found = returned.setdefault(fault.fault_id, Returned(fault, {}, (newest.until_ns - now_ns) / 1e9))
                found.processes[node] = newest.process
        return list(returned.values())

    def _open_row(self, fault: Fault, now_ns: int) -> Fault:
        """Returns the fault's row that is still open for the member's other process, or else begins a new one."""
        for active in self.active.values():
            if active.fault.first_id == fault.first_id:
                return active.fault
        row = self._log.begin(fault.kind, fault.target, fault.params, now_ns, continues=fault)
        row.took_effect = fault.took_effect
        return row

    def pop(self, subject: str, nodes: Iterable[Node]) -> list[ActiveFault[Process]]:
        """Removes and returns these processes' faults with this subject. `log_ends` must follow."""
        return [self.active.pop((subject, node)) for node in nodes if (subject, node) in self.active]

    def pop_all(self) -> list[ActiveFault[Process]]:
        ended, self.active, self._played = list(self.active.values()), {}, {}
        return ended

    def log_ends(self, ended: Iterable[ActiveFault[Process]], at_ns: int) -> None:
        """Sets the end time of each of these faults that is no longer active in any process."""
        for each in ended:
            if all(active.fault is not each.fault for active in self.active.values()):
                each.fault.ended_ns = at_ns

    def note_killed(self, nodes: Sequence[Node], now_ns: int) -> None:
        self.log_ends([*self.pop("run", nodes), *self.pop("disk", nodes)], now_ns)
        for node in nodes:
            self._played.pop(node, None)

    def join_downtime(self, member: Node, params: Mapping[str, object], now_ns: int) -> bool:
        """Returns whether a played kill with `stay_down` finds its member kept down by another played one. Then no
        process has to be killed, and the downtime lasts until the later of the two ends."""
        earlier, length_s = self.down.get(member), played_length_s()
        if earlier is None or earlier.length_s is None or length_s is None:
            return False
        if now_ns + _ns(length_s) > earlier.began_ns + _ns(earlier.length_s):
            fault = self._log.begin("kill", str(member), params, now_ns)
            fault.took_effect = earlier.took_effect
            self.keep_down(member, fault, now_ns)
        return True

    def keep_down(self, member: Node, fault: Fault, now_ns: int) -> None:
        self.end_downtime(member, now_ns)
        self.down[member] = fault

    def end_downtime(self, member: Node, now_ns: int) -> None:
        """Ends the kill that keeps the member down, if any."""
        if (fault := self.down.pop(member, None)) is not None:
            fault.ended_ns = now_ns


def _ns(seconds: float) -> int:
    return round(seconds * 1e9)


def _conflict(kind: str, node: Node, earlier: Fault) -> FaultFailed:
    ending = "resume" if earlier.kind == "pause" else "end_slow"
    return FaultFailed(
        f"the fault {earlier.fault_id} ({earlier.kind} {earlier.target}) is in force, and {kind} cannot be combined "
        f"with it, so nothing was injected: call {ending}({node!r}) first"
    )
