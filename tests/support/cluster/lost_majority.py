"""Scenario: two stores with archives lose two of their three nodes, and recover.

test_lost_majority.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any, Final

import psutil
import ray

from raft_actors import kv
from raft_actors.cluster import phases
from raft_actors.storage.directory import write_stopped
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import all_running, eventually, keeper_of

BY_ITSELF, BY_A_START = "by-itself", "by-a-start"
PATIENT_S: Final = 120.0


def started(root: Path, name: str, **options: Any) -> kv.Client:
    """Returns a client of a store whose members all hold one flushed write and one that is not in the archive."""
    hourly = kv.ArchiveConfig(upload_every_s=3600)
    store = kv.start(name, start_timeout_s=PATIENT_S, storage_path=root / "archive", archive=hourly, **options)
    kv.start(name, start_timeout_s=PATIENT_S, archive=kv.ArchiveConfig(upload_every_s=7200)).close()
    store.put("flushed", 1, timeout_s=PATIENT_S)
    store.flush(timeout_s=PATIENT_S)
    return store


def outcome(store: kv.Client, version: int) -> dict[str, Any]:
    """Returns what a client that connected before the loss sees after the recovery."""
    return {
        "keys": [key for key in ("flushed", "unflushed") if store.get(key, timeout_s=PATIENT_S)],
        "versions increase": store.put("after", 1, timeout_s=PATIENT_S) > version,
        "members": len(eventually(lambda: all_running(store.group), within_s=PATIENT_S)),
    }


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the tests check."""
    saw: dict[str, Any] = {}
    addresses = {"head": "127.0.0.2", "a": "127.0.0.3", "b": "127.0.0.4"}
    nodes = Nodes(root, tuple(addresses), forks=True, addresses=addresses)
    logging.getLogger("raft_actors").addHandler(log := BufferingHandler(1000))
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(started, root, BY_ITSELF, recover_after_s=5)
        stores = {BY_A_START: started(root, BY_A_START), BY_ITSELF: first.result()}
        doomed = []
        for name in stores:
            on = {member.node: member for member in eventually(partial(all_running, name))}
            doomed += [on[addresses[rack]].pid for rack in ("a", "b")]
            # A surviving leader would upload the unflushed write as it steps down.
            kv.membership(name).move_leader(on[addresses["b"]].id, timeout_s=PATIENT_S)
        versions = {name: store.put("unflushed", 1, timeout_s=PATIENT_S) for name, store in stores.items()}
        eventually(lambda: len({member.last_applied for member in all_running(BY_ITSELF)}) == 1)
        (survivor,) = (root / "head" / BY_A_START).iterdir()
        write_stopped(str(survivor), "its state differs")  # so this store has only its archive
        # A peer outlives its raylet for a moment, in which it could still upload its log, or commit the start's write.
        for pid in doomed:
            psutil.Process(pid).suspend()
        for rack in ("a", "b"):
            nodes.kill(rack)
        for pid in doomed:
            with contextlib.suppress(psutil.NoSuchProcess):
                psutil.Process(pid).kill()
        start = pool.submit(kv.start, BY_A_START, start_timeout_s=PATIENT_S)

        eventually(lambda: kv.status(BY_A_START).keeper_phase == phases.AWAITING_NODES, within_s=PATIENT_S)
        eventually(lambda: kv.status(BY_ITSELF).keeper_phase == phases.RECOVERING, within_s=PATIENT_S)
        ray.kill(keeper_of(BY_ITSELF), no_restart=False)
        saw["began"] = start.result().began
        saw["warnings"] = [record.getMessage() for record in log.buffer if BY_A_START in record.getMessage()]
    eventually(lambda: kv.status(BY_ITSELF).keeper_phase == phases.SUPERVISING, within_s=PATIENT_S)
    saw["loss"] = ray.get(keeper_of(BY_ITSELF).progress.remote(), timeout=PATIENT_S)["loss"]
    saw |= {name: outcome(store, versions[name]) for name, store in stores.items()}
    saw["upload intervals"] = [kv.admin.inspect_archive(name, root / "archive").upload_every_s for name in stores]
    saw["a later start"] = kv.start(BY_A_START).began
    stores[BY_ITSELF].put("last", 1, timeout_s=PATIENT_S)
    with contextlib.suppress(kv.errors.GenerationChanged):  # reported once, for the write from before the recovery
        stores[BY_ITSELF].flush(timeout_s=PATIENT_S)
    stores[BY_ITSELF].flush(timeout_s=PATIENT_S)
    saw["quarantined"] = len([*(root / "head").glob("*/*.aside-*")])
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
