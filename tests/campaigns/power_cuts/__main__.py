"""Tests the log under power cuts of real ext4 file systems: `python -m tests.campaigns.power_cuts`.

Needs root, ext4 and loop devices. Without them it says what is missing, writes no result, and exits with 2.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from functools import partial
from typing import Final

from tests.campaigns.power_cuts.disk import obstacle
from tests.campaigns.power_cuts.image import MUST_BE_SEEN, run_image
from tests.support.campaigns import Campaign, Options

CUTS_PER_IMAGE: Final = 25
"""Then a new file system is made, of another kind."""
CUTS: Final = 2_000
CUTS_ENOUGH: Final = 2_000
"""From so many on everything in `MUST_BE_SEEN` has to be seen."""
UNIT_DEADLINE_S: Final = 300


def main() -> int:
    """0: nothing was found; 1: something was; 2: the campaign cannot run here; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.power_cuts", description=__doc__)
    parser.add_argument("--cuts", type=int, default=CUTS, metavar="N", help=f"in all (default {CUTS})")
    parser.add_argument("--image", type=int, metavar="N", help="only this one, --cuts times; nothing is recorded")
    Options.add_to(parser)
    parsed = parser.parse_args()
    reason = obstacle()
    if reason is not None:
        print(f"power-cuts cannot run here: {reason}", file=sys.stderr)
        return 2
    options = Options.of(parsed)
    if parsed.image is None:
        first, cuts_per_image, units = 0, CUTS_PER_IMAGE, -(-parsed.cuts // CUTS_PER_IMAGE)
    else:
        first, cuts_per_image, units = parsed.image, parsed.cuts, 1
        options = replace(options, fresh=True, results=None)
    return (
        Campaign(
            "power-cuts" if parsed.image is None else "power-cuts-again",
            units=units,
            items=units * cuts_per_image,
            run_unit=partial(run_image, cuts=cuts_per_image, first=first),
            noun="cuts",
            parameters={"first": first, "cuts_per_image": cuts_per_image},
            unit_deadline_s=UNIT_DEADLINE_S,
            code=("raft_actors", "tests/support/storage", "tests/campaigns/power_cuts"),
            must_be_seen=MUST_BE_SEEN if units * cuts_per_image >= CUTS_ENOUGH else (),
            options=options,
        )
        .run()
        .exit_code
    )


if __name__ == "__main__":
    sys.exit(main())
