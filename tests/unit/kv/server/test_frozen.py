"""A `KVMachine` snapshot shows the state at the call, even if writes happen while it is read, and copies nothing.

`Frozen` does this by saving a key's old value just before a change. The tests compare it with a plain copy.
"""

from __future__ import annotations

import gc
import random
import sys

import pytest

from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.encoded import Rope
from raft_actors.kv.server.machine import KVMachine
from raft_actors.server.frozen import Frozen, SortedKeys
from tests.support.kv.store import Store


class Table:
    """Keys and values as the machine has them, and readers that are told before each change."""

    def __init__(self) -> None:
        self.keys, self.values = SortedKeys(), {}
        self.readers: list[Frozen] = []
        self.version = 0

    def put(self, key: bytes) -> None:
        self._tell(key)
        if key not in self.values:
            self.keys.add(key)
        self.version += 1
        self.values[key] = Rope.of(b"\x01%d" % self.version, self.version)

    def remove(self, key: bytes) -> None:
        if key in self.values:
            self._tell(key)
            del self.values[key]
            self.keys.remove(key)

    def freeze(self) -> tuple[Frozen, list[tuple[bytes, Rope]]]:
        """Returns a `Frozen` reader, and a plain copy of what it must yield."""
        frozen = Frozen(self.keys, self.values.get)
        self.readers.append(frozen)
        return frozen, sorted(self.values.items())

    def _tell(self, key: bytes) -> None:
        for reader in self.readers:
            reader.before_change(key)


@pytest.mark.long
@pytest.mark.parametrize("block", [2, 3, 8, 1024])
@pytest.mark.parametrize("seed", range(60))
def test_frozen_equals_a_copy_despite_random_changes(seed, block, monkeypatch):
    """Several readers at once, each at another place, while few keys are written and removed again and again."""
    monkeypatch.setattr("raft_actors.server.frozen.BLOCK_KEYS_MAX", block)
    rng, table = random.Random(seed), Table()
    names = [b"%03d" % number for number in range(rng.choice((1, 5, 40)))]
    reading = []
    for _ in range(400):
        chance = rng.random()
        if chance < 0.4:
            table.put(rng.choice(names))
        elif chance < 0.65:
            table.remove(rng.choice(names))
        elif chance < 0.7 and len(reading) < 4:
            frozen, expected = table.freeze()
            reading.append((frozen.items(), expected, []))
        elif reading:
            items, expected, read = rng.choice(reading)
            for item in items:
                read.append(item)
                assert read == expected[: len(read)]
                if rng.random() < 0.5:
                    break
    for items, expected, read in reading:
        assert [*read, *items] == expected


def test_no_kind_of_write_changes_a_running_snapshot():
    store = Store()
    for key in "abcdefgh":
        store.put(key, f"{key} before")
    before = store.snapshot()
    chunks = store.machine.snapshot()
    store.put("a", "after")
    store.append("b", " and after")
    store.delete("c")
    store.put_many({"d": "after", "new": 1})
    store.delete("e")
    store.put("e", "again")
    assert list(chunks) == before


def test_a_restore_does_not_change_a_running_snapshot():
    store, other = Store(), Store()
    store.put("a", 1)
    other.put("b", 2)
    before, chunks = store.snapshot(), store.machine.snapshot()
    store.machine.restore(map(memoryview, other.snapshot()))
    store.put("a", 3)
    assert list(chunks) == before


@pytest.mark.long
def test_a_dropped_snapshot_is_unregistered():
    store = Store()
    store.put("a", 1)
    chunks = store.machine.snapshot()
    del chunks
    gc.collect()
    store.put("a", 2)
    assert store.machine._keys._frozen == []


def test_starting_a_snapshot_allocates_the_same_for_any_state_size():
    """Allocations stand in for time, which would make the test flaky."""

    def cost(count: int) -> int:
        machine = KVMachine(Limits())
        for number in range(count):
            machine._keys.write(b"%d" % number, b"\x01x")
        before = sys.getallocatedblocks()
        chunks = machine.snapshot()
        after = sys.getallocatedblocks()
        del chunks
        return after - before

    cost(10)
    assert abs(cost(20_000) - cost(10)) < 100
