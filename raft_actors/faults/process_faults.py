"""The part of the fault injector that kills, pauses and slows a member's processes, or breaks its disk or node.

For `kill(0)`, `ProcessFaults` finds the pids and the Ray node of member 0, asks that node's *agent* actor
(node_agent.py) to send the signal, and logs whether the fault took effect. The argument `node` names a member (`0`) or
its server (`"s0"`). The argument `only` is "peer" or "server" for one of a member's two processes, and None for both.

Each action is logged as one `Fault` (fault_log.py), which goes through three steps:

1. `_begin` logs the fault. `ended_ns` and `took_effect` are None.
2. `_inject` calls the agent, and sets `took_effect`. In every case but the first, the fault ends and `_inject` raises:

       the agent reports success                     True
       the agent reports failure, or raises          False: `Faults.check` then rejects the run
       the process was gone already (`TargetGone`)   None, which means unknown
       the agent is silent (`FaultUnanswered`)       None

3. The fault ends: `ended_ns` is set. Most faults end with step 2. A kill with `stay_down`, and a *lasting* fault such
   as a pause, end later (lasting.py).

The recorded run shows a fault as in force until `ended_ns` is set. So a method that has more to find out after a failed
step 2 sets `ended_ns` back to None meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from random import Random
from time import monotonic_ns as now_ns
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.cluster.nodes import options_for_node
from raft_actors.common.failures import describe
from raft_actors.core.types import MemberId
from raft_actors.errors import FaultFailed, FaultUnanswered, RaftActorsError, TargetGone
from raft_actors.faults.fault_log import Fault, FaultLog
from raft_actors.faults.lasting import SUBJECTS, ActiveFault, LastingFaults, lasting_params
from raft_actors.faults.model.rules import Node, role_params
from raft_actors.faults.node_agent import RayNodeAgent
from raft_actors.faults.validation import check_kill, member_number, process_names
from raft_actors.network.actors import ACTOR_ENDED, find_actor
from raft_actors.network.names import peer_name, server_name, shell_command

ASK_S: Final = 3.0
"""Seconds that an actor may take to report its pid and node."""
AGENT_S: Final = 30.0
"""Seconds that an agent may take to inject a fault."""
END_S: Final = 5.0
"""Seconds that an agent may take to end a fault."""
POLL_S: Final = 0.1
DISK_CHECK_TIMEOUT_S: Final = 1.0
"""Seconds that an agent may take to report whether a process exists. Other faults wait meanwhile."""
ACTIONS: Final = frozenset(
    {"kill", "remove_actor", "restart", "last", "end_fault", "end_played", "wipe", "damage", "kill_node", "retire"}
)
AGENT_METHODS: Final = {
    "pause": "stop",
    "slow": "slow",
    "fail_disk": "fail_disk",
    "fill_object_store": "fill_object_store",
}
"""The agent's method for each kind of lasting fault."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Process:
    """A member's peer or server process, and its Ray node."""

    pid: int
    node_id: str


