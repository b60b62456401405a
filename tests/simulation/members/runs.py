"""One seeded run, and a unit of the campaign. Worker processes cannot import `__main__.py`."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Final

from raft_actors import Durations, FaultFailed, MembershipError, RaftConfig, Simulation, analysis, kv, simulate
from raft_actors.analysis.stats.member_changes import slot_changes, with_changes
from tests.support.campaigns import Finding, UnitResult

CHANGES: Final = 4
"""A run requests this many changes, and more until one has changed a slot."""
CLIENTS: Final = ("ann", "bob")
QUICK: Final = Durations(restart_ms=(100, 600), dead_call_ms=(100, 400))


def play(seed: int) -> Counter[str]:
    """Returns how many faults and changes of each kind the run had. Raises `AssertionError`."""
    rng = Random(seed)
    config = RaftConfig(snapshot_log_bytes=rng.choice([2000, 2**20]))
    timeouts = {"election_timeout_ms": (300, 600), "heartbeat_interval_ms": 100}
    with simulate(rng.choice([3, 3, 4, 5]), seed=seed, config=config, durations=QUICK, **timeouts) as sim:
        for label in CLIENTS:
            sim.spawn(_call(sim.connect(label, timeout_s=1), Random(f"{seed}/{label}"), label))
        faults = sim.spawn(_inject(sim, Random(f"{seed}/faults")))
        sim.sleep(0.5)  # the first fault begins
        has_changed = False
        for count in range(10 * CHANGES):
            if count >= CHANGES and has_changed:
                break
            with suppress(MembershipError):
                has_changed |= _change(sim, rng)
            sim.sleep(rng.uniform(0, 0.4))
        faults.cancel()
        sim.faults.heal()
        sim.membership.wait_for_all(timeout_s=90)
        assert {row.is_ for row in sim.membership.list()} == {"voter"}
        for key in "ab":
            sim.connect(timeout_s=30).get(key)
    run = sim.run
    assert slot_changes(run), "no member was changed"
    assert len(run.faults), "no fault was injected"
    verdict = analysis.check_run(run)
    assert verdict.judgement.name == "OK", verdict
    return Counter([*with_changes(run).faults["kind"], *(f"operation {status}" for status in run.ops["status"])])


def _change(sim: Simulation[kv.Client], rng: Random) -> bool:
    """Returns whether a slot has changed. A short timeout leaves the change to overlap with the next."""
    members, timeout_s = sim.membership, rng.choice([1, 5])
    rows = members.list()
    member = rng.choice([*rows, *(row for row in rows if row.leads)]).id
    kind = rng.choice(["replace", "move_leader", *["add"] * (len(rows) < 6), *["remove"] * (len(rows) > 2)])
    getattr(members, kind)(None if kind == "add" else member, timeout_s=timeout_s)
    return kind != "move_leader"


async def _call(store: kv.Client, rng: Random, label: str) -> None:
    for number in itertools.count():
        key = rng.choice("ab")
        with suppress(kv.OperationError):
            if rng.random() < 0.5:
                await store.aio.put(key, f"{label}-{number}")
            else:
                await store.aio.get(key, consistency=rng.choice(["linearizable", "linearizable", "lease"]))
        await asyncio.sleep(rng.uniform(0, 0.2))


async def _inject(sim: Simulation[kv.Client], rng: Random) -> None:
    while True:
        members = sorted(sim._world.members)
        sim.faults.heal()
        await asyncio.sleep(rng.uniform(0, 0.5))
        with suppress(FaultFailed):  # the member has just been removed
            if rng.random() < 0.5:
                sim.faults.kill(rng.choice(members))
            else:
                few = rng.sample(members, rng.randint(1, max(1, len(members) // 2)))
                sim.faults.partition([*few, CLIENTS[0]], [*sorted({*members} - {*few}), CLIENTS[1]])
        await asyncio.sleep(rng.uniform(0.3, 1.5))


def run_unit(unit: int, *, first_seed: int) -> UnitResult:
    seed = first_seed + unit
    try:
        return UnitResult(done=1, counters=play(seed), findings=())
    except Exception as failure:
        replay = f"python -m tests.simulation.members --first {seed} --seeds 1"
        finding = Finding(rule=type(failure).__name__, text=f"seed {seed}: {failure}", replay=replay)
        return UnitResult(done=1, counters=Counter(), findings=(finding,))
