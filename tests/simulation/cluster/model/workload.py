"""The modelled members and disks, as the simulated Ray sees them. A disk maps member ids to `Directory` objects."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

from raft_actors.cluster.history import with_lineage
from raft_actors.cluster.members.actors import MEMBERSHIP_TIMEOUT_S
from raft_actors.cluster.nodes import FoundDirectory, NodeReport, RayNode
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.events import ChangeRequested, TransferRequested
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.peer.disk_faults import STUCK_S
from raft_actors.peer.membership import Membership
from raft_actors.protocol.entries import cluster_id_of, decode_genesis, encode_configuration, successor_cluster_id
from raft_actors.storage.inspection import DirectoryContent
from tests.simulation.cluster.model.archive import Archive, ModelRestorer
from tests.simulation.cluster.model.group import COMMIT_INDEX, Directory, Group
from tests.simulation.cluster.ray import Actor, Machine, SimulatedRay

RESTORE_ERROR = "its server cannot restore the snapshot: FileNotFoundError: model.bin"
REPEATED_S = 1.0
"""How long a server needs to fail often enough to report it."""
_encoded = lru_cache(maxsize=64)(encode_configuration)


class ModelPeer:
    """Answers the keeper from its directory, and from the model of its Raft group."""

    def __init__(self, model: Model, directory: Directory) -> None:
        self._model, self.directory = model, directory
        self.started_s = model.ray.world.now_s

    @property
    def takes_part(self) -> bool:
        """Whether the peer answers the other peers. Every answer waits for the disk."""
        return self.directory.failure is None and self.directory.machine.disk_fault is None

    @property
    def ready_s(self) -> float:
        """When the member's server has restored the state, or will have."""
        began_s, (failing_s, fixed_s) = self._restore_began_s, self.directory.machine.restore_fault_s
        if failing_s <= began_s < fixed_s:
            began_s = fixed_s
        return began_s + self._model.restore_s * (began_s >= self._model.slow_since_s)

    @property
    def _restore_began_s(self) -> float:
        return max(self.started_s, self.directory.caught_up_s) if self.directory.has_caught_up else math.inf

    def server_failure(self) -> str | None:
        failing_s, fixed_s = self.directory.machine.restore_fault_s
        is_failing = failing_s <= self._restore_began_s <= self._model.ray.world.now_s - REPEATED_S
        return RESTORE_ERROR if is_failing and self._model.ray.world.now_s < fixed_s else None

    def status(self) -> dict[str, Any]:
        directory, machine = self.directory, self.directory.machine
        if directory.failure is not None:
            fault = {"disk_fault": "damaged", "disk_fault_s": 0.0} if directory.failure == "damaged" else {}
            failed = {"state": "failed", "error": directory.failure, "permanently": True}
            return {**failed, "directory_id": directory.directory_id, **fault}
        if machine.disk_fault is None:
            return self._status_of_open_directory()
        began_s, _ = machine.disk_fault_s
        is_open = machine.disk_fault == "stuck" and self.started_s < began_s  # EIO has ended the process
        status = self._status_of_open_directory() if is_open else {"state": "starting"}
        for_s = self._model.ray.world.now_s - max(began_s, self.started_s)
        return {**status, "disk_fault": machine.disk_fault, "disk_fault_s": for_s} if for_s >= STUCK_S else status

    def _status_of_open_directory(self) -> dict[str, Any]:
        group, log = self.directory.group, self.directory.log
        if group is None or log is None:
            return {"state": "uninitialised", "directory_id": self.directory.directory_id}
        is_ready = self._model.ray.world.now_s >= self.ready_s
        return {
            "state": "running",
            "directory_id": self.directory.directory_id,
            "genesis": group.record,
            "configuration": _encoded(log.configuration),
            "configuration_index": log.at,
            "server_index": 2 * COMMIT_INDEX if is_ready else None,
            "uptime_s": self._model.ray.world.now_s - self.started_s,
            "archive_pending": self._model.archive.restorable != group.cluster_id,
        }

    def bootstrap(self, record: bytes) -> str | None:
        genesis = decode_genesis(record)
        if self.directory.group is not None or not genesis.configuration.is_voter(self.directory.directory_id):
            return "the member rejects the genesis"
        self._model.group_of(genesis).bootstrap(self.directory)
        self._model.ray.changed()
        return None

    def membership(self) -> Membership | None:
        if (group := self.directory.group) is None:
            return None
        self._model.ray.changes.wait_for(
            lambda: group.leader is not self.directory or group.is_confirmed, MEMBERSHIP_TIMEOUT_S
        )
        return group.view() if group.leader is self.directory and group.is_confirmed else None

    def ask(self, request: ChangeRequested | TransferRequested) -> object:
        if (group := self.directory.group) is None:
            return None
        if isinstance(request, TransferRequested):
            return group.transfer(self.directory, request.to)
        return group.change(self.directory, request.made_for, request.change)

    def renew_snapshot(self, after: int) -> bool:
        return self.directory.group is not None and self.directory.group.renew_snapshot(self.directory, after)

    def prepare_to_leave(self) -> None:
        """The model has no writes to upload."""

    def stop(self) -> None:
        """The group notices by itself that the actor has no peer."""


