"""Plays many worlds: `python -m tests.simulation.keeper --seeds 5000`, with `--every-crash` for all crash points."""

from __future__ import annotations

import argparse
import sys

from tests.simulation.cluster.model.campaign import add_options, play
from tests.simulation.keeper import recoveries, world


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.keeper", description=__doc__)
    parser.add_argument("--recoveries", action="store_true", help="play the worlds in which a group loses nodes")
    add_options(parser)
    parsed = parser.parse_args()
    if parsed.recoveries:
        return play("sim-recoveries", recoveries.RecoveryWorld, parsed, command=f"{parser.prog} --recoveries")
    return play("sim-keeper", world.World, parsed, command=parser.prog)


if __name__ == "__main__":
    sys.exit(main())
