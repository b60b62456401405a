"""The command line that the campaigns of the keeper's worlds and of the worlds with repairs share."""

from __future__ import annotations

import argparse
from collections import Counter
from functools import partial
from typing import Final

from tests.simulation.cluster.model.world import ModelWorld
from tests.simulation.cluster.simulation import WorldFailed
from tests.support.campaigns import Campaign, Finding, Options, UnitResult

SEEDS_PER_UNIT: Final = 20
UNIT_DEADLINE_S: Final = 3600.0


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--first", type=int, default=0, metavar="N", help="the first seed (default 0)")
    parser.add_argument("--seeds", type=int, default=5000, metavar="N", help="how many worlds (default 5000)")
    parser.add_argument("--every-crash", action="store_true", help="replay each world with a crash at each crash point")
    Options.add_to(parser)


def play(name: str, kind: type[ModelWorld], parsed: argparse.Namespace, *, command: str, **options: bool) -> int:
    """Returns the exit code. `command` selects these worlds again, and `options` are arguments of `kind`."""
    seeds = range(parsed.first, parsed.first + parsed.seeds)
    step = 1 if parsed.every_crash else SEEDS_PER_UNIT
    units = [seeds[at : at + step] for at in range(0, len(seeds), step)]
    command += " --every-crash" * parsed.every_crash
    campaign = Campaign(
        name,
        units=len(units),
        items=len(seeds),
        noun="worlds",
        run_unit=partial(_run_unit, units=units, kind=kind, every_crash=parsed.every_crash, command=command, **options),
        parameters={"first_seed": parsed.first, "seeds": parsed.seeds, "every_crash": parsed.every_crash, **options},
        unit_deadline_s=UNIT_DEADLINE_S,
        code=("raft_actors", "kv", "tests/simulation"),
        options=Options.of(parsed),
    )
    return campaign.run().exit_code


def _run_unit(
    unit: int, *, units: list[range], kind: type[ModelWorld], every_crash: bool, command: str, **options: bool
) -> UnitResult:
    counts, findings = Counter[str](), []
    for seed in units[unit]:
        try:
            counts += kind.crash_everywhere(seed, **options) if every_crash else kind(seed, **options).run().counts
        except WorldFailed as failed:
            findings.append(Finding(rule=failed.rule, text=str(failed), replay=f"{command} --first {seed} --seeds 1"))
    return UnitResult(done=len(units[unit]), counters=counts, findings=tuple(findings))
