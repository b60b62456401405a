"""Scenario: nodes come back with their disks, but under other addresses.

test_moved_nodes.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import contextlib
import json
import math
import shutil
import sys
import time
from pathlib import Path
from typing import Any, Final

import psutil
import ray

from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST, all_running, eventually, keeper_of, row_of

NAME: Final = "moved"
DISKS: Final = ("a", "b", "c")
PATIENT_S: Final = 20.0
SILENCE_S: Final = 45.0
"""Ray declares a silent node dead after 52 s. The keeper scans all nodes every 5 s, and waits 20 s for answers."""


def address(number: int) -> str:
    """Returns the loopback address of a node."""
    return f"127.0.0.{number}"


def await_dead_nodes(disks: int = len(DISKS)) -> None:
    """Waits until Ray reports only the head and one node for each disk as alive."""
    eventually(lambda: [row["Alive"] for row in ray.nodes()].count(True) == 1 + disks, within_s=100.0)


def where(members: tuple[MemberStatus, ...]) -> list[list[str | None]]:
    """Node and directory of each member."""
    return [[member.node, member.directory_id] for member in members]


def current_leader() -> int:
    """Waits for a leader, and returns its id."""
    return eventually(lambda: [row.id for row in kv.status(NAME).members if row.role == "leader"])[0]


def start_error(*words: str) -> str:
    """Returns why the keeper does not start member 2. Raises `ValueError` unless the text has all the `words`."""
    error = row_of(NAME, 2).error or ""
    if not all(word in error for word in words):
        raise ValueError(error)
    return error


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the tests check."""
    saw: dict[str, Any] = {}
    addresses = {"head": address(9)} | {disk: address(number) for number, disk in enumerate(DISKS, start=2)}
    nodes = Nodes(root, tuple(addresses), forks=True, addresses=addresses)
    began_s = time.monotonic()
    # The head has no usable disk, so no member can move there.
    kv.start(NAME, config=kv.Config(raft=FAST), placement=[{"rack": disk} for disk in DISKS]).close()
    kv.shutdown(NAME)
    (root / "head").touch()
    with kv.start(NAME, config=kv.Config(raft=FAST), replace_after_s=math.inf) as store:
        store.put("kept", 1, timeout_s=PATIENT_S)
        saw["at first"] = where(eventually(lambda: all_running(NAME)))
        saw["seconds to start"] = time.monotonic() - began_s

        # A directory exists twice, and one copy is on a silent node. The keeper must not start the other copy as if it
        # were the only one. The member is suspended while it is copied, because a copy that lacks acknowledged entries
        # is invalid.
        peer = psutil.Process(eventually(lambda: row_of(NAME, 2).pid))
        peer.suspend()
        copies = [shutil.copytree(root / "c" / NAME / "2", root / disk / NAME / "2") for disk in ("a", "b")]
        nodes.kill("c")
        with contextlib.suppress(psutil.NoSuchProcess):
            peer.kill()
        await_dead_nodes(len(DISKS) - 1)
        # Wait until the keeper misses the member. On a busy machine that can take longer than b may stay silent.
        eventually(lambda: start_error("several machines", address(3)), within_s=SILENCE_S)
        saw["node of the lost member"] = row_of(NAME, 2).node
        with nodes.silent("b"):
            saw["beside a silent node"] = eventually(lambda: start_error("was found", address(3)), within_s=SILENCE_S)
        nodes.add("c", address(5))
        await_dead_nodes()
        saw["of several copies"] = eventually(lambda: start_error("several machines", address(5)))
        for copy in copies:
            shutil.rmtree(copy)
        saw["one moved"] = where(eventually(lambda: all_running(NAME)))

        ray.kill(keeper_of(NAME), no_restart=False)  # the new keeper must rediscover where the members were
        for disk in DISKS:
            nodes.kill(disk)
        for number, disk in enumerate(DISKS, start=10):
            nodes.add(disk, address(number))
        await_dead_nodes()
        began_s = time.monotonic()
        saw["all moved"] = where(eventually(lambda: all_running(NAME)))
        saw["seconds"] = time.monotonic() - began_s
        saw["kept"] = store.get("kept", timeout_s=PATIENT_S)

        leader = current_leader()
        began_s = time.monotonic()
        nodes.drain(DISKS[leader])
        await_dead_nodes(len(DISKS) - 1)  # the node ends by itself when the member has left it
        saw["seconds to leave"] = time.monotonic() - began_s
        saw["led on by another"] = current_leader() != leader
        store.put("kept", 2, timeout_s=PATIENT_S)
        nodes.add(DISKS[leader], address(13))
        saw["returned"] = where(eventually(lambda: all_running(NAME)))[leader]
    kv.shutdown(NAME)
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
