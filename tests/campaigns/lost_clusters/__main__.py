"""Kills every process of a Ray cluster under load, deletes its disks, and starts the store on a new cluster.

Most of a round is the wait for the archive's dead owner.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

from tests.campaigns.lost_clusters.rounds import START_S_MAX, lose_clusters
from tests.support.campaigns import Campaign, Options


def main() -> int:
    """0: each time, a prefix of the writes came back, with all that were flushed; 1: not so; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.lost_clusters", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--storage-path", help="an empty one; by default a temporary folder")
    Options.add_to(parser)
    parsed = parser.parse_args()
    campaign = Campaign(
        "lost-clusters",
        units=1,
        noun="clusters",
        run_unit=partial(lose_clusters, rounds=parsed.rounds, seed=parsed.seed, storage_path=parsed.storage_path),
        parameters={"rounds": parsed.rounds, "seed": parsed.seed},
        unit_deadline_s=(parsed.rounds + 2) * START_S_MAX,
        options=Options.of(parsed),
    )
    return campaign.run().exit_code


if __name__ == "__main__":
    sys.exit(main())
