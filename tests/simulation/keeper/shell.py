"""One keeper process: the product's `step`, with a shell that executes the actions on the model of a cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from raft_actors.cluster import placement
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import machine, searching
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.plan import Undecided
from raft_actors.cluster.keeper.state import KeeperState, Stage
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.cluster.options import GroupOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import EMPTY_SLOT, EntryId, LogIndex, MemberId, Term
from raft_actors.protocol.entries import decode_genesis, encode_genesis, successor_cluster_id
from raft_actors.storage.inspection import Holds
from tests.simulation.keeper.cluster import Actor, Cluster, Directory


class Shell:
    def __init__(self, cluster: Cluster, options: GroupOptions, counts: Counter[str], *, was_restarted: bool) -> None:
        self.cluster, self.options, self.was_restarted = cluster, options, was_restarted
        self.state = KeeperState(options=options)
        self._counts = counts
        self.now_s = 0.0
        self.result: seen.Observation = seen.DONE
        """The result of the action that `actions` has yielded last. The world sets it."""
        self.handles: dict[MemberId, Actor] = {}
        """The actors that this keeper has listed or created. A handle never reaches a later actor of the same name."""
        self.late_answers = 0.0
        """The probability that a member answers too late."""
        self._reviewed: Sequence[NodeReport] = ()
        self._decision = ""

    def actions(self) -> Iterator[do.Action]:
        """Yields the actions of one check after the other, as `Keeper._check` executes them."""
        observation: seen.Observation = seen.DONE
        while self.state.rejection is None:
            self.state, actions = machine.step(self.state, observation, self.now_s)
            self.result = seen.DONE
            self._counts.update((self.state.stage.name, self.state.phase))
            for action in actions:
                yield action
                if isinstance(self.result, seen.Failed):
                    break
            observation = self.result

    @property
    def is_between_checks(self) -> bool:
        return self.state.stage is Stage.IDLE

    def execute(self, action: do.Action) -> seen.Observation | None:
        cluster = self.cluster
        match action:
            case do.ListActors():
                return self._list()
            case do.Describe():
                peers = {each: self.handles[each] for each in sorted(self.state.actors.peers)}
                descriptions: Any = {each: self._describe(each, actor) for each, actor in peers.items()}
                return seen.Described(descriptions=descriptions, states={m: each.state for m, each in peers.items()})
            case do.SurveyNodes(known):
                return seen.Surveyed(searching.survey_others(cluster.nodes, known, self._probe))
            case do.AskIfRestarted():
                return seen.RestartKnown(self.was_restarted)
            case do.ReadSettings():
                return seen.SettingsRead([])
            case do.ReadContents(held):
                if self.state.stage is Stage.ADMITTING:
                    return seen.ContentsRead(["the model has no logs"] * len(held))
                return seen.ContentsRead([_holds(self._read(*each)) for each in held])
            case do.ReadLastEntries(held):
                return seen.LastEntriesRead([_last(self._read(*each)) for each in held])
            case do.CheckNodes():
                return seen.NodesChecked({})
            case do.AskLeader():
                return seen.AcknowledgedKnown({})
            case do.CreateMember(member_id, pin):
                self._create(member_id, pin)
            case do.EndMember(member_id):
                if self._reaches(member_id):
                    del cluster.actors[member_id]
            case do.SendGenesis(member_id, record):
                return seen.GenesisAnswered(self._send(member_id, record))
            case do.Reconcile():
                return seen.Reconciled(frozenset())
            case do.ReviewArchive(reports):
                return self._review(reports)
            case do.AcquireArchive():
                cluster.archive.owner = self
                if self._decision != "resume" and [each.node for each in self._reviewed] != cluster.nodes:
                    raise Undecided("nodes have come or gone")
                return seen.ArchiveAcquired(self._decision == "restore")
            case do.ApplyArchive():
                return self._apply()
            case do.ReleaseArchive() if cluster.archive.owner is self:
                cluster.archive.owner = None
            case do.RecordGeneration(cluster_id):
                is_owner = cluster.archive.owner is self
                if is_owner:
                    cluster.archive.owner = None
                    cluster.archive.generations.append(cluster_id)
                return seen.GenerationRecorded(is_owner)
            case do.RecordStart():
                cluster.is_start_recorded = True
            case do.RecordCluster(recorded):
                cluster.recorded_cluster = recorded
            case do.PollGeneration():
                return seen.GenerationPolled(cluster.archive.restorable != cluster.archive.generations[-1])
            case _:
                pass
        return None

    # -- members ------------------------------------------------------------------------------------------------------

    def _list(self) -> seen.ActorsListed:
        actors = self.handles = dict(self.cluster.actors)
        misplaced = {each: [actor.state] for each, actor in actors.items() if self.cluster.is_misplaced(actor)}
        peers = frozenset(actors.keys() - misplaced.keys())
        return seen.ActorsListed(
            nodes=self.cluster.nodes,
            members=frozenset(actors),
            peers=peers,
            complete=frozenset(each for each in peers if actors[each].has_server),
            misplaced=misplaced,
            is_start_recorded=self.cluster.is_start_recorded,
            cluster=self.cluster.recorded_cluster,
            is_restorable=self.cluster.archive.generations[-1:] == [self.cluster.archive.restorable],
        )

    def _probe(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        return [report for report in self.cluster.survey() if report.node in nodes]

    def _reaches(self, member_id: MemberId) -> bool:
        return member_id in self.handles and self.cluster.actors.get(member_id) is self.handles[member_id]

    def _describe(self, member_id: MemberId, actor: Actor) -> dict[str, Any] | None:
        is_in_time = self.cluster.random.random() >= self.late_answers
        return self.cluster.describe(actor) if is_in_time and self._reaches(member_id) else None

    def _create(self, member_id: MemberId, pin: Any) -> None:
        actors = self.cluster.actors
        if self._reaches(member_id) and self.cluster.is_misplaced(actors[member_id]) and actors[member_id].pin != pin:
            del actors[member_id]
        self.handles[member_id] = actors.setdefault(member_id, Actor(pin))
        actors[member_id].has_server = True

    def _send(self, member_id: MemberId, record: bytes) -> str | None:
        """A peer adopts a genesis only if its directory is empty and the genesis names it."""
        actor = self.handles[member_id]
        if not self._reaches(member_id) or self.cluster.describe(actor) is None or actor.directory is None:
            return None
        if actor.directory.genesis is not None or not actor.directory.is_named_by(decode_genesis(record)):
            return "the member rejects the genesis"
        actor.directory.adopt(record)
        return None

    def _read(self, node: RayNode, found: Any) -> Directory | None:
        there = self.cluster.machine_of(node)
        return None if there is None else there.disk.get(found.member_id)

    # -- the archive, by a simplified table of decisions (ADR 37) -----------------------------------------------------

    def _review(self, reports: Sequence[NodeReport]) -> seen.ArchiveReviewed:
        archive = self.cluster.archive
        archive.owner = None if archive.owner is self else archive.owner
        held = [self._read(*each) for each in placement.directories_with_data(reports)]
        if None in held:
            raise Undecided("a directory was not read in time")
        named = Counter(each.genesis for each in held if each and not each.is_copy and each.is_named_by(each.genesis))
        whole = {g.cluster_id for g, found in named.items() if g and 2 * found > len(g.configuration.voters())}
        self._reviewed = reports
        if archive.restorable is None or archive.restorable in whole:
            self._decision = "resume" if held else "create"
            return seen.ArchiveReviewed(reports)
        self._decision = "restore"
        return seen.ArchiveReviewed([replace(report, found=()) for report in reports], self.options)

    def _apply(self) -> seen.ArchiveApplied:
        cluster, archive = self.cluster, self.cluster.archive
        if archive.owner is not self:
            raise Undecided("another start has acquired the archive")
        if self._decision != "create":
            archive.owner = None
        if self._decision == "resume" and archive.restorable is not None:
            for there in filter(None, (cluster.machine_of(report.node) for report in self._reviewed)):
                current = (None, archive.restorable)
                there.disk = {m: d for m, d in there.disk.items() if (d.genesis and d.genesis.cluster_id) in current}
        if self._decision != "restore":
            return seen.ArchiveApplied(
                restored=None, is_pending=False, cluster=archive.restorable and archive.restorable.hex()
            )
        machines = [each for report in self._reviewed if report.answered and (each := cluster.machine_of(report.node))]
        if len(machines) < len(self._reviewed):
            raise Undecided("a node does not answer")
        for each in machines:
            each.disk.clear()
        first = machines[0].disk[MemberId(0)] = cluster.new_directory(MemberId(0))
        empty = (Member(member_id=each, directory_id=EMPTY_SLOT, voter=False) for each in self.state.slots[1:])
        lines = (Member(member_id=first.member_id, directory_id=first.directory_id, voter=True), *empty)
        cluster_id = successor_cluster_id(archive.restorable or b"", "g", lines, b"")
        archive.generations.append(cluster_id)
        first.last_index = 7  # the old directories may hold entries that the archive lacks
        configuration = Configuration(members=lines)
        first.adopt(
            encode_genesis(Genesis(cluster_id=cluster_id, group="g", configuration=configuration, settings=b""))
        )
        return seen.ArchiveApplied(restored=self.options, is_pending=True, cluster=cluster_id.hex())


def _holds(directory: Directory | None) -> Holds | str:
    if directory is None or (last := _last(directory)) is None:
        return "the directory was not read in time"
    cluster = directory.genesis and directory.genesis.cluster_id.hex()
    return Holds(cluster=cluster, last=last, snapshot_index=LogIndex(0), stopped=None)


def _last(directory: Directory | None) -> EntryId | None:
    return None if directory is None else EntryId(Term(1), LogIndex(directory.last_index))
