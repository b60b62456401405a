"""Scenario: a store without an archive loses nodes, and a person runs each command that the store names, unchanged.

test_advice.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import contextlib
import json
import re
import sys
from pathlib import Path
from typing import Any, Final

import ray
from ray.autoscaler.v2.sdk import get_cluster_resource_state

from raft_actors import kv
from raft_actors.cluster.members.placement import ZONE_LABELS
from raft_actors.cluster.nodes import GROUP_RESOURCE
from tests.support.cluster.shell import Shell
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import PATIENCE_S, all_running, eventually, keeper_of

NAME: Final = "advised"
SHELL: Final = Shell(NAME)
ADDRESSES: Final = {rack: f"127.0.0.{at}" for at, rack in enumerate(("head", "a1", "a2", "b1", "c1", "d1"), start=2)}


def advised(command: str, word: str) -> list[str]:
    """Waits until `status` or `doctor` prints `word`. Returns the commands in that output."""
    return commands_in(eventually(lambda: word in (text := SHELL.run(command).output) and text))


def commands_in(text: str) -> list[str]:
    return sorted(set(re.findall(rf"`raft-kv --name {NAME} (.*?)`", text)) - {"doctor"})


def follow(command: str, *racks: str) -> None:
    SHELL.out(*command.split(), "--timeout", str(PATIENCE_S), stdin="y\n")
    await_voters_on(*racks)


def await_voters_on(*racks: str) -> None:
    eventually(lambda: sorted(each.node for each in all_running(NAME) if each.voter) == [*map(ADDRESSES.get, racks)])


def demands() -> int:
    """Returns how many machines an autoscaler would be asked for."""
    state = get_cluster_resource_state(ray._private.worker.global_worker.gcs_client)
    return sum(
        each.count
        for each in state.pending_resource_requests
        if any(GROUP_RESOURCE in name and amount == 1 for name, amount in each.request.resources_bundle.items())
    )


def main(root: Path) -> dict[str, Any]:
    def add(rack: str) -> None:
        nodes.add(rack, ADDRESSES[rack], {ZONE_LABELS[0]: rack[0]})

    saw: dict[str, Any] = {}
    nodes = Nodes(root, ("head",), forks=True, addresses=ADDRESSES)
    add("a1")
    add("a2")
    kv.start(NAME, start_timeout_s=PATIENCE_S).put("key", 1, timeout_s=PATIENCE_S)
    add("b1")
    saw["zone"] = advised("doctor", "in the zone a")
    follow(*saw["zone"], "head", "a1", "b1")

    nodes.kill("a2")
    nodes.kill("b1")
    saw["one lost"] = [advised(command, "has asked Ray's autoscaler") for command in ("status", "doctor")]
    eventually(lambda: demands() == 1)
    follow(*saw["one lost"][0], "head", "head", "a1")
    eventually(lambda: demands() == 0)
    add("c1")
    saw["shared"] = advised("status", "share the machine")
    follow(*saw["shared"], "head", "a1", "c1")

    eventually(lambda: len(all_running(NAME)) == 3)
    nodes.kill("a1")
    nodes.kill("c1")
    saw["two lost"] = [advised(command, "has no majority") for command in ("status", "doctor")]
    try:
        kv.start(NAME, start_timeout_s=5)
    except kv.errors.StartTimeout as error:
        saw["two lost"].append(commands_in(str(error)))
    follow(*saw["two lost"][0], "head", "head", "head")
    add("d1")
    await_voters_on("head", "head", "d1")
    saw["value"] = kv.connect(NAME).get("key", timeout_s=PATIENCE_S)

    eventually(lambda: demands() == 1)
    ray.kill(keeper_of(NAME), no_restart=True)
    eventually(lambda: demands() == 0)
    saw["no keeper"] = advised("doctor", "if the keeper is gone")
    follow("start", "head", "head", "d1")
    eventually(lambda: demands() == 1)
    kv.shutdown(NAME)
    eventually(lambda: demands() == 0)
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
