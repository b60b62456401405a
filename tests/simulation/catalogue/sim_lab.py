"""The `Lab` (tests/support/catalogue/lab.py) in the simulator, and a command that replays one row.

    python -m tests.simulation.catalogue.sim_lab ROW SEED

The seed chooses delays that are realistic for one machine or rack. Only the row injects faults, and the simulator's
checks run after every event. The simulator numbers members from 1, and a lab from 0.
"""

from __future__ import annotations

import argparse
import random
import sys
import traceback
from collections.abc import Sequence
from typing import Final

from raft_actors.client.limits import ClientLimits
from raft_actors.config import RaftConfig
from raft_actors.core.types import MemberId, Role
from raft_actors.faults.model.rules import Rule
from raft_actors.peer.engine import PeerEngine
from raft_actors.protocol import application_messages
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.server.settings import HostLimits, SessionLimits
from raft_actors.simulation.timeline import SECOND_US
from tests.simulation.group.checks import Violation
from tests.simulation.sim.member import FaultyMember
from tests.simulation.sim.options import RATE_ONE, Options
from tests.simulation.sim.rest import STILL_HAPPENINGS, Rest
from tests.simulation.sim.traces import KEPT
from tests.simulation.sim.world import Simulation, WorldFailed
from tests.support.catalogue.all_rows import row_named
from tests.support.catalogue.lab import Lab
from tests.support.catalogue.ledger import Ledger
from tests.support.catalogue.row import Row

ROUNDS_SHARE: Final = 8
"""One world plays an eighth of a long row; two hundred of them play 25 times as much of it."""
SNAPSHOT_S: Final = 2.0
"""Snapshots that were asked for are there by then."""
LINES: Final = 60
"""How many lines of the trace the command prints."""


def options_of(size: int, config: RaftConfig, rng: random.Random) -> Options:
    """Returns the options of a realistic group without random faults."""
    return Options(
        members=size,
        learners=0,
        places=size,
        administered=False,
        admin_every_us=SECOND_US,
        admin_every_events=1,
        strangers=True,
        promotion_lag_bytes=256 * 1024,
        compare_every=1024,
        clients=0,
        files=rng.random() < 0.3,
        codec=True,
        rates=(RATE_ONE,) * size,
        network_us=rng.choice(((500, 1000), (500, 3000), (2000, 3000))),
        disk_us=rng.choice(((200, 500), (200, 2000), (1000, 2000))),
        stall_us=(0, 0),
        stall_probability=0.0,
        inbox_us=(0, 0),
        socket_us=(20, 100),
        work_us=(10, 100),
        dead_call_ms=rng.choice(((0, 5), (10, 300), (1300, 1900))),
        held_calls=rng.random() < 0.5,
        segment_bytes_max=config.segment_bytes,
        config=config,
        sessions=SessionLimits(),
        applier=HostLimits(),
        client=ClientLimits(),
        keys=1,
        operation_gap_us=(0, 0),
        operation_timeouts_ms=(1, 1),
        in_parallel=1,
        leased=0,
        contended=False,
        hoarders=(),
        filing_us=(500, 3000),
        naming_us=(500, 3000),
        lost_reference=0.0,
        drop=0.0,
        duplicate=0.0,
        reorder=0.0,
        delay_ms=0,
        profiles=(),
        fault_every_us=SECOND_US,
        fault_every_events=1,
        faults=(),
    )


class RowWorld(Simulation):
    """A world that draws no faults of its own: the row does."""

    def __init__(self, row: Row, seed: int, *, kept: int | None) -> None:
        self._row = row
        options = options_of(row.size, row.config, random.Random(f"{row.name} {seed}"))
        super().__init__(seed, options=options, kept=kept, machine=Ledger)

    @property
    def again(self) -> str:
        return f"python -m tests.simulation.catalogue.sim_lab {self._row.name} {self.seed}"


