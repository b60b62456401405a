"""The generic key-value test of MIT's labs, on Ray: clients work through three rounds of partitions and crashes.

A `ServiceRow` holds the parameters, and `Service` runs it. Each client appends to its own key, races the others with
conditional puts, and reads and writes shared keys. Partitions separate only the members: clients reach every server.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Final

from raft_actors import kv
from raft_actors.faults import Faults
from tests.support.catalogue.appends import Write, WriteOutcome, append_faults
from tests.support.catalogue.lab import COMMIT_S
from tests.support.cluster.world import Load, eventually

ROUNDS: Final = 3
BEGIN_S: Final = 1.0
"""How long the clients run before members are killed."""
SPLITS: Final = 3
"""The partitions in one round. They begin when all members run, or most would hit a group that is down."""
SPLIT_S: Final = (1.0, 1.2)
"""From one to the next, as in the labs."""
DOWN_S: Final = 1.0
ROUND_S: Final = 5.0
"""The shortest length of a round, as in the original tests."""
HEALED_S: Final = 1.0
"""The shortest part of a round without faults."""
PROGRESS_S: Final = 8.0
"""The time limit for each client's required operations."""
OPERATION_S: Final = 3.0
ENOUGH_S: Final = 20.0
"""The timeout of a read after the faults have healed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRow:
    """The parameters of one test: its clients, its faults and the required progress."""

    name: str
    clients: int = 5
    size: int = 5
    unreliable: bool = False
    partitions: bool = False
    crashes: bool = False
    """All members are killed at once, while clients are at it."""
    snapshot_log_bytes: int | None = None
    """None: no snapshot is ever taken."""
    least: int = 10
    """Operations of each client that go well after the faults of each round."""
    keys: int = 20
    """The number of keys that all clients share."""


RACED_FOR: Final = "raced for"


def any_key(number: int) -> str:
    """Returns the name of a shared key."""
    return f"any {number}"


class ServiceClient:
    """A client that runs one random operation after another."""

    def __init__(self, store: kv.Client, number: int, keys: int) -> None:
        self.writes: list[Write] = []
        """Appends to its own key."""
        self.own = f"own {number}"
        self._store = store
        self._number = number
        self._keys = keys
        self._rng = Random(number)

    def step(self, label: str) -> None:
        """One operation; its label is what it writes."""
        act = self._rng.choice((self._append_own, self._append_own, self._read_own, self._race, self._any, self._any))
        act(label)

    def _append_own(self, label: str) -> None:
        outcome: WriteOutcome = "unknown"
        try:
            self._store.append(self.own, [label])
            outcome = "ok"
        except kv.OperationError as failure:
            outcome = failure.outcome
            raise
        finally:
            self.writes.append(Write(client=self._number, key=self.own, token=label, outcome=outcome))

    def _read_own(self, _: str) -> None:
        self._store.get(self.own)

    def _race(self, label: str) -> None:
        found = self._store.get_versioned(RACED_FOR)
        version = 0 if found is None else found.version
        with suppress(kv.VersionMismatch):  # another one was first: an answer like any other
            self._store.put(RACED_FOR, {"client": self._number, "label": label}, if_version=version)

    def _any(self, label: str) -> None:
        key = any_key(self._rng.randrange(self._keys))
        throw = self._rng.random()
        if throw < 0.45:
            self._store.get(key)
        elif throw < 0.95:
            self._store.append(key, f"({self._number}, {label}), ")
        else:
            self._store.put(key, f"{self._number}: ")


class Service:
    """One row, on a group of its own that was started with faults."""

    def __init__(self, row: ServiceRow, faults: Faults, connect: Callable[[str], kv.Client]) -> None:
        self._row = row
        self._faults = faults
        self._rng = Random(row.name)
        self._clients = [ServiceClient(connect(f"c{i}"), i, row.keys) for i in range(row.clients)]

    def play(self, store: kv.Client) -> None:
        """Runs three rounds. After each, checks the appends, and reads the shared keys into the recorded history."""
        if self._row.unreliable:
            self._faults.unreliable()
        for _ in range(ROUNDS):
            self._round()
            found = {client.own: store.get(client.own, (), timeout_s=ENOUGH_S) for client in self._clients}
            writes = [write for client in self._clients for write in client.writes]
            assert append_faults(writes, found) == []
            store.get(RACED_FOR, timeout_s=ENOUGH_S)
            store.get_many([any_key(number) for number in range(self._row.keys)], timeout_s=ENOUGH_S)

    def _round(self) -> None:
        end_s = time.monotonic() + ROUND_S
        with Load(*(client.step for client in self._clients), threads=1) as load:
            self._disturb()
            end_s = max(end_s, time.monotonic() + HEALED_S)
            load.wait_for_more(1, COMMIT_S)  # of all, after the healing
            load.wait_for_more_of_each(self._row.least, PROGRESS_S)
            time.sleep(max(0.0, end_s - time.monotonic()))

    def _disturb(self) -> None:
        """Injects the row's faults, and heals them."""
        cut = self._split()
        time.sleep(BEGIN_S)
        if self._row.crashes:
            self._restart_all()
        for _ in range(SPLITS if self._row.partitions else 1):
            cut = self._split()
            time.sleep(self._rng.uniform(*SPLIT_S))
        self._faults.remove(cut)

    def _restart_all(self) -> None:
        members = range(self._row.size)
        self._faults.kill(*members, stay_down=True)
        time.sleep(DOWN_S)
        self._faults.restart(*members)
        eventually(self._all_run)

    def _all_run(self) -> bool:
        members = kv.status(self._faults.group).members
        return all(row.state == "running" and row.server_pid is not None for row in members)

    def _split(self) -> str | None:
        """Partitions the members at random into two sides. Returns None if the row has no partitions."""
        if not self._row.partitions:
            return None
        members = list(range(self._row.size))
        self._rng.shuffle(members)
        at = self._rng.randint(1, len(members) - 1)
        return self._faults.partition(members[:at], members[at:])
