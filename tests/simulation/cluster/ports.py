"""Runs the product's keeper on the simulated Ray: one class for each port in raft_actors/cluster/keeper/ports.py.

Every call takes simulated time. A world's `Observer` is told of each call, and may judge it, delay it, or crash the
keeper at that moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ray.exceptions import GetTimeoutError, RayActorError, RayError

from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.records import KeeperRecords
from raft_actors.cluster.keeper.state import KeeperState
from raft_actors.cluster.keeper.supervisor import Supervisor
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.actors import CHANGE_TIMEOUT_S, DESCRIBE_TIMEOUT_S, KILL_TIMEOUT_S
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import (
    NO_ANSWER,
    NOT_READ,
    PROBE_TIMEOUT_S,
    ActorState,
    FoundDirectory,
    NodeReport,
    RayNode,
)
from raft_actors.cluster.restore.ports import SESSION
from raft_actors.cluster.settings.annotations import BadDisk
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.core.events import TransferRequested
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.membership import Membership
from tests.simulation.cluster import calls
from tests.simulation.cluster.processes import Process, VirtualClock, block_on, current_process, exit_if_killed, sleep

if TYPE_CHECKING:
    from tests.simulation.cluster.autoscaler import Request
    from tests.simulation.cluster.ray import Actor, Machine, SimulatedRay

CALL_S: Final = 0.01
"""How long a call takes to reach another process."""


class Observer:
    """Watches one process of the keeper. The methods run in the keeper's thread, so they may block or raise."""

    keeper: SimulatedKeeper

    def around_call(self, call: str, arguments: Sequence[Any], execute: Callable[[], Any]) -> Any:
        """Wraps each call that calls.py lists as changing or as a question, such as "actors.create". The pseudo-call
        "reconcile" encloses the calls that the reconciler makes."""
        return execute()

    def after_check(self, failure: Exception | None) -> None:
        """Called when a check has ended, and `progress` shows its outcome. `failure` is what the check has raised."""

    def on_call(self, moment: str, *details: Any) -> None:
        """Called at the moments within a call that the ports below name: for example, at "create" and at "created"."""


class SimulatedKeeper(Supervisor):
    """One process of the keeper."""

    def __init__(self, ray: SimulatedRay, options: GroupOptions, *, was_restarted: bool) -> None:
        self.ray, self.process, self.was_restarted = ray, current_process(), was_restarted
        self.observer = ray.new_observer()
        self.observer.keeper = self
        self.actors = SimulatedActors(self)
        ports: dict[str, Any] = {
            "nodes": SimulatedNodes(self),
            "actors": self.actors,
            "records": KeeperRecords(options, SimulatedRecordStore(self)),
            "clock": VirtualClock(ray.world.loop),
            "restorers": SimulatedRestorers(self),
        }
        for call in calls.CHANGING | calls.QUESTIONS:
            port, _, method = call.partition(".")
            self._observe(call, ports[port], method)
        super().__init__(options, KeeperPorts(**ports, pace=ray.pace))
        self._observe("reconcile", self._context, "reconcile")
        self.repair_counts = self._context.repair_counts
        self._failure: Exception | None = None

    def _observe(self, call: str, holder: object, method: str) -> None:
        original = getattr(holder, method)

        def observed(*arguments: Any, **keywords: Any) -> Any:
            exit_if_killed()
            return self.observer.around_call(call, arguments, partial(original, *arguments, **keywords))

        setattr(holder, method, observed)

    @property
    def state(self) -> KeeperState:
        return self._context.state

    @property
    def is_replaced(self) -> bool:
        return self.ray.keeper is not self

    def run(self) -> None:
        self._run()

    def crash(self) -> None:
        """Ends this process from within its own thread. Does not return."""
        self.ray.world.loop.call_soon(self.process.kill if self.is_replaced else self.ray.restart_keeper)
        sleep(CALL_S)

    def _check(self) -> None:
        self._failure = None
        try:
            super()._check()
        except Exception as failure:
            self._failure = failure
            if isinstance(failure, AssertionError):  # a rule is broken, but the keeper would only retry
                self.ray.world.fail(failure)
            raise

    def _check_and_report(self) -> None:
        super()._check_and_report()
        self.observer.after_check(self._failure)
        if self.is_replaced:
            self.crash()


