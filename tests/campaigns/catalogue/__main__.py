"""Repeats the catalogue's tests on real Ray actors: `python -m tests.campaigns.catalogue`."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from typing import Final

from tests.campaigns.catalogue.campaign import BATCH_DEADLINE_S, batches, run_batch, tests
from tests.support.campaigns import Campaign, Options

MARKED: Final = {"all": "cluster", "real-time": "cluster and (real_time or not catalogue)"}
"""What `--rows` means, as pytest's markers say it."""


def main() -> int:
    """0: all green; 1: something failed; 130: interrupted."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.catalogue", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("--rows", choices=sorted(MARKED), default="all", help="real-time: those that bound real time")
    parser.add_argument("--repeat", type=int, default=1, metavar="N", help="how often each (default 1)")
    Options.add_to(parser)
    parsed = parser.parse_args()
    ids = tests(MARKED[parsed.rows])
    together = batches(ids)
    return (
        Campaign(
            "catalogue" if parsed.rows == "all" else f"catalogue-{parsed.rows}",
            units=len(together) * parsed.repeat,
            items=len(ids) * parsed.repeat,
            run_unit=partial(run_batch, of=together),
            noun="tests",
            parameters={"rows": parsed.rows},
            unit_deadline_s=BATCH_DEADLINE_S,
            code=(
                "raft_actors",
                "kv",
                "tests/campaigns/catalogue",
                "tests/support/catalogue",
                "tests/integration/cluster",
            ),
            options=Options.of(parsed),
        )
        .run()
        .exit_code
    )


if __name__ == "__main__":
    sys.exit(main())
