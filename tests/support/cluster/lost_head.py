"""Scenario: Ray's head freezes, comes back, and dies, while clients call a store.

test_lost_head.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import ray

from raft_actors import kv
from raft_actors.cluster.caller.lifecycle import groups
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.without_head import NAME, TIMEOUT_S, attempt, operations, prepare
from tests.support.cluster.world import eventually


def main(root: Path) -> dict[str, Any]:
    saw: dict[str, Any] = {}
    nodes = Nodes(root, ("a",), forks=True)
    store = kv.start(NAME, members=1)
    newcomer, backup = prepare(store, root)
    command = [sys.executable, "-m", "raft_actors.kv", "--name", NAME, "--address", nodes.address, "--timeout", "2"]
    watching = subprocess.Popen([*command, "top"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert watching.stdout is not None
    watching.stdout.readline()

    nodes.gcs().suspend()
    endings = newcomer.attempt.remote(store, backup)
    saw["connected"] = attempt(operations(store, "connected"))
    saw["newcomer"] = ray.get(endings, timeout=60.0)
    saw["top"] = [watching.communicate(timeout=20.0)[1], watching.returncode]

    nodes.gcs().resume()
    saw["the newcomer reads"] = ray.get(newcomer.read.remote(), timeout=60.0)
    saw["groups"] = eventually(groups)
    saw["before"] = store.get("before", timeout_s=30.0)

    nodes.gcs().kill()
    saw["killed"] = attempt({"kv.connect": lambda: kv.connect("unseen", connect_timeout_s=TIMEOUT_S)})
    saw["connected, killed"] = attempt({"put": lambda: store.put("last", 1)}) | attempt({"close": store.close})
    return saw


if __name__ == "__main__":
    code = 1
    try:
        print("SAW " + json.dumps(main(Path(sys.argv[1]))), flush=True)
        code = 0
    except BaseException:
        traceback.print_exc()
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            process.kill()
    os._exit(code)  # Ray's own exit waits for the head, and so does its hook for exceptions
