"""The fault injector of a simulation, to which `Simulation.faults` passes its calls.

It answers the calls of the injector actor (faults/injector.py), and shares that actor's decisions: which faults are
valid, whom "leader" means, when a fault ends, and whether it took effect. Only the means differ. All nodes obey one
plan, so a rule needs no distribution, and no call takes virtual time.

A process is named as in a plan: a peer by its member's number, its server as "s0", a task by its label. A killed
process starts again when its restart time has passed and no fault holds it back: neither `stay_down`, nor a pause that
began while it was down.

A fault belongs to the machine that it has hit. It ends when the keeper retires that machine, and so never reaches the
next machine with that number.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, NoReturn

from raft_actors.core.types import MemberId
from raft_actors.errors import FaultFailed
from raft_actors.faults.fault_lists import ListedFault, PlayedList, PlayedLists, require_capacity
from raft_actors.faults.fault_log import Fault, FaultLog, kept_rules, playing
from raft_actors.faults.lasting import ActiveFault, LastingFaults, lasting_params
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import Node, Rule, machines_of, member_of_node, role_params
from raft_actors.faults.model.transit import HeldCall, Report
from raft_actors.faults.targets import roles_in
from raft_actors.faults.validation import (
    check_kill,
    check_scope,
    is_known,
    member_number,
    process_names,
    roles_among,
    unknown_node,
)
from raft_actors.network.names import not_simulated
from raft_actors.peer.status import status_of_engine
from raft_actors.recording.schema import SKEW_CLOCK, Row
from raft_actors.simulation.durations import draw_us
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.observer import ProcessKind
from raft_actors.simulation.skewed_clocks import SkewedClocks
from raft_actors.simulation.tasks.task import SimulatedTask
from raft_actors.simulation.timeline import SECOND_US, MemberClock
from raft_actors.simulation.virtual_time import Caller, VirtualTime
from raft_actors.simulation.world import World

SIMULATED_FAULTS: Final = ("kill", "restart", "pause", "slow", SKEW_CLOCK)
"""The process faults that need no file, actor or machine."""
AFTER_CLOSE: Final = ("faults", "ineffective", "flaws", "counts", "close")
"""The calls that a closed simulation still answers."""


class SimulatedInjector:
    """An `InjectorLink` whose methods are those of `FaultInjector`, and act on a world.

    Args:
        world: The members, the network and the plan.
        time: Rejects a call from another thread, and a fault in a closed simulation.
        now_ns: The clock of the run.
        labels: The labels of the clients and the tasks, to which the simulation adds.
        tasks: The tasks by their labels, likewise.
    """

    def __init__(
        self,
        world: World,
        time: VirtualTime,
        now_ns: Callable[[], int],
        labels: Collection[str],
        tasks: Mapping[Node, SimulatedTask],
    ) -> None:
        self._world = world
        self._time = time
        self._now_ns = now_ns
        self._labels = labels
        self._log = FaultLog()
        for member_id in world.members:
            self._log.roster.add(member_id, ())
        self._process_faults = SimulatedProcessFaults(world, self._log, now_ns, tasks)
        self._skews = SkewedClocks(world.timeline, self._log, now_ns)
        self._listed: dict[object, list[Fault]] = {}
        """For each listed fault that has not ended: what it has begun."""
        self._lists = PlayedLists(world.genesis.group)
        self.list_count = 0
        """How many lists were started, apart from those that only skew clocks."""
        self.on_heal: Callable[[], object] = lambda: None

    def __reduce__(self) -> NoReturn:
        raise not_simulated("copies of its faults, for other processes")

    def begin(self, method: str, *arguments: Any) -> Callable[[], Any]:
        (self._time.require_thread if method in AFTER_CLOSE else self._time.require_usable)()
        call = partial(getattr(self, method), *arguments)
        task = self._time.calling_task
        return _stopping_afterwards(task, call) if task is not None and method == "do" else call

    def subscribers(self) -> list[Node]:
        return [*self._world.running_peers(), *self._labels]

    def pick(self, nodes: Sequence[Node], timeout_s: float) -> dict[Node, int]:
        roles_among(nodes, self._labels)
        # A slowed peer counts during its stops too: on Ray, it would answer a moment later.
        statuses = [
            {"member_id": member_id, **status_of_engine(member.peer.engine)}
            for member_id, member in self._world.members.items()
            if member.peer is not None and not self._process_faults.is_paused(member_id)
        ]
        return roles_in(
            statuses, self._world.plan.rules, {*map(member_of_node, nodes)}, self._world.rules.commit_quorum
        )

    # -- rules --------------------------------------------------------------------------------------------------------

    def add(self, word: str, rules: Sequence[Rule], *, instead: bool = False) -> str | None:
        kept_rules(self._world.plan, word, rules, instead=instead)  # rejects invalid rules before their nodes are read
        for rule in rules:
            check_scope(rule)
            self._check_nodes(*machines_of(rule))
        self._log.roster.require_rows(rules)
        self._count_effects()
        fault = self._log.add(self._world.plan, word, rules, self._now_ns(), instead=instead)
        self._world.plan_changed()
        return None if fault is None else fault.fault_id

    def set_rules(self, rules: Sequence[Rule]) -> str | None:
        return self.add("rules", rules, instead=True)

    def remove(self, fault_id: str) -> None:
        self._change_plan(self._log.remove, fault_id)

    def heal(self) -> None:
        self.on_heal()
        for key in list(self._listed):
            self._end_listed(key, is_healed=True)
        self._skews.end()
        self._change_plan(Plan.heal)

    def _change_plan(self, change: Callable[..., None], *arguments: Any) -> None:
        self._count_effects()
        change(self._world.plan, *arguments)
        self._log.update(self._world.plan.rules, self._now_ns())
        self._world.plan_changed()

    def _check_nodes(self, *nodes: Node) -> None:
        for node in nodes:
            if not is_known(node, self._world.members):
                raise unknown_node(node, self._world.genesis.group, self._world.members)

    # -- lists of faults ----------------------------------------------------------------------------------------------

    def play(self, faults: Sequence[ListedFault], is_random: bool = False) -> None:
        require_capacity(len(self._listed) + len(faults))
        played = self._lists.add(faults, is_random, self._now_ns())
        self.list_count += {fault.method for fault in faults} != {SKEW_CLOCK}
        for fault in faults:
            self._listed[key := object()] = []
            self._world.timeline.after(round(fault.start_s * SECOND_US), None, self._begin_listed, key, played, fault)

    def _begin_listed(self, key: object, played: PlayedList, listed: ListedFault) -> None:
        if key not in self._listed:  # healed
            return
        with playing(listed.length_s) as self._listed[key], played.skipping(listed):
            fault = listed.resolved(self.pick(listed.targets, 0) if listed.roles else {})
            if fault.rules:
                self.add(fault.method, fault.rules)
                self._lists.note_begun(played, fault)
            for node in fault.nodes:
                with played.skipping(listed):  # as on Ray, the other nodes are still hit
                    self.do(fault.action, node, *fault.arguments)
                    self._lists.note_begun(played, fault)
        self._world.timeline.after(round(listed.length_s * SECOND_US), None, self._end_listed, key)

    def _end_listed(self, key: object, *, is_healed: bool = False) -> None:
        for fault in self._listed.pop(key, []):
            if not fault.rules:
                self._process_faults.end_played(fault.member, fault, is_healed)
            elif is_healed:
                self.remove(fault.fault_id)
            else:
                self._change_plan(self._log.end_played, fault, self._now_ns())

    # -- messages, one by one -----------------------------------------------------------------------------------------

    def held(self) -> list[HeldCall]:
        return self._world.network.held()

    def end_held(self, calls: Sequence[HeldCall], arrive: bool) -> None:
        for call in calls:
            self._world.network.end_held(call.number, arrive)

    def counts(self) -> list[dict[str, int | str]]:
        return self._world.plan.counts()

    # -- processes ----------------------------------------------------------------------------------------------------

    def do(self, action: str, node: Node, *arguments: Any) -> Any:
        kind = arguments[0] if action in ("last", "end_fault") else action
        if kind not in SIMULATED_FAULTS:
            raise not_simulated(f"the files, actors and machines that the fault {kind} needs")
        self._check_nodes(node)
        if action == SKEW_CLOCK:
            return self._skews.begin(self._clock_of(node), node, *arguments)
        return getattr(self._process_faults, action)(node, *arguments)

    def _clock_of(self, node: Node) -> MemberClock:
        if isinstance(machine := member_of_node(node), int):
            return self._world.members[MemberId(machine)].clock
        if machine not in self._labels:
            raise FaultFailed(f"no client or task has the label {node!r}, so no clock was skewed: create it first")
        return self._time.clocks[machine]

    # -- for the keeper -----------------------------------------------------------------------------------------------

    def add_machine(self, member_id: MemberId) -> None:
        """Its processes start as after a kill, so a fault can hold them back."""
        self._world.add_machine(member_id)
        self._log.roster.add(member_id, self._world.plan.rules)
        self._process_faults.start_later(process_names(member_id, None))

    def retire(self, member_id: MemberId) -> None:
        self._process_faults.forget(member_id)
        self._skews.end(self._clock_of(member_id))
        self._world.retire(member_id)
        self._change_plan(self._log.forget_member, member_id, self._now_ns())

    # -- the run ------------------------------------------------------------------------------------------------------

    def faults(self) -> list[Row]:
        self._count_effects(self.counts())
        return self._log.rows()

    def ineffective(self) -> list[Row]:
        self._count_effects(self.counts())
        return [fault.row() for fault in self._log.ineffective()]

    def flaws(self) -> list[str]:
        existing = {*self._world.members, *(each.number for each in self._world.retired), *self._labels}
        unknown = [node for node in self._lists.nodes() if member_of_node(node) not in existing]
        return self._lists.flaws(unknown) + self._log.roster.flaws()

    def close(self) -> None:
        self.heal()
        self._process_faults.end_all()

    def _count_effects(self, link_counts: Sequence[dict[str, int | str]] = ()) -> None:
        """Tells the log what the rules have done. Only a verdict on the faults needs the costly `link_counts`."""
        rule_counts = self._world.plan.rule_counts()
        self._log.take(
            Report(
                node="", process="", pid=0, node_id="", version=0, counts=tuple(link_counts), rule_counts=rule_counts
            )
        )


def _stopping_afterwards(task: Caller, call: Callable[[], Any]) -> Callable[[], Any]:
    """Injects a task's fault now. The task may have hit itself, so the returned function waits for its next turn."""
    outcome = Future[Any]()
    try:
        outcome.set_result(call())
    except FaultFailed as rejection:
        outcome.set_exception(rejection)

    def answer() -> Any:
        task.wait_until(None, 0)
        return outcome.result()

    return answer


