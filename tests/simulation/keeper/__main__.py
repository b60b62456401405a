"""Plays many worlds: `python -m tests.simulation.keeper --seeds 5000`, with `--every-crash` for all crash points."""

from __future__ import annotations

import argparse
from collections import Counter

from tests.simulation.keeper import recoveries, world


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=5000)
    parser.add_argument("--every-crash", action="store_true")
    parser.add_argument("--recoveries", action="store_true", help="play the worlds in which a group loses nodes")
    arguments = parser.parse_args()
    kind = recoveries.RecoveryWorld if arguments.recoveries else world.World
    counts: Counter[str] = Counter()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        counts += kind.crash_everywhere(seed) if arguments.every_crash else kind(seed).run().counts
    for name, number in sorted(counts.items()):
        print(f"{number:10} {name}")


if __name__ == "__main__":
    main()