class _Port:
    def __init__(self, keeper: SimulatedKeeper) -> None:
        self._keeper, self._ray = keeper, keeper.ray

    def _at(self, moment: str, *details: Any) -> None:
        exit_if_killed()
        self._keeper.observer.on_call(moment, *details)


class SimulatedRecordStore(_Port):
    def keeper_id(self) -> str:
        return self._ray.keeper_id

    def get(self, key: str) -> bytes | None:
        return self._ray.records.get(key)

    def put(self, key: str, value: str) -> None:
        self._at("record", key.partition(":")[0], value)
        self._ray.records[key] = value.encode()


class SimulatedNodes(_Port):
    def __init__(self, keeper: SimulatedKeeper) -> None:
        super().__init__(keeper)
        self._overdue: set[Machine] = set()
        """The machines on which a test write still hangs."""

    def live(self) -> list[RayNode]:
        self._at("nodes listed")
        return self._ray.nodes()

    def draining(self) -> set[str]:
        return {each.node.node_id for each in self._ray.machines if each.node and each.node.draining}

    def own_id(self) -> None:
        """The keeper's node never drains."""

    def request(self, pin: Mapping[str, Any]) -> None:
        """The autoscaler has no node types with labels."""

    def request_machine(self, unfit_ids: Sequence[str]) -> Request:
        self._at("demand")
        return self._ray.autoscaler.submit(self._keeper.process, unfit_ids)

    def is_pending(self, request: Request) -> bool:
        return request in self._ray.autoscaler.pending

    def cancel(self, request: Request) -> None:
        self._ray.autoscaler.cancel(request)

    def preflight(self, nodes: Sequence[RayNode]) -> dict[str, str]:
        self._at("preflight", nodes)
        bad = [each for each in map(self._ray.machine_of, nodes) if each and (each.disk_fault or each.fails_probe)]
        self._overdue = {each for each in self._overdue if each.disk_fault == "stuck"}
        if stuck := {each for each in bad if each.disk_fault == "stuck"} - self._overdue:
            self._overdue |= stuck
            sleep(PROBE_TIMEOUT_S)
        return {each.address: NO_ANSWER if each in self._overdue else "EIO" for each in bad}

    def survey(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        def report(node: RayNode, machine: Machine | None) -> NodeReport:
            if machine is not None:
                return self._ray.workload.probe(machine, node)
            has_died = not node.draining and self._ray.machine_of(node) is None
            problem = f"node {node.address}: {RayActorError() if has_died else 'no answer'}"
            return NodeReport(node=node, found=(), problem=problem, answered=False, has_raised=has_died)

        self._at("survey", nodes)
        reports = list(map(report, nodes, self._reach(nodes, PROBE_TIMEOUT_S), strict=True))
        self._at("surveyed")
        return reports

    def read_contents(self, held: Sequence[Held], timeout_s: float = PROBE_TIMEOUT_S) -> list[Any]:
        return self._read(held, self._ray.workload.read, timeout_s)

    def read_settings(self, held: Sequence[Held]) -> list[bytes]:
        answers = self._read(held, self._ray.workload.read_settings, PROBE_TIMEOUT_S)
        return [each for each in answers if isinstance(each, bytes)]

    def quarantine(self, node: RayNode, found: FoundDirectory) -> str | None:
        self._at("quarantine", node, found)
        (machine,) = self._reach([node], PROBE_TIMEOUT_S)
        if machine is None or machine.disk_fault:
            raise GetTimeoutError(f"node {node.address} did not answer")
        return self._ray.workload.quarantine(machine, found)

    def begin_quarantine(self, node: RayNode, disk: BadDisk) -> None:
        found = FoundDirectory(member_id=disk.member_id, directory_id=disk.directory_id, empty=False, path="")
        self._at("quarantine", node, found)
        if (machine := self._ray.machine_of(node)) and machine.answers and not machine.disk_fault:
            self._ray.after(CALL_S, self._ray.workload.quarantine, machine, found)

    def _read(self, held: Sequence[Held], read: Callable[..., Any], timeout_s: float) -> list[Any]:
        machines = self._reach([node for node, _ in held], timeout_s)
        return [read(each, found) if each else NOT_READ for each, (_, found) in zip(machines, held, strict=True)]

    def _reach(self, nodes: Sequence[RayNode], timeout_s: float) -> list[Machine | None]:
        """Waits until a task runs on each node. Returns the machines; None for a silent, draining or dead node."""
        ray = self._ray

        def schedulable() -> list[Machine | None]:
            return [None if each is None or each.is_draining else each for each in map(ray.machine_of, nodes)]

        if nodes:
            sleep(ray.world.rng.uniform(CALL_S, ray.launch_s / 2) if ray.launch_s else CALL_S)
        ray.changes.wait_for(lambda: all(each is None or each.answers for each in schedulable()), timeout_s)
        return [each if each and each.answers else None for each in schedulable()]


class SimulatedActors(_Port):
    """The members' actors, as this keeper has last listed them."""

    def __init__(self, keeper: SimulatedKeeper) -> None:
        super().__init__(keeper)
        self.archive: ArchiveOptions | None = None
        self.nodes: list[RayNode] = []
        self.handles: dict[MemberId, Actor] = {}
        self._misplaced: dict[MemberId, ActorState] = {}

    def refresh(self) -> None:
        self._at("list")
        self.nodes, self.handles = self._ray.nodes(), dict(sorted(self._ray.actors.items()))
        waiting = {each: actor.state for each, actor in self.handles.items() if actor.machine is None}
        self._misplaced = {
            each: state for each, state in waiting.items() if placement.is_unschedulable(state, self.nodes)
        }

    @property
    def members(self) -> list[MemberId]:
        return sorted(self.handles)

    @property
    def peers(self) -> dict[MemberId, Actor]:
        return {each: actor for each, actor in self.handles.items() if each not in self._misplaced}

    @property
    def misplaced(self) -> dict[MemberId, list[ActorState]]:
        return {member_id: [state] for member_id, state in self._misplaced.items()}

    def are_complete(self, member_id: MemberId) -> bool:
        return member_id not in self._misplaced and self.handles[member_id].has_server

    def crashed(self, part: str) -> dict[MemberId, str]:
        return {}

    def server_failures(self, members: Collection[MemberId]) -> dict[MemberId, str | None]:
        asked = (actor for actor in map(self._ray.actors.get, members) if actor and not self._ray.is_call_late())
        return {actor.member_id: actor.peer.server_failure() for actor in asked if actor.peer and actor.answers}

    def state(self, member_id: MemberId) -> ActorState | None:
        return None if (actor := self.peers.get(member_id)) is None else actor.state

    def any_exist(self) -> bool:
        return bool(self._ray.actors)

    def create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        if (state := self._misplaced.get(member_id)) is not None and state.pin.items() <= pin.items():
            return
        self._at("create", member_id, pin)
        if self._misplaced.pop(member_id, None) is not None:
            self._ray.kill_actor(self.handles[member_id])
            self._at("recreate", member_id)
        self.handles[member_id] = self._ray.create_actor(member_id, pin, self.archive)
        self._at("created", member_id)

    def end(self, member_id: MemberId, *, closes_log: bool = True) -> None:
        if (actor := self.handles.get(member_id)) is not None:
            self._at("end", member_id)
            if closes_log:
                self._at("close", actor)
            if self._misplaced.pop(member_id, None) is None:
                actor.has_server = False
                self._at("server ended")
                self._ray.changes.wait_for(lambda: actor.answers or not closes_log, KILL_TIMEOUT_S)
            self._ray.kill_actor(self.handles.pop(member_id))
            self._at("ended")

    # -- calls to the peers -------------------------------------------------------------------------------------------

    def describe(self) -> dict[MemberId, Any]:
        punctual = [actor for actor in self.peers.values() if not self._ray.is_call_late()]
        descriptions: dict[MemberId, Any] = dict.fromkeys(self.peers)

        def have_all_answered() -> bool:
            for actor in punctual:
                descriptions[actor.member_id] = descriptions[actor.member_id] or actor.status()
            return all(descriptions.values())

        self._ray.changes.wait_for(have_all_answered, DESCRIBE_TIMEOUT_S)
        self._at("described", descriptions)
        return descriptions

    def statuses(self, members: Collection[MemberId]) -> dict[MemberId, Any]:
        asked = (actor for actor in map(self._ray.actors.get, members) if actor and not self._ray.is_call_late())
        return {actor.member_id: actor.status() for actor in asked if actor.answers}

    def archive_of_peers(self) -> ArchiveOptions | None:
        return next((actor.archive for actor in self._ray.actors.values() if actor.answers), None)

    def send_genesis(self, member_id: MemberId, record: bytes) -> str | None:
        self._at("bootstrap", member_id)
        actor = self.handles[member_id]
        return actor.peer.bootstrap(record) if actor.peer and actor.answers else None

    def renew_snapshot(self, member_id: MemberId, after: int) -> bool:
        actor = self.peers.get(member_id)
        return bool(actor and actor.peer and actor.answers and actor.peer.renew_snapshot(after))

    def has_quorum(self) -> bool:
        return SimulatedActors.membership(self, self.members) is not None

    def membership(self, members: Collection[MemberId]) -> Membership | None:
        sleep(CALL_S)
        for member_id, actor in self.peers.items():
            if member_id in members and (peer := actor.peer) and actor.answers and (view := peer.membership()):
                self._at("viewed", peer)
                return view
        return None

    def ask(self, member_id: MemberId, question: Callable[..., Any]) -> object:
        if (actor := self.peers.get(member_id)) is None:
            return None
        ray, request = self._ray, question(question_id=0, now_ms=0)
        self._at("ask", request)

        def arrive() -> object:
            return actor.peer.ask(request) if actor.peer and actor.answers else None

        if ray.is_call_late() or not actor.answers:
            if (delay_s := ray.world.rng.choice((0.0, 3.0, 20.0, None))) is not None:
                ray.after(delay_s, arrive)
            sleep(CHANGE_TIMEOUT_S)
            return None
        answer = arrive()
        self._at("asked")
        return answer

    def evacuate(self, going: Collection[MemberId], successors: Sequence[DirectoryId]) -> None:
        self._at("evacuate", going)
        left: dict[Actor, RayNode | None] = {}
        for actor in (self.handles[member_id] for member_id in going):
            if actor.peer and actor.answers:
                for successor in successors:
                    actor.peer.ask(TransferRequested(now_ms=0, question_id=0, to=successor))
                actor.peer.prepare_to_leave()
            if actor.answers:
                left[actor] = actor.machine and actor.machine.node
                self._ray.end_process(actor)
                self._at("peer left", left)
        self._ray.changed()
        self._at("evacuated")


class RestorerHandle(NamedTuple):
    process: Process
    restorer: Any


class SimulatedRestorers(_Port):
    def about_this_cluster(self) -> dict[str, str]:
        return {SESSION: self._ray.session}

    def create(self, node: RayNode, options: GroupOptions) -> RestorerHandle:
        process = self._process_on(node)
        return RestorerHandle(process, process.machine and self._ray.workload.new_restorer(process.machine, options))

    def kill(self, handle: RestorerHandle) -> None:
        exit_if_killed()
        handle.process.kill()

    def begin(self, handle: RestorerHandle, step: str, *arguments: Any) -> asyncio.Future[Any]:
        def run() -> object:
            while not self._ray.changes.wait_for(lambda: handle.process.machine.answers, PROBE_TIMEOUT_S):
                pass
            return getattr(handle.restorer, step)(*arguments)

        if step != "activity":
            self._at("restorer", step)
        return handle.process.call(run)

    def wait(self, call: asyncio.Future[Any], timeout_s: float) -> bool:
        block_on(partial(asyncio.wait, [call], timeout=timeout_s))
        return call.done()

    def result(self, call: asyncio.Future[Any]) -> Any:
        if isinstance(result := call.result(), RayError):
            raise result
        return result

    def ask(self, handle: RestorerHandle, method: str, timeout_s: float) -> Any:
        with suppress(RayError):
            call = SimulatedRestorers.begin(self, handle, method)  # the observer has seen this call as `ask`
            return self.result(call) if self.wait(call, timeout_s) else None
        return None

    def begin_probe(self, node: RayNode, witness: RayNode, options: GroupOptions) -> asyncio.Future[Any]:
        process = self._process_on(witness)
        call = process.call(partial(self._ray.workload.probe_archive, witness))
        call.add_done_callback(lambda _: process.kill())
        return call

    def probe_failure(self, call: asyncio.Future[Any]) -> Exception | None:
        return getattr(call.result(), "cause", None) if call.done() else None

    def _process_on(self, node: RayNode) -> Process:
        process = Process(self._ray, self._ray.machine_of(node), owner=self._keeper.process)
        if process.machine is None or process.machine.is_draining:
            process.kill()
        return process
