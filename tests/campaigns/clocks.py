"""Checks the bound on clocks of `consistency="lease"` in simulated partitions: `python -m tests.campaigns.clocks`.

Each seed cuts the leader off with a reader, writes at the next leader, and reads. The leader has the slowest clock.
If no clock is more than 20 % faster, the read must be fresh. Each seed also runs beyond that bound, where most reads
must be stale, and the checker must say so. Otherwise the fresh reads would prove nothing.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import suppress
from random import Random
from typing import Final

from raft_actors import analysis, kv, simulate

BOUND: Final = 1.2
BEYOND: Final = 1.3
CHECKED_EVERY: Final = 10
"""Loading and checking a run takes longer than simulating it."""


def reads_stale(seed: int, ratio: float) -> bool:
    """The fastest clock runs `ratio` times as fast as the leader's. Raises if the checker disagrees with the answer."""
    rng = Random(seed)
    members, least_ms, rate = rng.choice((3, 5)), rng.choice((40, 60, 100)), rng.choice((0.5, 0.83, 0.9, 1, 1.5))
    timeouts = least_ms, 2 * least_ms
    with simulate(members, seed=seed, election_timeout_ms=timeouts, heartbeat_interval_ms=least_ms // 4) as sim:
        reader, writer = sim.connect("reader", consistency="lease"), sim.connect("writer")
        writer.put("k", "old")
        old = sim.faults.pick("leader")
        others = [member for member in range(members) if member != old]
        for member in range(members):
            sim.faults.skew_clock(member, rate if member == old else rate * ratio)
        for _ in range(rng.randint(1, 6)):  # the partition meets the first lease, or a renewed one, at any age
            reader.get("k")
            sim.sleep(rng.uniform(0.02, 0.1) / rate)
        companions = [others.pop(rng.randrange(4))] if members == 5 and rng.random() < 0.5 else []
        sim.faults.partition([old, *companions, "reader"], [*others, "writer"])
        writer.put("k", "new")
        answer = None
        with suppress(kv.OperationError):
            answer = reader.get("k", timeout_s=0.05)
    if seed % CHECKED_EVERY == 0:
        verdict = analysis.check_run(sim.run)
        assert verdict.judgement.name == ("ILLEGAL" if answer == "old" else "OK"), (seed, ratio, answer, verdict)
    return answer == "old"


def main(*arguments: str) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="how many partitions (default: 200)")
    seeds = range(parser.parse_args(arguments).seeds)
    inside, beyond = ([seed for seed in seeds if reads_stale(seed, ratio)] for ratio in (BOUND, BEYOND))
    print(f"Stale reads in {len(seeds)} partitions: {len(inside)} at the bound, {len(beyond)} beyond it.")
    if inside:
        print(f"FAILED with the seeds {inside}.")
    elif 2 * len(beyond) <= len(seeds):
        print("VOID: too few reads were stale beyond the bound.")
    else:
        return 0
    return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
