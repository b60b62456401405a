"""The keeper's *ports*: the objects through which it reaches the nodes, the actors, its records and the clock.

For example, a check calls `ports.nodes.survey` to find the data directories, and `ports.actors.create` to create a
member. The keeper's procedures make no call to Ray or to a clock of their own. `ray_ports` connects them to Ray.
tests/simulation/cluster connects them to a simulated Ray, which can crash the keeper before any call.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import ray

from raft_actors.client.timeouts import USE_DEFAULT
from raft_actors.cluster import keeper
from raft_actors.cluster.clock import BlockingClock
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.keeper.records import KeeperRecords, RecordStore
from raft_actors.cluster.members.actors import Actors
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import (
    NO_ANSWER,
    PROBE_TIMEOUT_S,
    TASK,
    FoundDirectory,
    NodeReport,
    RayNode,
    contents_of,
    draining_nodes,
    excluding,
    group_path_of,
    group_resource,
    live_nodes,
    run_on,
    survey,
)
from raft_actors.cluster.settings.annotations import BadDisk
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.common.preflight import require_calls
from raft_actors.common.process import end_process
from raft_actors.errors import RaftActorsError, StorageFailed
from raft_actors.network.actors import answers_of, cancel_unfinished, this_node_id, wait_for_all
from raft_actors.network.head import ask_head
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import (
    DirectoryContent,
    inspect_directory,
    inspect_with,
    member_path,
    quarantine,
    read_settings,
    try_location,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """The keeper's polling intervals, in seconds."""

    start_s: float = 0.2
    """Between two checks while the group starts. Afterwards the reconciler adds its own pause."""
    idle_s: float = 5.0
    """The reconciler's longest pause: while it has nothing to do, or keeps repeating a step."""
    drain_s: float = 1.0
    """Between two questions to Ray's head about new drains."""
    restorer_s: float = 0.1
    """Between two questions to the restorer about its progress."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeeperPorts:
    nodes: Nodes
    actors: Actors
    records: KeeperRecords
    clock: BlockingClock
    restorers: keeper.Restorers | None
    """None for a group with neither `storage_path` nor `restore_from`."""
    pace: Pace = field(default_factory=Pace)


def ray_ports(options: GroupOptions) -> KeeperPorts:
    return KeeperPorts(
        nodes=Nodes(options),
        actors=Actors(options),
        records=KeeperRecords(options, RecordStore()),
        clock=BlockingClock(),
        restorers=keeper.Restorers() if options.archive or options.restore_from else None,
    )


class Nodes:
    """Ray's nodes, and one group's data directories on them. cluster/nodes.py documents the functions called here."""

    def __init__(self, options: GroupOptions) -> None:
        self._options = options
        self._overdue: dict[str, Any] = {}
        """By address: a preflight that has not ended in time. A task on a hung disk cannot be killed, so the machine
        gets no other check until this one has ended."""

    def live(self) -> list[RayNode]:
        return live_nodes()

    def draining(self) -> Set[str]:
        """Returns the ids of the nodes that Ray is about to stop."""
        return draining_nodes().keys()

    def own_id(self) -> str | None:
        return this_node_id()

    def leave(self) -> None:
        """Ends the keeper's process. Ray starts the keeper again, on a node that is not draining."""
        end_process()

    def request(self, pin: Mapping[str, Any]) -> object:
        """Submits an empty task with this pin. The pending task tells Ray's autoscaler that a node is needed."""
        return ask_head(lambda: _demand.options(**pin).remote(), once=True)

    def request_machine(self, unfit_ids: Sequence[str]) -> object | None:
        """Like `request`, for any node that has no member and is not one of these. None if this Ray cannot do that."""
        if not (resources := group_resource(self._options.group, 1)):
            return None
        return self.request({"resources": resources, **excluding(unfit_ids)})

    def is_pending(self, request: Any) -> bool:
        return not ray.wait([request], timeout=0)[0]

    def cancel(self, request: Any) -> None:
        cancel_unfinished([request])

    def survey(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        return survey(nodes, self._options.data_dir, self._options.group)

    def preflight(self, nodes: Sequence[RayNode]) -> dict[str, str]:
        """Checks whether new members can run on these nodes, with a test write to `data_dir` if their logs are there.

        Returns the reason for each node that fails, by address: `NO_ANSWER` if the check has not ended in time.
        """
        options = self._options
        location = (options.data_dir, options.group, options.allow_unsafe_data_dir) if options.uses_files else None
        self._overdue = {address: ref for address, ref in self._overdue.items() if not wait_for_all([ref], 0.0)}
        machines = {node.address: node for node in nodes}
        refs = {
            address: run_on(node, _preflight, location)
            for address, node in machines.items()
            if address not in self._overdue
        }
        ready = wait_for_all(list(refs.values()), PROBE_TIMEOUT_S)
        self._overdue |= {address: ref for address, ref in refs.items() if ref not in ready}
        answers = answers_of({address: ref for address, ref in refs.items() if ref in ready}, PROBE_TIMEOUT_S)
        answers |= dict.fromkeys(machines.keys() & self._overdue.keys(), NO_ANSWER)
        return {address: why for address, why in answers.items() if why is not None}

    def read_contents(self, held: Sequence[Held], stall_s: float | None = None) -> list[DirectoryContent | str]:
        """Waits until nothing has been read for `stall_s`. Without `stall_s`, waits only `PROBE_TIMEOUT_S` in all: that
        is for a check which a start can do without, and which is not worth reading a large state twice."""
        deadline = Deadline(PROBE_TIMEOUT_S) if stall_s is None else Deadline(USE_DEFAULT, stall_s)
        options = self._options
        with_own_storage = partial(inspect_with, options.open_storage, options.config.segment_bytes)
        return contents_of(held, options.group, deadline, inspect_directory if options.uses_files else with_own_storage)

    def read_settings(self, held: Sequence[Held]) -> list[bytes]:
        """Returns the settings of the genesis in each of these directories that has one and could be read in time."""
        found = contents_of(held, self._options.group, Deadline(PROBE_TIMEOUT_S), read_settings)
        return [each for each in found if isinstance(each, bytes)]

    def quarantine(self, node: RayNode, found: FoundDirectory) -> str | None:
        """Quarantines a directory (storage/inspection.py). Returns its new path, or None if it was replaced meanwhile.

        Raises `RayError` if the node does not answer in time.
        """
        task = run_on(node, _quarantine, self._options.group, found, once=True)
        new_path: str | None = ray.get(task, timeout=PROBE_TIMEOUT_S)
        return new_path

    def begin_quarantine(self, node: RayNode, disk: BadDisk) -> None:
        """Quarantines a removed member's directory. Does not wait, because the node's disk may hang."""
        run_on(node, _quarantine_if_possible, self._options.data_dir, self._options.group, disk, once=True)


@TASK
def _preflight(location: tuple[str | None, str, bool] | None) -> str | None:
    """Runs on the node, and returns why no member can run there. `location` is (data_dir, group, allow_unsafe)."""
    try:
        require_calls()
        if location is not None:
            data_dir, group, allow_unsafe = location
            try_location(group_path_of(data_dir, group), allow_unsafe_data_dir=allow_unsafe, files=Files())
    except StorageFailed as failure:  # the error's own message assumes a running member, which would retry
        return f"{failure.path} cannot be written ({failure.__cause__}): check the disk, or give another data_dir"
    except RaftActorsError as rejection:
        return str(rejection)
    return None


@TASK
def _quarantine(group: str, found: FoundDirectory) -> str | None:
    return quarantine(found.path, group=group, member_id=found.member_id, directory_id=found.directory_id)


@TASK
def _quarantine_if_possible(data_dir: str | None, group: str, disk: BadDisk) -> None:
    with suppress(OSError):  # the directory stays in place, and is quarantined when a new member needs its path
        path = member_path(data_dir, group, disk.member_id)
        quarantine(path, group=group, member_id=disk.member_id, directory_id=disk.directory_id)


@TASK
def _demand() -> None:
    """Does nothing."""
