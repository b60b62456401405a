"""Plays the life cycle of entities in memory for many seeds: `make campaign NAME=life-cycle ARGS=--seeds=2000`."""

from __future__ import annotations

import argparse
import gc
import sys
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.campaigns.addons.life_cycle.world import EVENTS, LifeCycleWorld


def play(seed: int, *, event_count: int) -> tuple[Counter[str], list[str]]:
    """Returns the world's cases, and the lines that report its failure."""
    try:
        return LifeCycleWorld(seed, event_count).play(), []
    except Exception as failure:
        return Counter(failed=1), [traceback.format_exc(), f"seed {seed}: {failure}"]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.addons.life_cycle", description=__doc__)
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    parser.add_argument("--seeds", type=int, default=2000, metavar="N")
    parser.add_argument("--repeats", type=int, default=1, metavar="N", help="how often to play each seed")
    parser.add_argument("--events", type=int, default=EVENTS, metavar="N", help="the events of each world")
    parser.add_argument("--workers", type=int, default=1, metavar="N")
    asked = parser.parse_args()
    seeds = list(range(asked.first, asked.first + asked.seeds)) * asked.repeats
    counts = Counter(worlds=len(seeds))
    with ProcessPoolExecutor(asked.workers, initializer=gc.freeze) as workers:
        worlds = workers.map(partial(play, event_count=asked.events), seeds)
        for number, (cases, lines) in enumerate(worlds, start=1):
            if not number % 100:
                print(f"{number} of {len(seeds)} worlds", flush=True)
            counts += cases
            if lines:
                print(*lines, sep="\n", flush=True)
    print(*(f"{count:8} {case}" for case, count in sorted(counts.items())), sep="\n")
    return bool(counts["failed"])


if __name__ == "__main__":
    sys.exit(main())
