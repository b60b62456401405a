"""`python -m tests.campaigns.lost_clusters`: kills every process of a Ray cluster under load, deletes its disks, and
starts the store on a new cluster, with the same arguments. Most of a round is the wait for the dead owner."""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import psutil

from tests.campaigns.lost_clusters import writer
from tests.campaigns.lost_clusters.history import History

START_S_MAX: Final = 300.0
LOAD_S: Final = 2.0, 10.0
"""The range of the time between a cluster's first flush and its end."""


def kill_tree(pid: int) -> None:
    """SIGKILL for the process and all its descendants, all stopped first so that none reacts to another's end."""
    stopped: set[psutil.Process] = set()
    with contextlib.suppress(psutil.NoSuchProcess):
        root = psutil.Process(pid)
        while running := {root, *root.children(recursive=True)} - stopped:
            for process in running:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.suspend()
            stopped |= running
    for process in stopped:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def events_of_a_cluster(
    root: Path, storage_path: str, number: int, load_s: float
) -> Generator[dict[str, Any], None, None]:
    """Runs a cluster until `load_s` after its first flush, and then deletes its disks."""
    disks = root / "disks"
    disks.mkdir()
    command = [sys.executable, "-m", writer.__name__, str(disks), storage_path, str(number)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cluster:
        assert cluster.stdout is not None
        late, end = (threading.Timer(after_s, kill_tree, [cluster.pid]) for after_s in (START_S_MAX, load_s))
        late.start()
        try:
            for line in cluster.stdout:
                if line.startswith(writer.EVENT) and line.endswith("\n"):
                    yield (event := json.loads(line.removeprefix(writer.EVENT)))
                    if event.get("flush") == "returned" and end.ident is None:
                        end.start()
            assert end.ident is not None, "the cluster ended before its first flush"
            end.join()
        finally:
            late.cancel()
            end.cancel()
            kill_tree(cluster.pid)
    shutil.rmtree(disks)


def main() -> int:
    """Returns 1 at the first round that loses what it must not."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.lost_clusters", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--storage-path", help="an empty one; by default a temporary folder")
    options = parser.parse_args()
    rng, history = random.Random(options.seed), History({}, 0)
    with tempfile.TemporaryDirectory(prefix="lost-clusters-", dir="/var/tmp") as root:
        for number in range(options.rounds + 1):
            load_s = rng.uniform(*LOAD_S) if number < options.rounds else 0.0
            events = events_of_a_cluster(Path(root), options.storage_path or f"{root}/archive", number, load_s)
            with contextlib.closing(events):
                start = next(events)
                found = start["versions"]
                faults = list(history.faults(found))
                if start["began"] != ("restored" if number else "created"):
                    faults.append(f"the store was {start['began']}")
                back = len(history.acknowledged.keys() & found.keys())
                flushed = sum(version <= history.flushed_version for version in history.acknowledged.values())
                print(
                    f"cluster {number}: {start['began']} in {start['start_s']:.0f} s with {len(found):,} keys; of the "
                    f"last cluster's {len(history.acknowledged):,} writes {flushed:,} were flushed, {back:,} are back",
                    *faults[:20],
                    sep="\n",
                    flush=True,
                )
                if faults:
                    return 1
                history = History(found, history.version_max)
                for event in events:
                    history.add(event)
    print(f"{options.rounds} clusters were lost; each time a prefix came back, with all that was flushed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