class Model:
    """The `Workload` of the modelled worlds, and the true state that their checks read."""

    ray: SimulatedRay

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.groups: dict[bytes, Group] = {}
        """By cluster id."""
        self.sources: dict[Group, Group] = {}
        """For each restored group, the group whose state it began from."""
        self.directories: dict[DirectoryId, Directory] = {}
        """Every directory that has ever existed. Of two copies, the one that was opened last."""
        self.nearly_full: set[Machine] = set()
        """The machines without space for a second directory."""
        self.restore_s = self.slow_since_s = 0.0
        """How long a server takes to restore the state, if it begins at `slow_since_s` or later."""

    def slow_down_restores(self, restore_s: float) -> None:
        """Applies to the servers that begin to restore from now on."""
        self.restore_s, self.slow_since_s = restore_s, self.ray.world.now_s

    def new_directory(self, member_id: MemberId, machine: Machine) -> Directory:
        """The caller puts the directory on the machine's disk."""
        directory_id = DirectoryId((len(self.directories) + 1).to_bytes(16, "big"))
        return self.directories.setdefault(directory_id, Directory(member_id, directory_id, machine))

    def group_of(self, genesis: Genesis) -> Group:
        if genesis.cluster_id not in self.groups:
            self.groups[genesis.cluster_id] = Group(self.ray, genesis, self.directories)
        return self.groups[genesis.cluster_id]

    def add_group(self, machines: Sequence[Machine], options: GroupOptions) -> Group:
        """Writes the directories and the archive that an earlier start would have left: member i on `machines[i]`."""
        directories = [self.new_directory(MemberId(number), machine) for number, machine in enumerate(machines)]
        members = tuple(
            Member(member_id=each.member_id, directory_id=each.directory_id, voter=True) for each in directories
        )
        cluster_id, configuration = cluster_id_of("g", members, b""), Configuration(members=members)
        group = self.group_of(Genesis(cluster_id=cluster_id, group="g", configuration=configuration, settings=b""))
        for directory in directories:
            group.bootstrap(directory)
            directory.machine.disk[directory.member_id] = directory
        if options.archive is not None:
            self.archive.generations, self.archive.restorable = [cluster_id], cluster_id
        return group

    def store_of(self, group: Group) -> Group:
        """Returns the first group of this group's history."""
        return self.store_of(self.sources[group]) if group in self.sources else group

    def add_restored(self, source: Group, directory: Directory, size: int) -> Group:
        """Restores `source` into the directory, as member 0 of `size`. The other slots are empty."""
        empty = (Member(member_id=MemberId(each), directory_id=EMPTY_SLOT, voter=False) for each in range(1, size))
        members = (Member(member_id=directory.member_id, directory_id=directory.directory_id, voter=True), *empty)
        annotations = with_lineage(b"", source.genesis)
        genesis = Genesis(
            cluster_id=successor_cluster_id(source.cluster_id, "g", members, b""),
            group="g",
            configuration=Configuration(members=members, annotations=annotations),
            settings=b"",
        )
        group = self.group_of(genesis)
        group.bootstrap(directory)
        self.sources[group] = source
        return group

    def data(self) -> Iterator[Directory]:
        """Yields all directories that are not empty, including those on machines that are down."""
        return (each for machine in self.ray.machines for each in machine.disk.values() if each.group)

    def serving(self) -> Group | None:
        """Returns the newest group whose majority confirms a leader."""
        return next((group for group in reversed(self.groups.values()) if group.is_confirmed), None)

    def upload(self) -> None:
        """The newest generation becomes restorable once it has a leader."""
        if (group := self.serving()) and [group.cluster_id] == self.archive.generations[-1:]:
            self.archive.restorable = group.cluster_id

    # -- `Workload` ---------------------------------------------------------------------------------------------------

    def start_peer(self, actor: Actor, machine: Machine) -> ModelPeer:
        directory = machine.disk.get(actor.member_id) or self.new_directory(actor.member_id, machine)
        machine.disk[actor.member_id] = self.directories[directory.directory_id] = directory
        return ModelPeer(self, directory)

    def probe(self, machine: Machine, node: RayNode) -> NodeReport:
        found = tuple(
            FoundDirectory(
                member_id=member_id,
                directory_id=each.directory_id,
                empty=each.group is None,
                path=f"/data/g/{member_id}",
                inode=f"{node.node_id} {member_id}",
                genesis=each.group and each.group.genesis,
                fits_twice=machine not in self.nearly_full,
            )
            for member_id, each in sorted(machine.disk.items())
        )
        scope = None if machine.is_persistent else "container"
        return NodeReport(node=node, found=found, problem=None, group_path="/data/g", ephemeral_scope=scope)

    def read(self, machine: Machine, found: FoundDirectory) -> DirectoryContent | str:
        directory = machine.disk.get(found.member_id)
        if directory is None or (log := directory.log) is None:
            return "the directory is empty or gone"
        return DirectoryContent(
            cluster=directory.group.cluster_id.hex(),
            last=EntryId(Term(log.term), LogIndex(COMMIT_INDEX + log.at + directory.entries + directory.extra_entries)),
            snapshot_index=LogIndex(0),
            configuration=log.configuration,
            configuration_index=log.at,
            stopped=None,
        )

    def read_settings(self, machine: Machine, found: FoundDirectory) -> None:
        """The modelled application has no settings."""

    def quarantine(self, machine: Machine, found: FoundDirectory) -> str | None:
        directory = machine.disk.get(found.member_id)
        is_locked = any(actor.peer and actor.peer.directory is directory for actor in self.ray.actors.values())
        if directory is None or directory.directory_id != found.directory_id or is_locked:
            return None
        del machine.disk[found.member_id]
        return "quarantined"

    def new_restorer(self, machine: Machine, options: GroupOptions) -> ModelRestorer:
        return ModelRestorer(self, machine)

    def probe_archive(self, node: RayNode) -> None:
        """All nodes see the same archive."""


def directory_of(actor: Actor) -> Directory | None:
    """Returns the directory that the actor's process has open."""
    return actor.peer and actor.peer.directory
