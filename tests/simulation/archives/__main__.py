"""Plays worlds of clusters that share a bucket.

run --seeds 2000 --workers 2                  every interruption of every episode, and 2,000 seeds of each other kind
search take_over                              the worlds of one kind, until the first one fails
search random --first 63 --count 1 --all      one world, with its whole trace
"""

from __future__ import annotations

import argparse
import json
import sys
from functools import partial
from typing import Final

from tests.simulation.archives.kinds import KINDS, SEEDED, SEEN_IN_A_CAMPAIGN, last_number, make, run_unit
from tests.simulation.archives.stepwise import EPISODES
from tests.simulation.cluster.simulation import WorldFailed
from tests.support.campaigns import Campaign, Options

SEEDS: Final = 2000
SEEDS_FOR_ALL: Final = 200
"""So many random worlds must bring about every case."""
WORLDS_PER_UNIT: Final = 10


def _run(parsed: argparse.Namespace) -> int:
    numbers = {episode: range(1, last_number(episode) + 1, parsed.every) for episode in EPISODES}
    numbers |= dict.fromkeys(SEEDED, range(parsed.first, parsed.first + parsed.seeds))
    units = [
        (kind, each[at : at + WORLDS_PER_UNIT])
        for kind, each in numbers.items()
        for at in range(0, len(each), WORLDS_PER_UNIT)
    ]
    campaign = Campaign(
        "sim-archives",
        units=len(units),
        items=sum(map(len, numbers.values())),
        noun="worlds",
        run_unit=partial(run_unit, units=units),
        parameters={"first_seed": parsed.first, "seeds": parsed.seeds, "every": parsed.every},
        unit_deadline_s=600,
        code=("raft_actors", "kv", "tests/simulation"),
        must_be_seen=SEEN_IN_A_CAMPAIGN if parsed.seeds >= SEEDS_FOR_ALL else (),
        options=Options.of(parsed),
    )
    return campaign.run().exit_code


def _search(parsed: argparse.Namespace) -> int:
    number = played = 0
    try:
        count = parsed.count or (SEEDS if parsed.kind in SEEDED else last_number(parsed.kind) + 1 - parsed.first)
        for number in range(parsed.first, parsed.first + count):
            played += 1
            world, script = make(parsed.kind, number)
            try:
                world.play(script)
            finally:
                if parsed.all:
                    print(*world.lines, sep="\n")
    except WorldFailed as failed:
        found = {"rule": failed.rule, "text": str(failed), "case": number, "count_run": played}
        print(json.dumps(found) if parsed.json else f"{parsed.kind} {number}: {failed}")
        return 1
    print(json.dumps({"count_run": played}) if parsed.json else f"{played} worlds, nothing found")
    return 0


def main() -> int:
    """0: nothing was found; 1: something was; 130: interrupted."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.archives",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(required=True)
    run = commands.add_parser("run", help="the campaign; it goes on where it was interrupted")
    run.add_argument("--seeds", type=int, default=SEEDS, metavar="N", help=f"random worlds (default {SEEDS})")
    run.add_argument("--every", type=int, default=1, metavar="N", help="only each Nth interruption; no multiple of 7")
    Options.add_to(run)
    run.set_defaults(act=_run)
    search = commands.add_parser("search", help="worlds of one kind, until one fails")
    search.add_argument("kind", choices=KINDS)
    search.add_argument("--count", type=int, metavar="N", help=f"default: all of an episode, or {SEEDS} random ones")
    search.add_argument("--all", action="store_true", help="print the whole trace")
    search.add_argument("--json", action="store_true", help="print the result as one line")
    search.set_defaults(act=_search)
    for command in (run, search):
        command.add_argument("--first", type=int, default=1, metavar="N", help="the first world's number (default 1)")
    parsed = parser.parse_args()
    code: int = parsed.act(parsed)
    return code


if __name__ == "__main__":
    sys.exit(main())