class ProcessFaults:
    """Faults of one group's processes. Names are as in a plan: a peer is its number, its server "s0"."""

    def __init__(
        self,
        group: str,
        data_dir: str | None,
        fault_log: FaultLog,
        rng: Random,
        *,
        spared_node_id: str,
        gone: Callable[[str, int], None],
        has_persister: bool = False,
    ) -> None:
        """The Ray node `spared_node_id` is never killed. `gone(node_id, pid)` is called for each killed process."""
        self._group = group
        self._data_dir = data_dir
        self._has_persister = has_persister
        self._fault_log = fault_log
        self._rng = rng
        self._spared_node_id = spared_node_id
        self._notify_gone = gone
        self._agents: dict[str, Any] = {}
        """Agents by Ray node id."""
        self._mutexes: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """A lock per member, so that actions on a member run one at a time."""
        self._lasting: LastingFaults[_Process] = LastingFaults(fault_log)

    async def do(self, action: str, node: Node, *arguments: Any) -> Any:
        """Runs one of `ACTIONS` on this node."""
        if action not in ACTIONS:
            raise FaultFailed(
                f"{action!r} is not an action that can be applied to {node}: the actions are "
                f"{', '.join(sorted(ACTIONS))}"
            )
        async with self._mutexes[member_number(node)]:
            return await getattr(self, action)(node, *arguments)

    async def start_agents(self, node_ids: Iterable[str]) -> None:
        """Returns once each of these Ray nodes has a running agent. Raises `FaultFailed`."""
        await asyncio.gather(*map(self._start_agent, node_ids))

    async def _start_agent(self, node_id: str) -> None:
        try:
            await self._ask(node_id, "ping")
        except FaultUnanswered:
            if node_id in self._agents:
                raise
            await self._ask(node_id, "ping")  # the first call has found that the agent had ended; this starts another

    def is_paused(self, node: Node, pid: int) -> bool:
        """Whether this process was stopped, and neither resumed nor ended since."""
        stopped = self._stopped(node)
        return stopped is not None and stopped.pid == pid

    def _stopped(self, node: Node) -> _Process | None:
        active = self._lasting.find("pause", node)
        return active.process if active is not None and now_ns() < active.until_ns else None

    # -- ends of processes --------------------------------------------------------------------------------------------

    async def kill(self, node: Node, only: str | None, stay_down: bool) -> None:
        check_kill(node, only, stay_down)
        params = {"only": only, "stay_down": stay_down, **role_params([node])}
        if stay_down and self._lasting.join_downtime(member_number(node), params, now_ns()):
            return
        processes = await self._processes(node, only)
        fault = await self._begin("kill", node, processes, params)
        if stay_down:
            await self._inject(fault, processes, "kill_and_lock", member_number(node), ends=False)
            self._lasting.keep_down(member_number(node), fault, now_ns())
        else:
            await self._inject(fault, processes, "kill")
        self._note_killed(processes)

    async def remove_actor(self, node: Node, only: str | None) -> None:
        """Kills the node's actors without a restart, so that the keeper has to recreate them."""
        processes = await self._processes(node, only)
        fault = await self._begin("remove_actor", node, processes, {"only": only})
        for each in processes:
            if (actor := await asyncio.to_thread(find_actor, self._name(each))) is not None:
                ray.kill(actor, no_restart=True)
        await self._inject(fault, processes, "kill_rest")  # Ray may have been faster
        self._note_killed(processes)

    async def restart(self, node: Node) -> None:
        """Lets a member that is kept down run again. Asks all agents, because any may hold the member's directory lock.
        Raises `FaultUnanswered` if an agent that may hold the lock is silent."""
        member, asked = member_number(node), list(self._agents)
        answers = await asyncio.gather(
            *(self._ask(node_id, "unlock", member) for node_id in asked), return_exceptions=True
        )
        silent = [node_id for node_id, answer in zip(asked, answers, strict=True) if isinstance(answer, BaseException)]
        # An agent answers True if it held the lock. If none did, a silent agent may still hold the lock, unless that
        # agent is dead: a lock ends with its process, and `_ask` has removed a dead agent from `_agents`.
        if member in self._lasting.down and True not in answers and any(node_id in self._agents for node_id in silent):
            raise FaultUnanswered(f"no node agent confirmed that member {member} may run again: restart it once more")
        self._lasting.end_downtime(member, now_ns())

    async def wipe(self, node: Node) -> None:
        processes = await self._processes(member_number(node), None)
        fault = await self._begin("wipe", node, processes, {})
        await self._inject(fault, processes, "wipe", member_number(node))
        self._note_killed(processes)

    async def damage(self, node: Node, what: str) -> str:
        """Kills the member and flips a bit in its log or its newest snapshot. Returns the file's name and offset."""
        if what not in ("log", "snapshot"):
            raise FaultFailed(f"what={what!r} names no file of a member: pass 'log' or 'snapshot'")
        processes = await self._processes(member_number(node), None)
        fault = await self._begin("damage", node, processes, {"what": what})
        seed = self._rng.getrandbits(64)
        where: str = await self._inject(fault, processes, "damage", member_number(node), what, seed)
        fault.params["where"] = where
        self._note_killed(processes)
        return where

    async def kill_node(self, node: Node) -> None:
        """SIGKILL the raylet beside this member."""
        processes = await self._processes(node, None)
        if _node_id_of(processes) == self._spared_node_id:
            raise FaultFailed(
                f"{node} is on the injector's own node, which is never killed: choose a member on another node"
            )
        fault = await self._begin("kill_node", node, processes, {})
        try:
            await self._inject(fault, processes, "kill_raylet")
        except FaultUnanswered:  # the agent is a process of that node, and may have died before its answer left
            fault.ended_ns = None  # so that the injector does not record an end during the wait
            fault.took_effect, fault.ended_ns = await _is_lost(_node_id_of(processes)), now_ns()
            if not fault.took_effect:
                raise

    async def retire(self, member: int) -> None:
        """Ends the faults of a removed member's processes, and unlocks its directory for the keeper to rename."""
        names = process_names(member, None)
        for subject in ("run", "disk"):
            with contextlib.suppress(FaultFailed):  # the agent may have died with its node
                await self._end(subject, names)
        self._lasting.note_killed(names, now_ns())
        if member in self._lasting.down:
            await self.restart(member)

    def _note_killed(self, processes: Mapping[Node, _Process]) -> None:
        """Reports these processes as killed and ends their "run" and "disk" faults."""
        for process in processes.values():
            self._notify_gone(process.node_id, process.pid)
        self._lasting.note_killed(list(processes), now_ns())

    # -- faults with a duration ----------------------------------------------------------------------------------------

    async def last(self, node: Node, kind: str, for_s: float, only: str | None, *arguments: Any) -> None:
        """Begins a lasting fault, one of `SUBJECTS`, in place of the processes' earlier fault with this subject.

        The fault is noted as active before the agent is called. So if that call fails halfway, for example with only
        one of two processes stopped, `_end` finds the fault and has the agent undo it.
        """
        subject = SUBJECTS[kind]
        names = self._lasting.admit(kind, process_names(node, only if subject == "run" else "peer"), for_s, now_ns())
        if not names:
            return
        processes = await self._find(names)
        if subject == "store":
            arguments = (await asyncio.to_thread(_store_bytes, _node_id_of(processes)),)
        paused = [each for each in names if self._lasting.stays_paused(kind, each) and self._stopped(each)]
        await self._end(subject, [each for each in names if each not in paused])
        fault = await self._begin(kind, node, processes, lasting_params(kind, for_s, only, arguments))
        self._lasting.begin(fault, processes, for_s)
        answer = await self._inject_lasting(fault, processes, for_s, *arguments)
        if subject == "disk":
            fault.took_effect = None  # unknown until the process tries to write
        if subject == "run" and not paused:  # a busy machine may stop the process a second late; the fault begins then
            fault.began_ns = now_ns() - int(answer)  # the agent has returned the nanoseconds since the first stop
            self._lasting.begin(fault, processes, for_s)  # again, so that the expiry counts from there

    async def _inject_lasting(self, fault: Fault, processes: Mapping[Node, _Process], *arguments: Any) -> Any:
        try:
            return await self._inject(fault, processes, AGENT_METHODS[fault.kind], *arguments, ends=False)
        except BaseException:
            fault.ended_ns = None  # the fault ends only when any partial effect is undone
            self._lasting.end_played(fault)
            with contextlib.suppress(FaultFailed):
                await self._end(SUBJECTS[fault.kind], processes)
            raise

    async def end_fault(self, node: Node, kind: str) -> bool:
        """Ends the node's fault of this kind. Returns whether it was still active."""
        subject = SUBJECTS[kind]
        targets = process_names(node, None if subject == "run" else "peer")
        return await self._end(subject, self._lasting.cancel(kind, targets))

    async def end_played(self, node: Node, fault: Fault, is_healed: Callable[[], bool]) -> None:
        """Ends what is left of this pause, slow phase or downtime. A newer fault of the node remains, and an older
        played one returns unless the lists are healed."""
        if self._lasting.down.get(member_number(node)) is fault:
            await self.restart(node)
        await self._end("run", self._lasting.end_played(fault))
        if not is_healed():
            returned = self._lasting.reinstate(node, now_ns())
            await asyncio.gather(
                *(self._inject_lasting(each.fault, each.processes, each.for_s, *each.arguments) for each in returned)
            )

    async def _end(self, subject: str, nodes: Iterable[Node]) -> bool:
        """Ends these nodes' faults with this subject. Returns whether any was still active."""
        ended = self._lasting.pop(subject, nodes)
        if not ended:
            return False
        pids = [active.process.pid for active in ended]
        # The agent says how long ago the fault ended: 0 if this call ends it, more if it has expired, and None if the
        # agent has no such fault. Without a number, the log records the present time as the end.
        ago_ns = None
        await self._check_disks(ended)
        try:
            ago_ns = await self._ask(ended[0].process.node_id, "end", subject, *pids, within_s=END_S)
        finally:
            self._lasting.log_ends(ended, now_ns() - (ago_ns or 0))
        return bool(ago_ns == 0)

    async def _check_disks(self, active: Iterable[ActiveFault[_Process]]) -> None:
        """Marks a disk fault as effective if its process has died. Whether a survivor tried to write is unknown."""

        async def check(fault: Fault, process: _Process) -> None:
            with contextlib.suppress(FaultFailed):
                if await self._ask(process.node_id, "is_gone", process.pid, within_s=DISK_CHECK_TIMEOUT_S):
                    fault.took_effect = True

        # The key "refused" marks a fault that the agent did not inject (`_inject`).
        failed = [each for each in active if each.fault.kind == "fail_disk" and "refused" not in each.fault.params]
        await asyncio.gather(*(check(each.fault, each.process) for each in failed))

    async def expire(self) -> None:
        """Ends the expired faults, and asks their agents when they actually ended."""
        for (subject, node), active in list(self._lasting.active.items()):
            if now_ns() >= active.until_ns:
                async with self._mutexes[member_number(node)]:
                    if self._lasting.active.get((subject, node)) is active:
                        # If the agent is dead, a pause or disk failure has ended anyway (node_agent.py says how).
                        with contextlib.suppress(FaultFailed):
                            await self._end(subject, [node])

    async def end_all(self) -> None:
        """Ends all lasting faults, on all machines at once, with a short timeout for unresponsive agents."""
        ended = self._lasting.pop_all()
        await self._check_disks(ended)
        await asyncio.gather(
            *(self._ask(node_id, "end_all", within_s=END_S) for node_id in list(self._agents)), return_exceptions=True
        )
        self._lasting.log_ends(ended, now_ns())
        for member in list(self._lasting.down):
            self._lasting.end_downtime(member, now_ns())

    # -- inside -------------------------------------------------------------------------------------------------------

    async def _begin(
        self, kind: str, node: Node, processes: Mapping[Node, _Process], params: Mapping[str, Any]
    ) -> Fault:
        """Logs the fault's start once the machine's agent is ready. A machine that is new has no agent yet."""
        await self._ask(_node_id_of(processes), "ping")
        return self._fault_log.begin(kind, str(node), {**params, **role_params([node])}, now_ns())

    async def _inject(
        self, fault: Fault, processes: Mapping[Node, _Process], action: str, *arguments: Any, ends: bool = True
    ) -> Any:
        """Has the machine's agent run the action, and returns the agent's answer. Raises `FaultFailed` unless the
        action took effect; the module docstring lists the cases.

        `ends` is False for a fault that continues after the action, such as a pause.
        """
        pids = [process.pid for process in processes.values()]
        try:
            answer = await self._ask(_node_id_of(processes), action, *arguments, *pids)
        except FaultUnanswered:
            fault.ended_ns = now_ns()
            raise
        except FaultFailed as rejection:
            fault.ended_ns, fault.params["refused"] = now_ns(), str(rejection)
            fault.took_effect = None if isinstance(rejection, TargetGone) else False
            raise
        fault.took_effect = bool(answer)  # an agent reports failure as False or 0
        if ends or not answer:
            fault.ended_ns = now_ns()
        if not answer:
            raise FaultFailed(
                f"{fault.kind} {fault.target}: the fault had no effect; check the target with "
                f"{shell_command(self._group, 'status')}, and try again"
            )
        return answer

    async def _ask(self, node_id: str, action: str, *arguments: Any, within_s: float = AGENT_S) -> Any:
        try:
            async with asyncio.timeout(within_s):
                return await getattr(self._agent(node_id), action).remote(*arguments)
        except TimeoutError:
            raise FaultUnanswered(
                f"the fault agent on node {node_id} did not finish {action!r} within {within_s:.0f} s; it may yet "
                f"happen: check the target with {shell_command(self._group, 'status')} before you try again"
            ) from None
        except ray.exceptions.RayTaskError as failure:
            if isinstance(failure.cause, RaftActorsError):
                raise failure.cause from None
            raise FaultFailed(
                f"the fault agent on node {node_id} could not run {action!r} ({describe(failure.cause)}): fix that "
                "cause, and try again"
            ) from failure
        except RayError as failure:
            if isinstance(failure, ACTOR_ENDED):  # otherwise the handle keeps the agent and its faults alive
                self._agents.pop(node_id, None)
            raise FaultUnanswered(
                f"the fault agent on node {node_id} does not answer ({type(failure).__name__}), so the outcome of "
                f"{action!r} is unknown: check with `ray status` that the node is alive, and connect again"
            ) from None

    def _agent(self, node_id: str) -> Any:
        agent = self._agents.get(node_id)
        if agent is None:
            agent = RayNodeAgent.options(**options_for_node(node_id)).remote(
                self._group, self._data_dir, self._has_persister
            )
            self._agents[node_id] = agent
        return agent

    def _name(self, node: Node) -> str:
        return (peer_name if isinstance(node, int) else server_name)(self._group, MemberId(member_number(node)))

    async def _processes(self, node: Node, only: str | None) -> dict[Node, _Process]:
        return await self._find(process_names(node, only))

    async def _find(self, names: Iterable[Node]) -> dict[Node, _Process]:
        """Finds these processes by asking their actors, or, if they are paused, from the record of the pause."""
        return {each: self._stopped(each) or await self._ask_process(each) for each in names}

    async def status_of(self, node: Node) -> Any:
        """Returns the status of a peer or server, or None if it does not answer within `ASK_S`."""
        actor = await asyncio.to_thread(find_actor, self._name(node))
        try:
            async with asyncio.timeout(ASK_S):
                return None if actor is None else await actor.status.remote()
        except RayError, TimeoutError:
            return None

    async def _ask_process(self, node: Node) -> _Process:
        if (answer := await self.status_of(node)) is None:
            raise FaultFailed(
                f"{self._name(node)} does not answer, so the fault was not injected: check with "
                f"{shell_command(self._group, 'status')} that the member runs, and try again"
            )
        return _Process(pid=answer["pid"], node_id=answer["node_id"])


def _node_id_of(processes: Mapping[Node, _Process]) -> str:
    return next(iter(processes.values())).node_id


async def _is_lost(node_id: str) -> bool:
    """Whether Ray declares this node dead within `AGENT_S`. Ray takes 15 s to notice."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(AGENT_S):
            while node_id in {row["NodeID"] for row in await asyncio.to_thread(ray.nodes) if row["Alive"]}:
                await asyncio.sleep(POLL_S)
            return True
    return False


def _store_bytes(node_id: str) -> int:
    found = [row["Resources"] for row in ray.nodes() if row["NodeID"] == node_id]
    return int(found[0].get("object_store_memory", 0)) if found else 0
