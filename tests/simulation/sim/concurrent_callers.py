"""A simulator workload: bursts of commands that contend for locks, barriers, queue items and tokens.

tests/support/model/commands.py generates the commands, and the checks judge their results.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from raft_actors.client.operation import Operation, OperationKind, Result
from raft_actors.errors import OperationError

if TYPE_CHECKING:
    from tests.simulation.sim.client import ClientProcess

PAUSE_US: Final = (10_000, 200_000)
BURST_MAX: Final = 8
IN_FLIGHT_MAX: Final = 24
TIMEOUTS_MS: Final = (5, 300, 3_000, 3_000)
"""The short ones end while the command is on its way."""


class ConcurrentCallers:
    def __init__(self, client: ClientProcess) -> None:
        self._client = client
        self._world = client.world
        self._in_flight = 0
        self._later()

    def _later(self) -> None:
        self._world.timeline.after(self._world.rng.randint(*PAUSE_US), self._client, self._send)

    def _send(self) -> None:
        world, client = self._world, self._client
        if client.resting:
            return
        self._later()
        assert world.commands is not None, "only a contended world has crowds"
        for _ in range(min(world.rng.randint(1, BURST_MAX), IN_FLIGHT_MAX - self._in_flight)):
            tag_count, command = world.commands.tag_count, world.commands.draw()
            if is_unique := world.commands.tag_count > tag_count:
                world.checks.unique(command)
            timeout_ms, ended = world.rng.choice(TIMEOUTS_MS), partial(self._ended, command if is_unique else None)
            self._in_flight += 1
            client.begin_operation(
                Operation(OperationKind.COMMAND, command, timeout_ms, client.clock.now_ms() + timeout_ms, waiter=ended)
            )

    def _ended(self, unique: bytes | None, answer: Result) -> None:
        self._in_flight -= 1
        if unique is not None:
            self._world.checks.answered_unique(unique, answer)
            if isinstance(answer, OperationError) and answer.outcome == "not_done":
                self._world.watch.count("command of a crowd not done")
