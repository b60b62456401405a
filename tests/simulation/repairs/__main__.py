"""Plays many worlds, and prints what has happened in them: `python -m tests.simulation.repairs --seeds 5000`."""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from tests.simulation.cluster.simulation import WorldFailed
from tests.simulation.repairs.world import World


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=5000)
    parser.add_argument("--drains-with-archive", action="store_true", help="every world has a drain and an archive")
    parser.add_argument("--every-crash", action="store_true", help="replay each world with a crash at each crash point")
    arguments = parser.parse_args()
    options = {"drains_with_archive": arguments.drains_with_archive}
    counts: Counter[str] = Counter()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        try:
            counts += (
                World.crash_everywhere(seed, **options)
                if arguments.every_crash
                else World(seed, **options).run().counts
            )
        except WorldFailed as violation:
            counts["violations"] += 1
            print(violation, flush=True)
    for name, number in sorted(counts.items()):
        print(f"{number:10} {name}")
    print(f"{arguments.seeds} worlds, {counts['violations']} violations")
    return 1 if counts["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
