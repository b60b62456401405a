"""Tests a store whose three ext4 disks of 108 MiB fill up: `python -m tests.campaigns.full_disks`.

Needs root and loop devices; without them it says what is missing, and exits with 2. The mounts belong to a case's
process and its children, and go with them.
"""

from __future__ import annotations

import argparse
import sys
from typing import Final

from tests.campaigns.full_disks.cases import CASES, run_case
from tests.campaigns.power_cuts.disk import obstacle
from tests.support.campaigns import Options, run_cases

DEADLINE_S: Final = 1800.0


def main() -> int:
    """0: nothing was found; 1: something was; 2: the campaign cannot run here; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.full_disks", description=__doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="only this one; may be repeated")
    Options.add_to(parser)
    parsed = parser.parse_args()
    if (reason := obstacle()) is not None:
        print(f"full-disks cannot run here: {reason.replace('real power cuts', 'small disks')}", file=sys.stderr)
        return 2
    return run_cases(
        "full-disks",
        parsed.case or list(CASES),
        run_case,
        replay=f"{parser.prog} --case",
        deadline_s=DEADLINE_S,
        options=Options.of(parsed),
    )


if __name__ == "__main__":
    sys.exit(main())
