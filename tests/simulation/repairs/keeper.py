"""One keeper process: the product's `machine.step` and `Reconciler`, with their calls to Ray executed on the model.

Every call takes simulated time, and the process may crash or stall before and after each call.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from raft_actors.cluster import placement
from raft_actors.cluster.actors import DESCRIBE_TIMEOUT_S, KILL_TIMEOUT_S, MEMBERSHIP_TIMEOUT_S, Actors
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import actor as shell
from raft_actors.cluster.keeper import machine, searching
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.reconciler import CHANGE_TIMEOUT_S, Reconciler, ReconcilerPorts
from raft_actors.cluster.keeper.state import KeeperState, Stage
from raft_actors.cluster.nodes import PROBE_TIMEOUT_S, ActorState, FoundDirectory, NodeReport, RayNode
from raft_actors.core.events import TransferRequested
from raft_actors.core.types import EntryId, LogIndex, MemberId, Term
from raft_actors.failures import Failures
from raft_actors.peer.membership import Membership
from raft_actors.protocol.entries import decode_genesis, encode_configuration
from raft_actors.storage.inspection import Holds
from tests.simulation.keeper.checks import Violation
from tests.simulation.repairs.checks import Checks
from tests.simulation.repairs.cluster import Actor

if TYPE_CHECKING:
    from tests.simulation.repairs.world import World

_encoded = lru_cache(maxsize=64)(encode_configuration)


class NewStart(Exception):
    """No member has actors, and the keeper turns to the archive. tests/simulation/keeper covers what follows."""


class Keeper(Actors, ReconcilerPorts):
    def __init__(self, world: World) -> None:
        self._world, self._cluster, self._group_model = world, world.cluster, world.group
        self._random = world.random
        self.checks = Checks(world)
        self.machine_state = KeeperState(options=world.options)
        self.reconciler = Reconciler(world.options, self, Failures(), ports=self)
        self._handles: dict[MemberId, Actor] = {}
        """A handle never reaches a later actor of the same name."""
        self._misplaced: dict[MemberId, list[ActorState]] = {}

    def check_and_pause(self) -> None:
        """Restates `Keeper._run`."""
        self._cluster.wait(shell.START_INTERVAL_S)
        self.checks.began_s = self._cluster.now_s
        observation: seen.Observation = seen.DONE
        while True:
            self.machine_state, actions = machine.step(self.machine_state, observation, self._cluster.now_s)
            observation = seen.DONE
            for action in actions:
                observation = self._execute(action) or seen.DONE
            if self.machine_state.stage is Stage.IDLE:
                break
        state = self.machine_state
        if state.has_started and self._world.keeper is self:
            pause_s = min(self.reconciler.pause_s, shell.AWAY_INTERVAL_S if state.health.is_away else math.inf)
            known = {node.node_id for node in state.actors.nodes if node.draining}
            end_s = self._cluster.now_s + pause_s
            if self._cluster.wait(
                pause_s,
                lambda: any(e.node and e.node.draining and e.node.node_id not in known for e in self._cluster.machines),
            ):
                self._cluster.wait(min(shell.DRAIN_INTERVAL_S, end_s - self._cluster.now_s))

    def _execute(self, action: do.Action) -> seen.Observation | None:
        match action:
            case do.ListActors():
                return self._list()
            case do.Describe():
                return self._describe()
            case do.Reconcile(options, descriptions, gone):
                return seen.Reconciled(self.reconciler.reconcile(options, descriptions, gone))
            case do.FinishCheck(failure) if failure is not None:
                raise failure
            case do.SurveyNodes(known):
                return seen.Surveyed(searching.survey_others(self._cluster.nodes(), known, self._probe))
            case do.ReadLastEntries(held):
                return seen.LastEntriesRead([None] * len(held))
            case do.ReadContents(held):
                return seen.ContentsRead([self._read(*each) for each in held])
            case do.AskLeader(descriptions):
                self.reconciler.learn(descriptions)
                return seen.AcknowledgedKnown({})
            case do.CreateMember(member_id, pin):
                self._create(member_id, pin)
            case do.EndMember(member_id):
                self.end(member_id)
            case do.Evacuate(going, successors):
                self.reconciler.report("evacuate", f"members {going} leave")
                self._evacuate(going, successors)
            case do.ReportRestart(reason):
                self.reconciler.report("restart", reason)
            case do.RecordGeneration() | do.SendGenesis() if self.machine_state.configuration is None:
                raise Violation("the keeper creates a new, empty group")
            case do.SendGenesis():
                return seen.GenesisAnswered("the model has no such call")
            case do.ReviewArchive():
                raise NewStart
            case do.AskIfRestarted():
                return seen.RestartKnown(True)
            case _:
                pass
        return None

    def _list(self) -> seen.ActorsListed:
        self._world.moment("list")
        nodes, self._handles = self._cluster.nodes(), dict(self._cluster.actors)
        waiting = {each: actor.state for each, actor in self._handles.items() if actor.phase == "scheduling"}
        self._misplaced = {each: [state] for each, state in waiting.items() if placement.is_unschedulable(state, nodes)}
        peers = frozenset(self.peers)
        return seen.ActorsListed(
            nodes=nodes,
            members=frozenset(self._handles),
            peers=peers,
            complete=peers,
            misplaced=self.misplaced,
            is_start_recorded=True,
        )

    def _describe(self) -> seen.Described:
        peers = self.peers
        late = [actor for actor in peers.values() if self._world.is_unlucky()]
        descriptions: Any = dict.fromkeys(peers)

        def have_all_answered() -> bool:
            for member_id, actor in peers.items():
                if descriptions[member_id] is None and actor.answers and actor not in late:
                    descriptions[member_id] = self._description(actor)
            return all(descriptions.values())

        self._cluster.wait(DESCRIBE_TIMEOUT_S, have_all_answered)
        self._world.moment("describe")
        unsettled = [each for each, said in descriptions.items() if said is None or said["state"] == "uninitialised"]
        return seen.Described(descriptions=descriptions, states={each: peers[each].state for each in unsettled})

    def _read(self, node: RayNode, found: FoundDirectory) -> Holds | str:
        machine = self._cluster.machine_of(node)
        directory = None if machine is None else machine.disk.get(found.member_id)
        if directory is None or (log := directory.log) is None:
            return "the directory is gone"
        return Holds(
            cluster=decode_genesis(self._group_model.record).cluster_id.hex(),
            last=EntryId(Term(log.term), LogIndex(log.at)),
            snapshot_index=LogIndex(0),
            configuration=log.configuration,
            configuration_index=log.at,
            stopped=None,
        )

    def _description(self, actor: Actor) -> dict[str, Any]:
        assert actor.machine is not None
        directory = actor.directory
        log = None if directory is None else directory.log
        if directory is not None:
            self.checks.described.add(directory)
        return {
            "state": actor.phase if directory is None else "uninitialised" if log is None else "running",
            "node_id": actor.node_id,
            "node": actor.machine.address,
            "goes_with": None if actor.machine.is_persistent else "container",
            "directory_id": directory and directory.directory_id,
            "genesis": log and self._group_model.record,
            "configuration": log and _encoded(log.configuration),
            "configuration_index": log and log.at,
            "error": None,
        }

    def _evacuate(self, going: Sequence[MemberId], successors: Sequence[Any]) -> None:
        self._world.moment("evacuate")
        self._cluster.log(f"keeper: members {going} leave")
        for actor in (self._handles[member_id] for member_id in going):
            if actor.answers:
                for successor in successors:
                    self._group_model.transfer(actor.directory, successor)
                self._cluster.end_process(actor)
        self._cluster.settle()
        self._world.moment("evacuated")

    def _probe(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        cluster = self._cluster
        self._world.probes += 1
        machines = [cluster.machine_of(node) for node in nodes if not node.draining]
        cluster.wait(self._random.uniform(0.05, cluster.launch_s / 2))
        cluster.wait(PROBE_TIMEOUT_S, lambda: all(each is None or each.is_up or each.node is None for each in machines))
        reports = [cluster.report(node) for node in nodes]
        self._world.moment("survey")
        return reports

    def _create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        """Restates `Actors.create`."""
        cluster = self._cluster
        if any(state.pin.items() <= pin.items() for state in self._misplaced.get(member_id, ())):
            return
        if member_id in self._misplaced:
            self._kill(member_id)
        there = cluster.machine_for(pin)
        cluster.log(f"keeper: creates member {member_id} on {there.address if there else pin}")
        self._handles[member_id] = cluster.actors.setdefault(member_id, Actor(pin, there and there.node))
        cluster.settle()
        self._world.moment("created")

    def _kill(self, member_id: MemberId) -> None:
        self._misplaced.pop(member_id, None)
        actor = self._handles.pop(member_id, None)
        if actor is not None and self._cluster.actors.get(member_id) is actor:
            self._cluster.end_process(self._cluster.actors.pop(member_id))
            self._cluster.settle()

    # -- `Actors` -----------------------------------------------------------------------------------------------------

    @property
    def members(self) -> list[MemberId]:
        return sorted(self._handles)

    @property
    def peers(self) -> dict[MemberId, Any]:
        return {each: actor for each, actor in self._handles.items() if each not in self._misplaced}

    @property
    def misplaced(self) -> dict[MemberId, list[ActorState]]:
        return dict(self._misplaced)

    def state(self, member_id: MemberId) -> ActorState | None:
        return None if member_id in self._misplaced else self._handles[member_id].state

    def create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        self._world.moment("create")
        if self._world.keeper is self:
            self.checks.before_filling(member_id, pin)
        self._create(member_id, pin)

    def end(self, member_id: MemberId) -> None:
        self._world.moment("end")
        self._cluster.log(f"keeper: ends member {member_id}")
        if (actor := self.peers.get(member_id)) is not None:
            if self._world.keeper is self:
                self.checks.before_ending(actor)
            self._cluster.wait(KILL_TIMEOUT_S, lambda: actor.answers)
        self._kill(member_id)
        self._world.moment("ended")

    # -- `ReconcilerPorts` ---------------------------------------------------------------------------------------------

    def now_s(self) -> float:
        return self._cluster.now_s

    def live_nodes(self) -> Sequence[RayNode]:
        self.checks.listed_s = self._cluster.now_s
        return self._cluster.nodes()

    def survey(self, nodes: Sequence[RayNode]) -> Sequence[NodeReport]:
        self.checks.before_probing(nodes)
        return self._probe(nodes)

    def quarantine(self, node: RayNode, found: FoundDirectory) -> str | None:
        self._world.moment("quarantine")
        there = self._cluster.machine_of(node)
        if there is None or not there.is_up:
            raise ConnectionError("the node is gone")
        directory = there.disk.get(found.member_id)
        if directory is None or directory.directory_id != found.directory_id:
            return None
        self.checks.before_quarantine(directory)
        if any(actor.directory is directory for actor in self._cluster.actors.values()):
            return None  # the directory is locked
        del there.disk[found.member_id]
        return "quarantined"

    def membership(self, peers: Mapping[MemberId, Any]) -> Membership | None:
        group = self._group_model
        self._cluster.wait(0.01)
        self._cluster.wait(MEMBERSHIP_TIMEOUT_S, lambda: group.leader is None or group.is_confirmed)
        if not group.is_confirmed or all(peer.directory is not group.leader for peer in peers.values()):
            return None
        view, self.checks.log = group.view(), group.in_force
        self._world.moment("view")
        return view

    def ask(self, peer: Any, question: Callable[..., Any]) -> object:
        self._world.moment("ask")
        request, group = question(question_id=0, now_ms=0), self._group_model

        def arrive() -> object:
            asked = peer.directory if peer.answers else None
            if isinstance(request, TransferRequested):
                return group.transfer(asked, request.to)
            return group.change(asked, request.made_for, request.change)

        if not isinstance(request, TransferRequested):
            self.checks.before_change(request.made_for, request.change)
        if self._world.is_unlucky() or not peer.answers:  # the request or its answer is late, or lost
            self._cluster.after(self._random.choice((0.0, 3.0, 20.0, math.inf)), arrive)
            self._cluster.wait(CHANGE_TIMEOUT_S)
            return None
        answer = arrive()
        self._world.moment("asked")
        return answer
