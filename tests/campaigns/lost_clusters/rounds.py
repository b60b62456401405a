"""The rounds of the lost-clusters campaign: each starts a cluster, checks what was restored, and kills the cluster."""

from __future__ import annotations

import contextlib
import json
import random
import shutil
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import psutil

from tests.campaigns.lost_clusters import writer
from tests.campaigns.lost_clusters.history import History
from tests.support.campaigns import Finding, UnitResult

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


def events_of_a_cluster(root: Path, storage_path: str, number: int, load_s: float) -> Generator[dict[str, Any]]:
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


def lose_clusters(_unit: int, *, rounds: int, seed: int, storage_path: str | None) -> UnitResult:
    """Stops at the first round that loses what it must not. All rounds are one unit, because they share an archive."""
    rng, history, counters = random.Random(seed), History({}, 0), Counter[str]()
    with tempfile.TemporaryDirectory(prefix="lost-clusters-", dir="/var/tmp") as root:
        for number in range(rounds + 1):
            load_s = rng.uniform(*LOAD_S) if number < rounds else 0.0
            events = events_of_a_cluster(Path(root), storage_path or f"{root}/archive", number, load_s)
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
                    flush=True,
                )
                counters.update(acknowledged=len(history.acknowledged), flushed=flushed, restored=back)
                if faults:
                    replay = f"python -m tests.campaigns.lost_clusters --rounds {rounds} --seed {seed}"
                    finding = Finding(rule="a prefix is restored", text="\n".join(faults[:20]), replay=replay)
                    return UnitResult(done=number, counters=counters, findings=(finding,))
                history = History(found, history.version_max)
                for event in events:
                    history.add(event)
    return UnitResult(done=rounds, counters=counters)
