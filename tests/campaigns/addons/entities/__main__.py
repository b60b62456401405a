"""Kills the hosts of entities and the store's leader under load, loses the cluster once, and deploys new code once.

Each transfer, stream and timer must take effect once, also across deletions. The sum of the balances must be exact.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

from tests.campaigns.addons.entities.play import MUST_BE_SEEN, play
from tests.support.campaigns import Campaign, Options


def main() -> int:
    """0: nothing was found; 1: something was, or the run is void; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.addons.entities", description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--accounts", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    Options.add_to(parser)
    parsed = parser.parse_args()
    settings = {name: getattr(parsed, name) for name in ("kills", "accounts", "seed")}
    replay = " ".join([parser.prog, *(f"--{name} {value}" for name, value in settings.items())])
    campaign = Campaign(
        "entities",
        units=1,  # all kills share one archive
        noun="kills",
        run_unit=partial(play, **settings, replay=replay),
        parameters=settings,
        unit_deadline_s=1200 + 60 * parsed.kills,
        must_be_seen=MUST_BE_SEEN,
        options=Options.of(parsed),
    )
    return campaign.run().exit_code


if __name__ == "__main__":
    sys.exit(main())
