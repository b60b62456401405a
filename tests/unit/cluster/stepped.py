"""A keeper without a thread, which runs one check when a test asks for one, and ports whose answers a test sets."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.records import KeeperRecords
from raft_actors.cluster.keeper.state import ActorList
from raft_actors.cluster.keeper.supervisor import Supervisor
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import NOT_READ, ActorState, NodeReport, RayNode
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.storage.inspection import DirectoryContent


class SteppedKeeper(Supervisor):
    """Changes no membership."""

    def __init__(self, options: GroupOptions, ports: KeeperPorts) -> None:
        super().__init__(options, ports)
        self.ports, self.context, self.state = ports, self._context, self._context.state
        self.context.reconcile = lambda answers: None
        self.failure: Exception | None = None
        """What the last check has raised."""

    def _check(self) -> None:
        self.failure = None
        try:
            super()._check()
        except Exception as failure:
            self.failure = failure
            raise

    def try_check(self) -> Exception | None:
        """Returns the failure or the rejection that has ended the check."""
        self._check_and_report()
        return self.state.rejection or self.failure

    def check(self) -> None:
        if error := self.try_check():
            raise error


def running(*members: MemberId, **others: Any) -> ActorList:
    """Returns a list in which these members have both of their actors."""
    return ActorList(members=frozenset(members), peers=frozenset(members), complete=frozenset(members), **others)


class FakeActors:
    """Every check begins with the actors in `listed`, whatever the previous check has done."""

    def __init__(self) -> None:
        self.listed = ActorList()
        self.says: dict[MemberId, Any] = {}
        """The description of each peer; None for a silent peer."""
        self.states: dict[MemberId, ActorState] = {}
        self.rows: dict[MemberId, Any] = {}
        """The status of each peer that answers."""
        self.made: list[MemberId] = []
        self.ended: list[MemberId] = []
        self.handed: dict[MemberId, bytes] = {}
        """The genesis that each member was sent."""
        self.evacuated: list[tuple[Sequence[MemberId], Sequence[DirectoryId]]] = []
        self.quorum_questions = 0

    def refresh(self) -> None:
        listed = self.listed
        self.nodes, self.misplaced = listed.nodes, listed.misplaced
        self.members, self.peers, self._complete = listed.members, listed.peers, listed.complete

    def are_complete(self, member_id: MemberId) -> bool:
        return member_id in self._complete

    def create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        self.made.append(member_id)
        self._forget(member_id)
        self.members, self.peers, self._complete = (each | {member_id} for each in self._sets())

    def end(self, member_id: MemberId, *, closes_log: bool = True) -> None:
        self.ended.append(member_id)
        self._forget(member_id)

    def _sets(self) -> tuple[frozenset[MemberId], ...]:
        return self.members, self.peers, self._complete

    def _forget(self, member_id: MemberId) -> None:
        self.members, self.peers, self._complete = (each - {member_id} for each in self._sets())
        self.misplaced = {each: states for each, states in self.misplaced.items() if each != member_id}

    def any_exist(self) -> bool:
        return False

    def describe(self) -> dict[MemberId, Any]:
        return {member_id: each for member_id, each in self.says.items() if member_id in self.peers}

    def state(self, member_id: MemberId) -> ActorState | None:
        return self.states.get(member_id)

    def crashed(self, part: str) -> dict[MemberId, str]:
        return {}

    def statuses(self, members: object) -> dict[MemberId, Any]:
        return self.rows

    def archive_of_peers(self) -> None:
        """No peer answers."""

    def membership(self, members: object) -> None:
        """No leader answers."""

    def has_quorum(self) -> bool:
        self.quorum_questions += 1
        return True

    def send_genesis(self, member_id: MemberId, record: bytes) -> None:
        self.handed[member_id] = record

    def evacuate(self, going: Sequence[MemberId], successors: Sequence[DirectoryId]) -> None:
        self.evacuated.append((going, successors))


class FakeNodes:
    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self.reports: Sequence[NodeReport] = ()
        """What a probe finds on each live node."""
        self.content: DirectoryContent | str = NOT_READ
        """The content of every directory."""
        self.probes_s: dict[str, list[float]] = defaultdict(list)
        """By node id: when the node was probed."""

    def live(self) -> list[RayNode]:
        return [report.node for report in self.reports]

    def own_id(self) -> str:
        return "the keeper's node"

    def survey(self, nodes: Sequence[RayNode]) -> list[NodeReport]:
        for node in nodes:
            self.probes_s[node.node_id].append(self._clock.now_s())
        return [report for report in self.reports if report.node in nodes]

    def preflight(self, nodes: Sequence[RayNode]) -> dict[str, str]:
        return {}

    def read_settings(self, held: Sequence[Held]) -> list[bytes]:
        return []

    def read_contents(self, held: Sequence[Held]) -> list[DirectoryContent | str]:
        return [self.content] * len(held)


class ManualClock:
    event = threading.Event

    def __init__(self) -> None:
        self.seconds = 0.0

    def wall_s(self) -> float:
        return self.now_s()

    def now_s(self) -> float:
        return self.seconds


class MemoryStore(dict[str, bytes]):
    """Ray's key-value store."""

    def keeper_id(self) -> str:
        return "keeper"

    def put(self, key: str, value: str) -> None:
        self[key] = value.encode()


def fake_ports(options: GroupOptions) -> Any:
    """Returns `KeeperPorts`. They cannot reach an archive: a test that needs one replaces `context.archive`."""
    clock = ManualClock()
    ports: dict[str, Any] = {"nodes": FakeNodes(clock), "actors": FakeActors(), "clock": clock}
    restorers: Any = SimpleNamespace(about_this_cluster=dict)
    return KeeperPorts(**ports, records=KeeperRecords(options, MemoryStore()), restorers=restorers)


class KeeperOnFakes(SteppedKeeper):
    """To pass another keeper's `ports` is to restart that keeper."""

    def __init__(self, options: GroupOptions, ports: Any = None) -> None:
        super().__init__(options, ports or fake_ports(options))
        self.actors: FakeActors = self.ports.actors
        self.nodes: FakeNodes = self.ports.nodes
