"""Plays seeded runs with random changes of members: `python -m tests.simulation.members --seeds 200`."""

from __future__ import annotations

import argparse
import sys
from functools import partial

from tests.simulation.members.runs import run_unit
from tests.support.campaigns import Campaign, Options


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.members", description=__doc__)
    parser.add_argument("--first", type=int, default=0, metavar="N", help="the first seed (default 0)")
    parser.add_argument("--seeds", type=int, default=200, metavar="N", help="how many runs (default 200)")
    Options.add_to(parser)
    parsed = parser.parse_args()
    campaign = Campaign(
        "sim-members",
        units=parsed.seeds,
        items=parsed.seeds,
        noun="runs",
        run_unit=partial(run_unit, first_seed=parsed.first),
        parameters={"first_seed": parsed.first, "seeds": parsed.seeds},
        unit_deadline_s=3600.0,
        code=("raft_actors", "kv", "analysis", "tests/simulation"),
        options=Options.of(parsed),
    )
    return campaign.run().exit_code


if __name__ == "__main__":
    sys.exit(main())
