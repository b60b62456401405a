"""The machine beside the plain models (tests/support/model), without Raft, so that its states get deep."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.server.machine import KVMachine
from tests.support.model.commands import LIMITS, RandomCommands
from tests.support.model.store import CASES, Model

ENTRIES = 150


def play(seed: int) -> Counter[str]:
    """Compares the states after each command. Now and then the machine goes on from its snapshot."""
    rng, machine, model, now_ms = random.Random(seed), KVMachine(LIMITS), Model(), 0
    commands = RandomCommands(rng, model)
    steps_ms = rng.choice(((0, 10, 50, 100), (0, 1, 10, 50, 100, 100, 250, 1_000)))
    machine.apply(0, encode_skip(1_000, from_a_state=False))
    for index in range(1, ENTRIES):
        now_ms += rng.choice(steps_ms)
        machine.begin_entry(index, now_ms)
        model.begin_entry(now_ms)
        model.compare(machine.query)
        for _ in range(rng.choice((0, 1, 2, 4))):
            command = commands.draw()
            model.judge(command, machine.apply(index, command))
            model.compare(machine.query)
        if rng.random() < 0.05:
            saved, machine = b"".join(machine.snapshot()), KVMachine(LIMITS)
            machine.restore(iter([memoryview(saved)]))
    return model.shared.counts


@pytest.mark.slow
def test_the_machine_does_what_the_models_do_in_every_case() -> None:
    counts = sum(map(play, range(40)), Counter[str]())
    assert [case for case in CASES if not counts[case]] == []