class SimulatedProcessFaults:
    """Kills, pauses and slows processes. The public methods are those of `ProcessFaults`."""

    def __init__(
        self, world: World, log: FaultLog, now_ns: Callable[[], int], tasks: Mapping[Node, SimulatedTask]
    ) -> None:
        self._world = world
        self._tasks = tasks
        self._timeline = world.timeline
        self._log = log
        self._now_ns = now_ns
        self._lasting: LastingFaults[Node] = LastingFaults(log)
        self._stopped: set[Node] = set()
        """The processes that a pause, or a stop of `slow`, keeps from running now."""
        self._restart_us: dict[Node, int] = {}
        """By killed process: the time from which it may run again."""

    def is_paused(self, name: Node) -> bool:
        return self._lasting.find("pause", name) is not None

    def kill(self, node: Node, only: str | None, stay_down: bool) -> None:
        names = self._names_to_hit(node, only)
        check_kill(node, only, stay_down)
        params = {"only": only, "stay_down": stay_down, **role_params([node])}
        if stay_down and self._lasting.join_downtime(member_of_node(node), params, self._now_ns()):
            return
        fault = self._begin("kill", node, names, params)
        if stay_down:
            self._lasting.keep_down(member_of_node(node), fault, fault.began_ns)
        else:
            fault.ended_ns = fault.began_ns
        self._host(node).kill(_kind(names[0]) if len(names) == 1 else None)
        self._lasting.note_killed(names, fault.began_ns)
        self._stopped.difference_update(names)
        self.start_later(names)

    def forget(self, member_id: MemberId) -> None:
        self._lasting.note_killed(names := self._names(member_id, None), self._now_ns())
        self._lasting.end_downtime(member_id, self._now_ns())
        self._stopped.difference_update(names)
        for name in names:
            self._restart_us.pop(name, None)

    def start_later(self, names: Iterable[Node]) -> None:
        delay_us = draw_us(self._world.rng, self._world.durations.restart_ms)
        for name in names:
            self._restart_us[name] = self._timeline.now_us + delay_us
            self._timeline.after(delay_us, None, self._start_if_free, name)

    def restart(self, node: Node) -> None:
        self._lasting.end_downtime(member_of_node(node), self._now_ns())
        for name in self._names(member_of_node(node), None):
            self._start_if_free(name)

    def last(self, node: Node, kind: str, for_s: float, only: str | None, *arguments: Any) -> None:
        """Begins a "pause", or a "slow", whose `arguments` are `stop_ms` and `run_ms`."""
        names = self._lasting.admit(kind, self._names_to_hit(node, only), for_s, self._now_ns())
        if not names:
            return
        self._end([name for name in names if not self._lasting.stays_paused(kind, name)])
        fault = self._begin(kind, node, names, lasting_params(kind, for_s, only, arguments))
        self._lasting.begin(fault, {name: name for name in names}, for_s)
        self._inject(names, for_s, *arguments)

    def _inject(self, names: Iterable[Node], for_s: float, *arguments: Any) -> None:
        """Carries out the active faults of these processes."""
        for name in names:
            active = self._lasting.active["run", name]
            self._stop(active, *arguments)
            self._later(round(for_s * SECOND_US), active, self._end, [name])

    def end_fault(self, node: Node, kind: str) -> bool:
        return self._end(self._lasting.cancel(kind, self._names(node, None)))

    def end_played(self, node: Node, fault: Fault, is_healed: bool) -> None:
        if self._lasting.down.get(member_of_node(node)) is fault:
            self.restart(node)
        self._end(self._lasting.end_played(fault))
        if not is_healed:
            for each in self._lasting.reinstate(node, self._now_ns()):
                self._inject(each.processes, each.for_s, *each.arguments)

    def end_all(self) -> None:
        self._end([name for _, name in self._lasting.active])
        for member in list(self._lasting.down):
            self.restart(member)

    def _begin(self, kind: str, node: Node, names: Sequence[Node], params: dict[str, Any]) -> Fault:
        fault = self._log.begin(kind, str(node), params | role_params([node]), self._now_ns())
        # As on Ray, the effect of a fault is unknown if its processes were gone already.
        fault.took_effect = any(map(self._is_running, names)) or None
        return fault

    def _end(self, names: Sequence[Node]) -> bool:
        """Ends these processes' pauses and slow phases. Returns whether there was any."""
        ended = self._lasting.pop("run", names)
        self._lasting.log_ends(ended, self._now_ns())
        for active in ended:
            self._continue(active.process)
        return bool(ended)

    def _stop(self, active: ActiveFault[Node], stop_ms: float | None = None, run_ms: float = 0) -> None:
        """Stops the process. With `stop_ms`, it continues after that time, and is stopped again after `run_ms`."""
        name = active.process
        self._stopped.add(name)
        self._host(name).pause(_kind(name))
        if stop_ms is not None:
            period_us = max(1000, round(1000 * (stop_ms + run_ms)))  # two zeros must not stop the clock
            self._later(round(1000 * stop_ms), active, self._continue, name)
            self._later(period_us, active, self._stop, active, stop_ms, run_ms)

    def _continue(self, name: Node) -> None:
        self._stopped.discard(name)
        self._host(name).resume(_kind(name))
        self._start_if_free(name)

    def _later(self, delay_us: int, active: ActiveFault[Node], act: Callable[..., object], *arguments: Any) -> None:
        """Schedules a step of this fault, which is skipped if the fault has ended by then."""

        def step() -> None:
            if self._lasting.find(active.fault.kind, active.process) is active:
                act(*arguments)

        self._timeline.after(delay_us, None, step)

    def _start_if_free(self, name: Node) -> None:
        is_due = name in self._restart_us and self._restart_us[name] <= self._timeline.now_us
        if is_due and name not in self._stopped and member_of_node(name) not in self._lasting.down:
            del self._restart_us[name]
            if name in self._tasks:
                self._tasks[name].restart()
            else:
                member = self._world.members[MemberId(member_number(name))]
                (member.start_peer if _kind(name) == "peer" else member.start_server)()

    def _names(self, node: Node, only: str | None) -> list[Node]:
        return process_names(node, only, has_tasks=node in self._tasks)

    def _names_to_hit(self, node: Node, only: str | None) -> list[Node]:
        if node in self._tasks and self._tasks[node].has_ended:
            raise FaultFailed(f"the task {node!r} has ended, so nothing was injected: hit it earlier")
        return self._names(node, only)

    def _host(self, node: Node) -> SimulatedMember | SimulatedTask:
        """Returns the member or the task to which a process belongs."""
        return self._tasks.get(node) or self._world.members[MemberId(member_number(node))]

    def _is_running(self, name: Node) -> bool:
        if isinstance(host := self._host(name), SimulatedTask):
            return host.process.is_alive
        return (host.peer or host.empty if _kind(name) == "peer" else host.application) is not None


def _kind(name: Node) -> ProcessKind:
    return "peer" if isinstance(name, int) else "server"
