"""Runs one unit of the simulator's campaign, which is a range of seeds.

This is not in `__main__.py`, because worker processes cannot import that.
"""

from __future__ import annotations

from collections import Counter

from tests.simulation.sim.collector import each_world
from tests.simulation.sim.world import WorldFailed
from tests.support.campaigns import Finding, UnitResult


def run_unit(unit: int, *, first_seed: int, seeds_per_unit: int, events: int) -> UnitResult:
    """Runs the unit's simulations. Each failure becomes a finding."""
    counters: Counter[str] = Counter()
    findings = []
    first = first_seed + unit * seeds_per_unit
    for world in each_world(range(first, first + seeds_per_unit)):
        try:
            world.run(events)
        except WorldFailed as failed:
            replay = f"python -m tests.simulation.sim replay {world.seed} --events {events}"
            findings.append(Finding(rule=failed.rule, text=str(failed), replay=replay))
        counters["events"] += world.event_count
        counters.update(world.watch.counts)
    return UnitResult(done=seeds_per_unit, counters=counters, findings=tuple(findings))
