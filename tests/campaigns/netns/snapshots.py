"""Measures how soon a new member gets a large state: over a narrow link, and while calls are dropped.

segment.py runs this script on the first host.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors import analysis, faults, kv
from raft_actors.config import MIB
from tests.campaigns.chaos.members import rack_of
from tests.campaigns.netns.network import Network
from tests.campaigns.netns.play import GROUP, RESULT, SIZE
from tests.support.cluster.world import PATIENCE_S, Load

NEW: Final = 2
"""The member that is replaced, and its host."""
REPLACE_S: Final = 240.0


def main(address: str, prefix: str, directory: Path) -> dict[str, Any]:
    ray.init(address=address, log_to_driver=False, logging_level="ERROR")
    network = Network(SIZE, prefix=prefix)
    trials = {
        "48 MiB over 20 Mbit/s": (48, lambda _: network.narrowed(NEW, 20)),
        "256 MiB, 10 % of all calls dropped": (256, lambda inject: nullcontext(inject.drop(request=0.1, reply=0.1))),
    }
    return {"rows": [{"trial": title} | _join(*trial, directory / f"{trial[0]}") for title, trial in trials.items()]}


def _join(size_mib: int, fault: Callable[[faults.Faults], AbstractContextManager[Any]], runs: Path) -> dict[str, Any]:
    """Replaces a member of a new store under the fault, while a writer is at work."""
    placement = [{"rack": rack_of(member)} for member in range(SIZE)]
    with ExitStack() as stack:
        store = kv.start(GROUP, data_dir="$NODE_DATA", placement=placement, faults=True, record_dir=str(runs))
        stack.callback(kv.shutdown, GROUP, delete_data=True)
        members = kv.membership(GROUP)
        for number in range(2 * size_mib):
            store.put(f"large/{number}", os.urandom(MIB // 2), timeout_s=PATIENCE_S)
        members.move_leader(0, timeout_s=PATIENCE_S)
        for _ in range(2):  # a log begins at the snapshot before the newest
            store.put("mark", 0, timeout_s=PATIENCE_S)
            ray.get(ray.get_actor(f"raft:{GROUP}:peer:0", namespace="raft_actors").save_snapshot.remote())
        inject = stack.enter_context(faults.connect(GROUP))
        with fault(inject), Load(lambda key: store.append(key, "x", timeout_s=PATIENCE_S), threads=1):
            began_s = time.monotonic()
            members.replace(NEW, timeout_s=REPLACE_S)
            took_s = time.monotonic() - began_s
    run = analysis.load_run(next(runs.iterdir()))
    details = run.events.loc[run.events["kind"] == "snapshot", "details"].map(json.loads)
    fetched = [each for each in details if each["how"] == "fetched"]
    return {
        "replace_s": round(took_s, 1),
        "fetch_s": fetched[-1]["ms"] / 1000,
        "fetched_mib": fetched[-1]["bytes"] // MIB,
        "operations": len(run.ops),
        "verdict": analysis.check_run(run).judgement.name,
    }


if __name__ == "__main__":
    folder = Path(sys.argv[3])
    (folder / RESULT).write_text(json.dumps(main(sys.argv[1], sys.argv[2], folder)))
