"""Runs the caller simulation for many seeds: `python -m tests.simulation.callers --first 1 --seeds 500 queue`."""

from __future__ import annotations

import argparse
import logging
import sys
from collections import Counter

from tests.simulation.callers.users import USERS
from tests.simulation.callers.world import World


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("primitives", nargs="*", metavar="PRIMITIVE", help=f"of {', '.join(USERS)}; by default all")
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    parser.add_argument("--seeds", type=int, default=100, metavar="N")
    asked = parser.parse_args()
    logging.disable(logging.WARNING)  # callers log a warning after waiting for a virtual minute
    counts: Counter[str] = Counter()
    for primitive in asked.primitives or USERS:
        for seed in range(asked.first, asked.first + asked.seeds):
            world = World(seed)
            try:
                world.run(USERS[primitive])
            except AssertionError as failure:
                print(f"{primitive}, seed {seed}: {failure}", flush=True)
                counts["failed"] += 1
            counts += world.counts + Counter(worlds=1, calls=len(world.calls))
    print(*(f"{count:8} {case}" for case, count in sorted(counts.items())), sep="\n")
    return bool(counts["failed"])


if __name__ == "__main__":
    sys.exit(main())
