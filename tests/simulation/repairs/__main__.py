"""Plays many worlds, and prints what has happened in them: `python -m tests.simulation.repairs --seeds 5000`."""

from __future__ import annotations

import argparse
import sys

from tests.simulation.cluster.model.campaign import add_options, play
from tests.simulation.repairs.bad_disks import BadDiskWorld
from tests.simulation.repairs.world import World


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.repairs", description=__doc__)
    parser.add_argument("--drains-with-archive", action="store_true", help="every world has a drain and an archive")
    parser.add_argument("--bad-disks", action="store_true", help="disks are damaged, fail and hang")
    add_options(parser)
    parsed = parser.parse_args()
    command = parser.prog + " --drains-with-archive" * parsed.drains_with_archive + " --bad-disks" * parsed.bad_disks
    name, kind = ("sim-bad-disks", BadDiskWorld) if parsed.bad_disks else ("sim-repairs", World)
    return play(name, kind, parsed, command=command, drains_with_archive=parsed.drains_with_archive)


if __name__ == "__main__":
    sys.exit(main())
