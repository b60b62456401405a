"""A keeper's steps on an archive, with real directories and a bucket in memory."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raft_actors.cluster import nodes
from raft_actors.cluster.clock import BlockingClock
from raft_actors.cluster.keeper.archive_start import ArchiveStart
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.recovery import has_lost_restored_member
from raft_actors.cluster.keeper.state import ActorList, Answers, GenerationState, KeeperState
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode
from raft_actors.cluster.restore.ports import SESSION, RestorerPorts
from raft_actors.cluster.restore.restorer import Restorer
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.types import MemberId
from raft_actors.errors import BucketError
from raft_actors.server.actor import ApplicationActor
from raft_actors.server.machine import Succession
from raft_actors.storage.inspection import DirectoryContent, inspect_directory, quarantine
from raft_actors.storage.wal import FileStorage
from tests.support.archive import rig
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id

NODES = [RayNode(node_id=name * 8, address=name, labels={"rack": name}) for name in "abc"]
DEAD_S = 60
FIRST = MemberId(0)


class Died(BaseException):
    """The keeper's process has ended, and its restorer with it."""


class Site(RestorerPorts):
    """A path that holds an ended generation, and nodes of which the first has a disk.

    The site is also the ports of the restorer, and the keeper's ports to the nodes and the restorers.
    """

    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root, self.nodes = root, list(NODES)
        self.path = rig.Path()
        self.old = self.path.running(about={SESSION: "old"})
        self.path.now_s += DEAD_S
        self.source = rig.Path()
        """What `restore_from` names."""
        self.session: str | None = None
        """None: each keeper is on a Ray cluster of its own."""
        self.keeper = ""
        self.successions: list[Succession | None] = []
        self.probed: list[Sequence[RayNode]] = []
        self.probe_failure: BucketError | None = None
        self.steps_left = -2
        """Steps until the keeper dies; -1: it is dead."""

    def options(self, **others: Any) -> GroupOptions:
        class Application(ApplicationActor):
            first_commands = staticmethod(lambda succession: self.successions.append(succession) or [b"first"])

        place = {"data_dir": str(self.root), "allow_unsafe_data_dir": True, "open_storage": FileStorage.open}
        archive = ArchiveOptions(storage_path="/archive")
        return options_of(**{"members": 3, **place, "application": Application, "archive": archive, **others})

    def create(self, node: RayNode, options: GroupOptions) -> Restorer:
        vars(self.clock)["sleep"] = bool  # no durable actor has a lease to wait for
        created = Restorer(options, self)
        created._other.bucket, created.probe = self.source.bucket, self.probe
        return created

    def open_bucket(self, *_: object) -> Any:
        return self.path.bucket

    def about_this_cluster(self) -> dict[str, str]:
        return {SESSION: self.session or self.keeper}

    def wall_clock_us(self) -> int:
        return rig.Path.now_us(self.path)

    def this_node(self) -> RayNode:
        return NODES[0]

    def any_passes(self, *_: object) -> bool:
        return False

    def live(self) -> list[RayNode]:
        return self.nodes

    def request(self, pin: object) -> None:
        """There is no autoscaler."""

    def survey(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        return self.reports()

    def read_contents(self, held: Sequence[Any], timeout_s: float) -> list[DirectoryContent]:
        return [inspect_directory(found.path, group="g", member_id=found.member_id) for _, found in held]

    def probe(self, probed: Sequence[RayNode]) -> None:
        self.probed.append(probed)
        if self.probe_failure is not None:
            raise self.probe_failure

    def step(self) -> None:
        self.steps_left -= 1
        if self.steps_left == -1:
            raise Died

    def quarantine(self, _: RayNode, found: FoundDirectory) -> str | None:
        self.step()
        return quarantine(found.path, group="g", member_id=FIRST, directory_id=found.directory_id)

    def start(self, maker: str = "keeper", **others: Any) -> InProcess:
        start = InProcess(self, self.options(**others), maker)
        assert start.prepare(self.reports(), lambda *_: True)
        return start

    def reports(self) -> list[NodeReport]:
        first = nodes._probe._function(self.nodes[0], str(self.root), "g")
        assert first.problem is None
        return [first, *(NodeReport(node=node, found=(), problem=None) for node in self.nodes[1:])]

    def content(self) -> DirectoryContent:
        return inspect_directory(str(self.root / "g" / "0"), group="g", member_id=FIRST)

    def aside(self) -> list[Path]:
        return list(self.root.glob("g/0.aside-*"))

    def owner_of_the_directory(self) -> int | None:
        record = self.path.survey().listing.generation_of(bytes.fromhex(self.content().cluster or ""))
        return None if record is None else record.generation.number

    def another_generation(self) -> rig.Leader:
        """Another cluster takes the path, writes, and dies."""
        leader = self.path.running(take_over=True)
        self.path.now_s += DEAD_S
        return leader


class InProcess(ArchiveStart):
    """Its restorer is a plain object."""

    def __init__(self, site: Site, options: GroupOptions, maker: str, *, is_recovery: bool = False) -> None:
        super().__init__(
            replace(options, archive=options.archive and replace(options.archive, start_id=maker)),
            KeeperPorts(nodes=site, actors=None, records=None, clock=BlockingClock(), restorers=site),
            threading.Event(),
            is_recovery=is_recovery,
        )
        self.site, site.keeper = site, maker
        self.waits: list[bool] = []

    def prepare(self, reports: list[NodeReport], admits: Callable[[], bool]) -> bool:
        """Takes the steps in the order in which the keeper's check takes them."""
        self.review(reports)
        with self._released_on_failure():
            assert admits()
        self.acquire()
        self.apply()
        return True

    def has_lost_restored_member(self, configuration: Configuration, is_gone: Callable[[Member], bool]) -> bool:
        """Asks the check of a keeper that has taken these steps."""
        waiting = ActorState(state="RESTARTING", node_id="gone", pin={})
        actors = ActorList(
            misplaced={member.member_id: [waiting] for member in configuration.members if is_gone(member)}
        )
        state = KeeperState(options=self._options, actors=actors, configuration=configuration)
        archive = self.for_peers()
        state.is_restorable = archive is not None and archive.pending_id is None
        state.generation = GenerationState.RESTORED if self.restored and self.is_pending else GenerationState.SETTLED
        return has_lost_restored_member(state, Answers())

    def _call(self, step: str, *arguments: Any) -> Any:
        self.site.step()
        return getattr(self._restorer, step)(*arguments)

    def abandon(self) -> None:
        if self._restorer is not None:
            if self.site.steps_left != -1:  # the dead release nothing
                self._restorer.release()
            self._end_restorer()

    def _end_restorer(self) -> None:
        self._restorer._attempt.abandoned.set()
        if self._restorer._directory._old is not None:  # the end of its process frees the lock
            self._restorer._directory._old.close()
        self._restorer = None

    def _wait_for_nodes(self, reports: list[NodeReport], until_s: float, *, extends_deadline: bool) -> None:
        self.waits.append(extends_deadline)


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def voters(count: int, *, joining: int = 0) -> Configuration:
    members = (
        Member(member_id=MemberId(at), directory_id=directory_id(at), voter=at < count) for at in range(count + joining)
    )
    return Configuration(members=tuple(members))
