"""Runs a simulation under random faults, and has both `check_raft` and the simulator's own checks judge it.

The simulator's checks (tests/simulation/group/checks) look into the members after each event, and read no recorded row.
They stop at the first broken rule, which for most bugs is a premise of Figure 3, such as "committed is durable". So
the checks of premises are off here, as are the core's own assertions of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from typing import Any, Final, NamedTuple
from unittest import mock

from raft_actors import analysis, simulate
from raft_actors.core import step
from raft_actors.core.events import Event
from raft_actors.errors import RaftActorsError
from raft_actors.peer import engine
from raft_actors.peer.engine import PeerEngine
from tests.simulation.group.checks.commits import Commits
from tests.simulation.group.checks.disks import Disks
from tests.simulation.group.checks.peers import Peer, Peers
from tests.simulation.group.checks.tree import Tree
from tests.simulation.group.checks.violation import Violation

PROPERTY_OF_RULE: Final = {
    "election safety": "election safety",
    "leader append-only": "leader append-only",
    "leader completeness": "leader completeness",
    "committed entries differ": "state machine safety",
}
PREMISES: Final = (
    (Commits, "_require_votes"),
    (Commits, "_require_quorum"),
    (Peers, "_durable_changed"),
    (step, "check_step"),
    (engine, "check_state"),
)
ROUNDS: Final = 12
INSTANT_NS: Final = 999
"""The rows of one virtual instant are a nanosecond apart."""


class Oracle:
    """The simulator's checks of leaders and commits."""

    def __init__(self) -> None:
        self.violation: Violation | None = None
        """The first one. The checks cannot continue after it."""
        self.at_s = math.inf
        self.now_s: Callable[[], float] = lambda: 0
        self._tree = Tree()
        disks = Disks(self._tree)
        self._peers = Peers(self._tree, disks, Commits(self._tree, disks))
        self._by_engine: dict[PeerEngine, Peer] = {}

    def after_event(self, peer_engine: PeerEngine) -> None:
        if self.violation is not None:
            return
        if peer_engine not in self._by_engine:
            self._tree.begin(peer_engine.genesis.configuration)
            self._by_engine[peer_engine] = Peer(peer_engine.state.member_id, peer_engine, self._tree.root)
        peer, state = self._by_engine[peer_engine], peer_engine.state
        peer.term, peer.voted_for = state.current_term, state.voted_for  # a second vote is a premise too
        try:
            self._peers.after_event(peer)
        except Violation as violation:
            self.violation, self.at_s = violation, self.now_s()


class Verdicts(NamedTuple):
    """What the two checks say about one simulation."""

    oracle: str | None
    """The violated property, or the oracle's own name for another rule."""
    at_s: float
    run: analysis.Run
    verdict: analysis.RaftVerdict

    @property
    def agree(self) -> bool:
        """Whether `check_raft` has found nothing before the oracle, and the same property at the same moment."""
        oracle_ns = 1e9 * self.at_s
        if any(each.at_ns < oracle_ns - INSTANT_NS for each in self.verdict.violations):
            return False
        found = {each.property for each in self.verdict.violations if each.at_ns < oracle_ns + INSTANT_NS}
        return self.oracle in found or self.oracle not in PROPERTY_OF_RULE.values()


def _check_nothing(*arguments: object, **options: object) -> None:
    """Unlike a mock, this keeps no list of its calls."""


@contextmanager
def _watched_by(oracle: Oracle) -> Iterator[None]:
    handle = PeerEngine.handle

    def handle_and_check(self: PeerEngine, event: Event) -> None:
        oracle.after_event(self)  # a new process's log
        handle(self, event)
        oracle.after_event(self)

    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(PeerEngine, "handle", handle_and_check))
        for owner, name in PREMISES:
            patches.enter_context(mock.patch.object(owner, name, _check_nothing))
        yield


def judge(seed: int) -> Verdicts:
    """Simulates a few virtual seconds of writes, partitions and kills, with elections that often collide."""
    oracle, rng = Oracle(), Random(seed)
    options: dict[str, Any] = {"election_timeout_ms": (100, 110), "heartbeat_interval_ms": 40, "pre_vote": False}
    # A broken member may fail an assertion of the core, or the simulation's end. The run is judged up to there.
    with _watched_by(oracle):
        sim = simulate(5, seed=seed, **options)
        oracle.now_s = lambda: sim.now_s
        with suppress(AssertionError, RaftActorsError), sim:
            for number in range(ROUNDS):
                if oracle.violation is None:
                    _disturb(sim, sim.connect(f"client-{number}"), rng)
    run = sim.run
    rule = None if oracle.violation is None else oracle.violation.rule
    return Verdicts(PROPERTY_OF_RULE.get(rule or "", rule), oracle.at_s, run, analysis.check_raft(run))


def _disturb(sim: Any, client: Any, rng: Random) -> None:
    with suppress(RaftActorsError):
        client.put("key", 1, timeout_s=0.3)
    members = rng.sample(range(5), 5)
    if rng.random() < 0.2:
        sim.faults.kill(members[0])
    else:
        sim.faults.partition(members[:2], members[2:])
    client.submit_put("key", 2, timeout_s=0.1)
    sim.sleep(rng.uniform(0.05, 0.4))
    sim.faults.heal()
