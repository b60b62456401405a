"""Runs one key-value test of tests/support/catalogue/service_rows.py in the simulator.

    python -m tests.simulation.catalogue.service_world ROW LIMIT SEED

The simulator's usual clients work through one round of the row's faults. After the faults heal, each client must make
progress, and the history must be linearizable.
"""

from __future__ import annotations

import argparse
import random
import sys
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from raft_actors.analysis.checker.history import Outcome
from raft_actors.faults.model.plan import Plan
from raft_actors.simulation.timeline import SECOND_US
from tests.simulation.catalogue.sim_lab import options_of
from tests.simulation.group.checks import Violation
from tests.simulation.sim.client import ClientProcess, Wanted
from tests.simulation.sim.rest import STILL_HAPPENINGS, Rest
from tests.simulation.sim.traces import KEPT
from tests.simulation.sim.world import Simulation, WorldFailed
from tests.support.catalogue.lab import COMMIT_S
from tests.support.catalogue.row import config_of
from tests.support.catalogue.service import BEGIN_S, DOWN_S, OPERATION_S, PROGRESS_S, SPLIT_S, SPLITS, ServiceRow
from tests.support.catalogue.service_rows import SERVICE_ROWS

LIMITS: Final = (1, 1_000, 10_000, None)
"""Bytes of log after which a snapshot is taken: at each write, soon, later, never."""
GAP_US: Final = (1_000, 60_000)
"""Between two operations of a client."""
LEAST_MAX: Final = 5
"""A cap on the successful operations that a row requires of each client."""
POLL_S: Final = 0.05


class ServiceWorld(Simulation):
    """One group and its clients."""

    def __init__(self, row: ServiceRow, limit: int | None, seed: int, *, kept: int | None = KEPT) -> None:
        """`limit`: bytes of log after which a snapshot is taken."""
        self._row = row
        self._limit = limit
        self._went_well: Counter[str] = Counter()
        options = options_of(row.size, config_of(snapshot_log_bytes=limit), random.Random(f"{row.name} {limit} {seed}"))
        timeout_ms = round(OPERATION_S * 1000)
        super().__init__(
            seed,
            options=replace(
                options,
                clients=row.clients,
                keys=row.keys,
                operation_gap_us=GAP_US,
                operation_timeouts_ms=(timeout_ms, timeout_ms),
                profiles=("unreliable",) if row.unreliable else (),
            ),
            kept=kept,
        )

    @property
    def again(self) -> str:
        return (
            f"python -m tests.simulation.catalogue.service_world {self._row.name} {self._limit or 'never'} {self.seed}"
        )

    def operation_ended(
        self, client: ClientProcess, number: int, wanted: Wanted, outcome: Outcome, *results: Any
    ) -> None:
        super().operation_ended(client, number, wanted, outcome, *results)
        self._went_well[client.name] += outcome is Outcome.OK

    def play(self) -> None:
        """A round of faults, progress of every client, rest, the verdict. Raises `WorldFailed`."""
        try:
            self._disturb()
            self._obey(None)
            self._await_progress()
            self._heal()
            Rest(self).demand()
            self.checks.verdict()
        except Exception as why:
            raise WorldFailed(self, why) from why

    def _disturb(self) -> None:
        self._split()
        self._pass(BEGIN_S)
        if self._row.crashes:
            self._restart_all()
        for _ in range(SPLITS if self._row.partitions else 1):
            self._split()
            self._pass(self.rng.uniform(*SPLIT_S))

    def _split(self) -> None:
        """Partitions the members at random into two sides."""
        if self._row.partitions:
            members = self.rng.sample(list(self.members), len(self.members))
            self._obey(self.rng.randint(1, len(members) - 1), members)

    def _restart_all(self) -> None:
        for member in self.members.values():
            member.end_server("is killed")
            member.end_peer("is killed")
        self._pass(DOWN_S)
        for member in self.members.values():
            member.start_peer()
            member.start_server()

    def _obey(self, at: int | None, members: list[Any] | None = None) -> None:
        """The row's network, with the members split there; `at` None: not split."""
        plan = Plan()
        plan.unreliable(self._row.unreliable)
        if at is not None and members is not None:
            plan.partition(members[:at], members[at:])
        self.plan.set_rules(plan.rules)
        self.plan_changed()

    def _await_progress(self) -> None:
        """Waits until each client has completed its required operations."""
        least, before = min(self._row.least, LEAST_MAX), self._went_well.copy()
        self._until("somebody is served", COMMIT_S, lambda: self._went_well != before)
        self._until(
            "all clients get on",
            PROGRESS_S,
            lambda: all(self._went_well[client.name] >= before[client.name] + least for client in self.clients),
        )

    def _until(self, what: str, within_s: float, look: Callable[[], bool]) -> None:
        end_us = self.timeline.now_us + round(within_s * SECOND_US)
        while not look():
            if self.timeline.now_us > end_us:
                raise Violation(what, f"not within {within_s:g} s after all was healed: {dict(self._went_well)}")
            self._pass(POLL_S)

    def _pass(self, seconds: float) -> None:
        if not self.play_for(round(seconds * SECOND_US), STILL_HAPPENINGS):
            raise Violation("the world goes on", f"{STILL_HAPPENINGS} things happened, and {seconds:g} s did not pass")


def main() -> int:
    """0: nothing was found; 1: something was."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.catalogue.service_world", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("row", choices=[row.name for row in SERVICE_ROWS], metavar="ROW")
    parser.add_argument("limit", help="bytes of log after which a snapshot is taken, or never")
    parser.add_argument("seed", type=int)
    parsed = parser.parse_args()
    (row,) = (row for row in SERVICE_ROWS if row.name == parsed.row)
    world = ServiceWorld(row, None if parsed.limit == "never" else int(parsed.limit), parsed.seed)
    try:
        world.play()
    except WorldFailed as failed:
        print(failed, end="\n\n")
        traceback.print_exception(failed.__cause__, file=sys.stdout)
        return 1
    print(f"{world.event_count} events in {world.timeline.now_us / SECOND_US:.1f} s, nothing found")
    return 0


if __name__ == "__main__":
    sys.exit(main())
