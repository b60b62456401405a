"""The `Lab` (lab.py) on real Ray actors, with real disks and the fault injector.

As in MIT's labs, `start`, `state_of` and `applied_by` reach a member even if its links are cut. Faults affect only the
messages between members.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from contextlib import ExitStack
from operator import ge
from random import Random
from typing import Any, Final

import ray
from ray.exceptions import RayError

import raft_actors
from raft_actors import faults
from raft_actors.core.types import MemberId
from raft_actors.errors import RaftActorsError
from raft_actors.faults.model.rules import Rule
from raft_actors.network.names import NAMESPACE, peer_name
from tests.support.catalogue.lab import Lab
from tests.support.catalogue.ledger import Ledger, read_commands
from tests.support.catalogue.row import Row
from tests.support.cluster.world import eventually, query_member, shutting_down

ANSWER_S: Final = 5.0
"""The timeout of a call to a member."""
COMMANDS_MAX: Final = 500
"""A group with more applied commands is not reused, because each poll of a member returns them all."""


class RayLab(Lab):
    """Starts one group. The caller must shut it down."""

    first_number = 0
    rpc_limits = (30, 42, 60)
    hop_s = 0.5  # processes wait for a core

    def __init__(self, name: str, row: Row, data_dir: str) -> None:
        """Starts a group with the row's size and limits."""
        super().__init__(row.size, unreliable=False)
        self._name = name
        self._config = row.config
        self._group = raft_actors.start(
            name, Ledger, members=row.size, data_dir=data_dir, config=self._config, faults=True, start_timeout_s=60.0
        )
        self.faults = faults.connect(name)
        self._rng = Random()
        eventually(lambda: all(self.state_of(member) for member in self.members))

    def suits(self, row: Row) -> bool:
        """Whether the row can reuse this group."""
        if row.from_the_start or len(self._applied) > COMMANDS_MAX:
            return False
        return (self.size, self._config) == (row.size, row.config)

    def play(self, row: Row) -> None:
        """Runs the row, and checks that its faults took effect. Then heals the group, which must commit again."""
        self._rng = Random(row.name)
        self.set_network(unreliable=row.unreliable, long_reordering=False)
        row.play(self)
        self.check_logs_agree()
        self.faults.check()
        self.set_network(unreliable=False, long_reordering=False)
        self.restart(*sorted(self.down))
        self.heal()

    def now_s(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def random(self) -> float:
        return self._rng.random()

    def start_all(self, member: int, commands: Sequence[bytes]) -> list[int | None]:
        if member in self.down:
            return [None] * len(commands)
        try:
            peer = self._peer(member)
        except ValueError:
            return [None] * len(commands)
        return [_index(answer) for answer in [peer.start.remote(command) for command in commands]]

    def state_of(self, member: int) -> tuple[int, bool] | None:
        if member in self.down:
            return None
        try:
            state: tuple[int, bool] = ray.get(self._peer(member).get_state.remote(), timeout=ANSWER_S)
        except RayError, ValueError:
            return None
        return state

    def applied_by(self, member: int) -> dict[int, bytes]:
        if member in self.down:
            return {}
        answer = query_member(self._name, member, b"")
        return {} if answer is None else read_commands(answer)

    def set_rules(self, rules: Sequence[Rule]) -> None:
        self.faults.set_rules(*rules)

    def message_counts(self) -> list[dict[str, Any]]:
        return self.faults.counts()

    def crash(self, *members: int) -> None:
        self.down |= set(members)
        self.faults.kill(*members, stay_down=True)

    def restart(self, *members: int) -> None:
        self.faults.restart(*members)
        self.down -= set(members)
        eventually(lambda: all(self._runs(member) for member in members))

    def _runs(self, member: int) -> bool:
        status = ray.get(self._peer(member).status.remote(), timeout=ANSWER_S)
        return bool(status["state"] == "running")

    def log_bytes(self, *, without: int | None = None) -> int:
        # `Group.status` waits for a killed member, which can take longer than the test's time limit.
        asked = [self._peer(each).status.remote() for each in self.members if each not in {*self.down, without}]
        return max(int(status["log_bytes"]) for status in ray.get(asked, timeout=ANSWER_S))

    def save_snapshots(self) -> None:
        wanted = {member: max(self.applied_by(member), default=0) for member in self.connected}

        def save() -> list[int]:
            saved = [self._peer(member).save_snapshot.remote(ANSWER_S) for member in wanted]
            return list(ray.get(saved, timeout=2 * ANSWER_S))

        saved = eventually(save, ANSWER_S)  # after a restart an application may still be on its way
        assert all(map(ge, saved, wanted.values(), strict=True))

    def snapshot_index(self, member: int) -> int:
        return next(status.snapshot_index or 0 for status in self._group.status() if status.id == member)

    def _peer(self, member: int) -> Any:
        return ray.get_actor(peer_name(self._name, MemberId(member)), namespace=NAMESPACE)


class RayLabs:
    """Runs rows, and reuses a group where possible, because a start takes longer than most rows."""

    def __init__(self, data_dir: str) -> None:
        self._data_dir = data_dir
        self._lab: RayLab | None = None
        """The current group, if it is healthy."""
        self._group = ExitStack()

    def play(self, row: Row) -> None:
        """Runs the row, on the current group if that suits it. A group is not reused after a failure."""
        lab, self._lab = self._lab, None
        if lab is None or not lab.suits(row):
            self.close()
            name = self._group.enter_context(shutting_down(f"row-{secrets.token_hex(4)}"))
            lab = RayLab(name, row, self._data_dir)
        lab.play(row)
        self._lab = lab

    def close(self) -> None:
        """Shut the group down that is there, if any."""
        self._group.close()


def _index(answer: Any) -> int | None:
    """Returns the index of an offered command, or None if the member did not accept it."""
    try:
        started = ray.get(answer, timeout=ANSWER_S)
    except RayError, RaftActorsError:
        return None
    return int(started.index) if isinstance(started, raft_actors.Started) else None
