"""Tests a store under real partitions between network namespaces: `python -m tests.campaigns.netns`."""

from __future__ import annotations

import argparse
import sys
from typing import Final

import pandas as pd

from tests.campaigns.chaos.command import add_options, play
from tests.campaigns.netns.firewall import behind_firewall
from tests.campaigns.netns.head import LOSSES, lose_head
from tests.campaigns.netns.kinds import KINDS
from tests.campaigns.netns.network import missing
from tests.campaigns.netns.segment import AFTERWARDS_S, on_hosts, run_segment
from tests.support.campaigns import Options, run_cases

MINUTES: Final = 20.0
HEAD_DEADLINE_S: Final = 1800.0
RECONNECT_S: Final = 300.0
"""What the outages and the waits between them take, about."""
SNAPSHOTS_S: Final = 600.0


def main() -> int:
    """0: nothing was found; 1: something was; 2: the campaign cannot run here; 130: interrupted."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.netns", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("what", choices=("chaos", "reconnect", "head", "snapshots", "firewall"))
    parser.add_argument("--loss", choices=LOSSES, action="append", help="for `head`: only this way of losing it")
    add_options(parser, MINUTES)
    parsed = parser.parse_args()
    if why := missing():
        print(f"netns-{parsed.what} cannot run here: {why}", file=sys.stderr)
        return 2
    if parsed.what == "head":
        return run_cases(
            "netns-head",
            parsed.loss or LOSSES,
            lose_head,
            replay=f"{parser.prog} head --loss",
            deadline_s=HEAD_DEADLINE_S,
            options=Options.of(parsed),
        )
    if parsed.what == "firewall":
        violations = behind_firewall()
        print("\n".join(violations) or "Nothing was found.")
        return int(bool(violations))
    if parsed.what == "reconnect":
        _print_reconnects(pd.DataFrame(on_hosts("tests.campaigns.netns.reconnect", RECONNECT_S, parsed.seed)["rows"]))
        return 0
    if parsed.what == "snapshots":
        rows = on_hosts("tests.campaigns.netns.snapshots", SNAPSHOTS_S, parsed.seed)["rows"]
        print(pd.DataFrame(rows).to_string(index=False))
        return int(any(row["verdict"] != "OK" for row in rows))
    return play(
        "netns-chaos", parsed, run_segment, KINDS, afterwards_s=2 * AFTERWARDS_S, code=("tests/campaigns/netns",)
    )


def _print_reconnects(rows: pd.DataFrame) -> None:
    table = rows.groupby("outage_s").agg(["median", "max"])
    table.columns = [f"{column} {which}" for column, which in table.columns]
    print("Seconds from the healing on: the first host's actor answers, the last one's, a write is acknowledged.")
    print(table.to_string())


if __name__ == "__main__":
    sys.exit(main())