class SimLab(Lab):
    """A simulated lab, in which time passes only in `sleep`."""

    first_number = 1
    rpc_limits = (10, 28, 20)
    hop_s = 0.05

    def __init__(self, row: Row, seed: int, *, kept: int | None = KEPT) -> None:
        """`kept`: how many of the last events a failure tells; None: all."""
        super().__init__(row.size, unreliable=row.unreliable)
        self.world = RowWorld(row, seed, kept=kept)
        self.set_rules(self.rules())

    def end(self) -> None:
        """Everything is healed; the group has to agree once more, and to come to rest, its logs and states equal."""
        self.world.log_event("", "-- the row is over, everything is healed")
        self.set_network(unreliable=False, long_reordering=False)
        self.restart(*self.down)
        self.heal()
        Rest(self.world).come()

    def rounds(self, count: int) -> int:
        return -(-count // ROUNDS_SHARE)

    # -- time ---------------------------------------------------------------------------------------------------------

    def now_s(self) -> float:
        return self.world.timeline.now_us / SECOND_US

    def sleep(self, seconds: float) -> None:
        if not self.world.play_for(round(seconds * SECOND_US), STILL_HAPPENINGS):
            raise Violation("the world goes on", f"{STILL_HAPPENINGS} things happened, and {seconds:g} s did not pass")

    def random(self) -> float:
        return self.world.rng.random()

    # -- members ------------------------------------------------------------------------------------------------------

    def start_all(self, member: int, commands: Sequence[bytes]) -> list[int | None]:
        return [self._start(member, command) for command in commands]

    def _start(self, member: int, command: bytes) -> int | None:
        peer = self._at(member).peer
        if peer is None:
            return None
        answers: list[application_messages.ProposeAnswer] = []
        peer.propose(join_batches([raw_batch([command])]), answers.append)
        match answers:
            case [application_messages.Started(index=index)]:
                self.world.log_event(peer.name, f"is offered {command!r:.40}: index {index}")
                return index
            case [application_messages.NotLeader()]:
                return None
            case _:
                raise AssertionError(f"member {member} was offered {command!r:.40} and answers {answers}")

    def state_of(self, member: int) -> tuple[int, bool] | None:
        engine = self._engine(member)
        return None if engine is None else (engine.state.current_term, engine.state.role is Role.LEADER)

    def applied_by(self, member: int) -> dict[int, bytes]:
        server = self._at(member).application
        if server is None or server.machine is None:
            return {}
        ledger = server.machine.machine
        assert isinstance(ledger, Ledger), f"a world of the catalogue has ledgers, not {ledger}"
        return dict(ledger.commands)

    def crash(self, *members: int) -> None:
        for member in members:
            self._at(member).end_server("is killed")
            self._at(member).end_peer("is killed")
        self.down |= set(members)

    def restart(self, *members: int) -> None:
        for member in members:
            self._at(member).start_peer()
            self._at(member).start_server()
            assert self._at(member).peer is not None, f"member {member} does not start"
        self.down -= set(members)

    def log_bytes(self, *, without: int | None = None) -> int:
        peers = [self._at(member).peer for member in self.members if member != without]
        return max((peer.storage.log_bytes for peer in peers if peer is not None), default=0)

    def save_snapshots(self) -> None:
        wanted = {member: max(self.applied_by(member), default=0) for member in self.connected}
        self.until(lambda: not self._lack_snapshots(wanted), SNAPSHOT_S, "all are there")

    def _lack_snapshots(self, wanted: dict[int, int]) -> list[int]:
        """Returns the members that lack the wanted snapshot, and asks them again."""
        lacking = [member for member, index in wanted.items() if self.snapshot_index(member) < index]
        for member in lacking:
            peer = self._at(member).peer
            if peer is not None and not peer.saves:
                peer.save_snapshot()
        return lacking

    def snapshot_index(self, member: int) -> int:
        engine = self._engine(member)
        snapshot = None if engine is None else engine.state.snapshot
        return 0 if snapshot is None else snapshot.last.index

    def _at(self, member: int) -> FaultyMember:
        return self.world.members[MemberId(member + 1)]

    def _engine(self, member: int) -> PeerEngine | None:
        return self._at(member).engine

    # -- network ------------------------------------------------------------------------------------------------------

    def set_links(self, cut: set[tuple[int, int]]) -> None:
        if cut != self._cut:
            self.world.log_event(
                "", f"-- cut: {' '.join(f'{src + 1}-{dst + 1}' for src, dst in sorted(cut)) or 'nothing'}"
            )
        super().set_links(cut)

    def set_rules(self, rules: Sequence[Rule]) -> None:
        self.world.plan.set_rules(rules)
        self.world.plan_changed()

    def message_counts(self) -> list[dict[str, int | str]]:
        return self.world.plan.counts()


def play_row(row: Row, seed: int, *, kept: int | None = KEPT) -> SimLab:
    """Runs the row and the final checks. Raises `WorldFailed` for any failure."""
    lab = SimLab(row, seed, kept=kept)
    try:
        row.play(lab)
        lab.end()
    except Exception as why:
        raise WorldFailed(lab.world, why) from why
    return lab


def main() -> int:
    """0: nothing was found; 1: something was."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.catalogue.sim_lab", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("row")
    parser.add_argument("seed", type=int)
    parser.add_argument("--lines", type=int, default=LINES, metavar="N", help=f"of the story (default {LINES})")
    parser.add_argument("--all", action="store_true", help="the whole story")
    parsed = parser.parse_args()
    kept = None if parsed.all else parsed.lines
    try:
        lab = play_row(row_named(parsed.row), parsed.seed, kept=kept)
    except WorldFailed as failed:
        print(failed, end="\n\n")
        traceback.print_exception(failed.__cause__, file=sys.stdout)
        return 1
    print("\n".join(lab.world.event_log.lines()))
    world = lab.world
    print(f"{parsed.row}, seed {parsed.seed}: {world.event_count} events in {lab.now_s():.1f} s, nothing found")
    return 0


if __name__ == "__main__":
    sys.exit(main())
