"""Tests a store whose three ext4 disks of 108 MiB fill up: `python -m tests.campaigns.full_disks`.

Needs root and loop devices; without them it says what is missing and does nothing. The mounts belong to this process
and its children, and go with them.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from raft_actors import kv
from tests.campaigns.full_disks.cases import CASES, NAME, Site
from tests.campaigns.power_cuts.disk import CutDisk, Make, obstacle
from tests.support.cluster.three_nodes import RACKS, Nodes

DISK: Final = Make(block_bytes=4096, options="data=ordered", size_bytes=120 << 20)
"""The file system's own records leave 108 MiB of it."""


def main() -> int:
    """Returns 0 if all cases hold, or none can run here. A case that fails raises."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.full_disks", description=__doc__)
    parser.add_argument("--case", action="append", choices=CASES, help="only this one; may be repeated")
    names = parser.parse_args().case or CASES
    if (reason := obstacle()) is not None:
        print(f"full-disks: skipped: {reason.replace('real power cuts', 'small disks')}")
        return 0
    with ExitStack() as stack:
        disks = [Path(stack.enter_context(CutDisk(DISK)).path) for _ in RACKS]
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="full-disks-", dir="/var/tmp")))
        for rack, disk in zip(RACKS, disks, strict=True):
            (root / rack).symlink_to(disk)
        stack.callback(Nodes(root, RACKS, forks=True).close)
        store = kv.start(NAME, data_dir="$NODE_DATA/data", placement=[{"rack": rack} for rack in RACKS])
        stack.callback(kv.shutdown, NAME)
        site = Site(stack.enter_context(store), disks, root)
        for name in names:
            print(f"{name}: {CASES[name].__doc__}", flush=True)
            began_s = time.monotonic()
            CASES[name](site)
            print(f"  holds ({time.monotonic() - began_s:.0f} s)", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
