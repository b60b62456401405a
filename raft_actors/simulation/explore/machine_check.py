"""Passes the commands of the first run through the checks of `assert_deterministic`.

Simulated members share one process, with its hash seed and its clock. So they agree on the order of a set, where real
members would not. The queries are left out, because a query may show the clock.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from raft_actors.kv.errors import InvalidArgument
from raft_actors.kv.testing.determinism import TIMEOUT_S, NotFinished, NotLoaded, check_log
from raft_actors.kv.testing.machine_runs import EntryStart
from raft_actors.server.machine import BatchMachine
from raft_actors.simulation.world import World


class AppliedCommands:
    """What one member passes to a user's class. A command may name an earlier index, so the entries are kept too."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.entries: list[list[EntryStart]] = [[]]
        """By command: the entries that have begun since the command before."""

    def listen(self, world: World) -> None:
        if world.has_user_class:
            appliers = [member.applier for member in world.members.values() if member.applier is not None]
            applier = max(appliers, key=lambda each: each.applied_index)
            applier._batch_machine = _ListeningMachine(applier.machine, self)

    def find_flaw(self, state_machine: type) -> AssertionError | None:
        """Returns the failure of the checks, if any. Warns if the class cannot be checked."""
        try:
            if self.commands:
                check_log(state_machine, self.commands, self.entries)
        except (InvalidArgument, NotLoaded) as obstacle:
            cause = str(obstacle).strip().splitlines()[-1]
            advice = "define it in a module that can be imported without running explore"
            _warn_of_skip(state_machine, f"another process cannot load it ({cause}): {advice}")
        except NotFinished:
            _warn_of_skip(state_machine, f"that took over {TIMEOUT_S:g} s: use fewer commands or a less busy machine")
        except AssertionError as flaw:
            return flaw
        return None


def _warn_of_skip(state_machine: type, why: str) -> None:
    warnings.warn(
        f"explore has not checked that {state_machine.__name__} is deterministic, because {why}, or pass "
        "check_determinism=False",
        RuntimeWarning,
        stacklevel=6,  # the call of `explore`
    )


class _ListeningMachine(BatchMachine):
    def __init__(self, machine: Any, applied: AppliedCommands) -> None:
        super().__init__(machine)
        self._applied = applied

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        self._applied.entries[-1].append(EntryStart(index, stamp_ms))
        super().begin_entry(index, stamp_ms)

    def apply_batch(self, commands: Sequence[bytes]) -> list[bytes]:
        self._applied.commands += map(bytes, commands)
        self._applied.entries += ([] for _ in commands)
        return super().apply_batch(commands)
