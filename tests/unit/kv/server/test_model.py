"""Runs long sequences of random commands on `KVMachine`, and compares it with the models in tests/support/model."""

from __future__ import annotations

import copy
import random
from collections import Counter

import pytest

from raft_actors.kv.errors import STORE_FULL
from raft_actors.kv.protocol.commands import Opcode, encode_quota, encode_skip
from raft_actors.kv.protocol.leases import encode_renew
from raft_actors.kv.protocol.queues import decode_enqueue
from raft_actors.kv.protocol.results import REJECTION_CODES
from raft_actors.kv.server import keyspace
from raft_actors.kv.server.machine import KVMachine
from tests.support.model.commands import LIMITS, CancelledGets, RandomCommands
from tests.support.model.queue import Queue
from tests.support.model.store import CASES, Model

pytestmark = pytest.mark.cpu_only

ENTRIES = 150
OVERDRAFT_BYTES = 400
"""Small, so that commands exceed the overdraft too."""


def restored(machine: KVMachine) -> KVMachine:
    copy = KVMachine(LIMITS)
    copy.restore(iter([memoryview(b"".join(machine.snapshot()))]))
    copy.now_ms = machine.now_ms
    return copy


def size_without_quota(machine: KVMachine, command: bytes) -> int:
    """The models count no bytes, so a copy of the machine shows what the command would have cost."""
    copy = restored(machine)
    copy.apply(0, encode_quota(2**30))
    copy.apply(0, command)
    return copy.size_bytes


def must_obey_the_quota(command: bytes, model: Model) -> bool:
    """Claims, waiters and their reservations have a reserve."""
    has_waiters = any(queue.consumers.waiters or queue.producers.waiters for queue in model.all_of(Queue))
    is_growth = command[0] in (Opcode.TRANSACT, Opcode.OVERDRAW) or (
        command[0] == Opcode.ENQUEUE and not decode_enqueue(command).is_forced
    )
    return is_growth and not has_waiters


def go_back(backup: tuple[KVMachine, Model], machine: KVMachine, model: Model) -> tuple[KVMachine, Model]:
    """Begins another generation from an older state. The callers still have the ids of the leases that they got
    since."""
    older, older_model = backup
    older_model.shared.counts = model.shared.counts
    older_model.shared.record("restore of an older state")
    clock_us = machine.write_count + 1
    for command in (encode_skip(clock_us, from_a_state=True, pause_ms=300), encode_renew([1, *model.shared.leases])):
        older_model.judge(command, older.apply(0, command))
    return older, older_model


def play(seed: int, kind: type[RandomCommands] = RandomCommands) -> Counter[str]:
    """Compares the states after each command. Now and then the machine continues from its snapshot, and once from a
    backup."""
    rng, machine, model, now_ms = random.Random(seed), KVMachine(LIMITS), Model(), 0
    commands = kind(rng, model)
    steps_ms = rng.choice(((0, 10, 50, 100), (0, 1, 10, 50, 100, 100, 250, 1_000)))
    machine.apply(0, encode_skip(1_000, from_a_state=False))
    quota_bytes = rng.choice((1_500, 3_000, 2**30, 2**30))
    machine.apply(0, encode_quota(quota_bytes))
    backup_at, restore_at = sorted(rng.sample(range(1, ENTRIES), 2))
    backup = machine, model
    for index in range(1, ENTRIES):
        if index == backup_at:
            backup = restored(machine), copy.deepcopy(model)
        elif index == restore_at:
            machine, model = go_back(backup, machine, model)
            commands.model, now_ms = model, machine.now_ms
        now_ms += rng.choice(steps_ms)
        machine.begin_entry(index, now_ms)
        model.begin_entry(now_ms)
        model.compare(machine.query)
        for _ in range(rng.choice((0, 1, 2, 4))):
            command, size_bytes = commands.draw(), machine.size_bytes
            result = machine.apply(index, command)
            limit_bytes = quota_bytes + (OVERDRAFT_BYTES if command[0] == Opcode.OVERDRAW else 0)
            if REJECTION_CODES.get(result[0]) is STORE_FULL:
                assert machine.size_bytes == size_bytes, "a rejection changes nothing"
                assert size_without_quota(machine, command) > max(size_bytes, limit_bytes), "a rejection has a cause"
                model.shared.record("rejected: StoreFull")
            else:
                model.judge(command, result)
            if must_obey_the_quota(command, model):
                assert machine.size_bytes <= max(size_bytes, limit_bytes), "an accepted command obeys the quota"
            model.compare(machine.query)
        if rng.random() < 0.05:
            machine = restored(machine)
    return model.shared.counts


@pytest.mark.long
def test_the_machine_does_what_the_models_do_in_every_case(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "OVERDRAFT_BYTES_MIN", OVERDRAFT_BYTES)
    counts = sum(map(play, range(40)), Counter[str]())
    assert [case for case in (*CASES, "rejected: StoreFull", "restore of an older state") if not counts[case]] == []


@pytest.mark.long
def test_the_machine_puts_items_back_as_the_model_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "OVERDRAFT_BYTES_MIN", OVERDRAFT_BYTES)
    assert sum(play(seed, CancelledGets)["item put back"] for seed in range(6)) >= 10
