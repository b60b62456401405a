"""What runs on the simulated Ray in these worlds: real peers, the real restorer, and real tasks on real directories."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from raft_actors.cluster import nodes
from raft_actors.cluster.keeper import ports as keeper_ports
from raft_actors.cluster.nodes import FoundDirectory, NodeReport, RayNode
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import DirectoryContent, inspect_directory, read_settings
from tests.simulation.archives.members import MemberProcess
from tests.simulation.archives.restores import ObservedRestorer, probe_bucket
from tests.simulation.cluster.ports import CALL_S, Observer
from tests.simulation.cluster.processes import block_on, current_process, is_in_a_process, sleep
from tests.simulation.cluster.ray import Actor, Machine
from tests.support.storage.disks import GROUP

if TYPE_CHECKING:
    from tests.simulation.archives.cluster import Cluster

STEPS: Final = {
    "record": "record {0} {1}",
    "restorer": "{0}",
    "quarantine": "quarantine on {0.address}",
    "create": "create member {0} with {1}",
    "recreate": "create member {0} again",
    "end": "end member {0}",
    "bootstrap": "bootstrap member {0}",
    "ask": "ask",
    "evacuate": "evacuate members {0}",
}
"""The keeper's calls that may change something, with their text in the trace."""


class StepObserver(Observer):
    """Lets the world interrupt the keeper before each of the `STEPS`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def on_call(self, moment: str, *details: Any) -> None:
        if moment in STEPS:
            block_on(self._cluster.world.before_step, self._cluster, STEPS[moment].format(*details))
            sleep(CALL_S)


class RealWorkload:
    """A machine's `disk` is the path of its data root."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def start_peer(self, actor: Actor, machine: Machine) -> MemberProcess:
        process = MemberProcess(self._cluster, machine, actor.member_id, actor.archive)
        process.start()
        return process

    def probe(self, machine: Machine, node: RayNode) -> NodeReport:
        return replace(nodes._probe._function(node, str(machine.disk), GROUP), ephemeral_scope=None)

    def read(self, machine: Machine, found: FoundDirectory) -> DirectoryContent | str:
        return nodes._read_all(GROUP, [found], inspect_directory)[found.path]

    def read_settings(self, machine: Machine, found: FoundDirectory) -> bytes | str | None:
        return nodes._read_all(GROUP, [found], read_settings)[found.path]

    def quarantine(self, machine: Machine, found: FoundDirectory) -> str | None:
        return keeper_ports._quarantine._function(GROUP, found)

    def new_restorer(self, machine: Machine, options: GroupOptions) -> ObservedRestorer:
        return ObservedRestorer(options, self._cluster, machine)

    def probe_archive(self, node: RayNode) -> None:
        probe_bucket(self._cluster, node)


@contextlib.contextmanager
def simulated_kernel(rng: Random) -> Iterator[None]:
    """Makes random ids follow the seed, skips disk syncs, and lets a simulated process's death free its file locks."""
    skipped = dict.fromkeys(("sync", "sync_data", "allocate"), lambda *_: None)
    with (
        mock.patch.multiple(Files, lock=_lock, close=_close, **skipped),
        mock.patch.object(os, "urandom", rng.randbytes),
    ):
        yield


def _lock(files: Files, descriptor: int, lock: Callable[[Files, int], bool] = Files.lock) -> bool:
    """Notes the locks that the end of the current process must release. A member's files are of a subclass."""
    if is_in_a_process() and type(files) is Files:
        current_process().locked_files.add(descriptor)
    return lock(files, descriptor)


def _close(files: Files, descriptor: int) -> None:
    if is_in_a_process():
        current_process().locked_files.discard(descriptor)
    os.close(descriptor)
