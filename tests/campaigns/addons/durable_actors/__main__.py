"""Calls durable actors during kills and pauses, and checks that each call takes effect exactly once."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from typing import Final

from tests.campaigns.addons.durable_actors.cases import CASES, run_case
from tests.support.campaigns import Options, run_cases

DEADLINE_S: Final = 4 * 3600.0
"""The slowest case, `each-line`, restarts an actor for each line that a call runs."""


def main() -> int:
    """0: nothing was found; 1: something was; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.addons.durable_actors", description=__doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="only this one; may be repeated")
    parser.add_argument("--calls", type=int, default=10_000, help="of each case with random faults")
    parser.add_argument("--every", type=int, default=1, help="each-line kills at only one of so many lines")
    parser.add_argument("--kills", type=int, default=200, help="of the cases list and write-behind")
    parser.add_argument("--rounds", type=int, default=100, help="of each change in the cases take-overs and no-wait")
    parser.add_argument("--seed", type=int, default=1)
    Options.add_to(parser)
    parsed = parser.parse_args()
    settings = {name: getattr(parsed, name) for name in ("calls", "every", "kills", "rounds", "seed")}
    return run_cases(
        "durable-actors",
        parsed.case or list(CASES),
        partial(run_case, **settings),
        replay=" ".join([parser.prog, *(f"--{name} {value}" for name, value in settings.items()), "--case"]),
        deadline_s=DEADLINE_S + parsed.calls + 60 * parsed.kills,
        options=Options.of(parsed),
        parameters=settings,
    )


if __name__ == "__main__":
    sys.exit(main())
