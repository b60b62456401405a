"""A program: nodes come back under other addresses, with their disks. Prints what it saw as JSON.

Run by test_moved_nodes.py in a process of its own, because it connects to a Ray of its own.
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
from raft_actors.cluster.caller.group import MemberStatus
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST, all_running, eventually, keeper_of, row_of

NAME: Final = "moved"
DISKS: Final = ("a", "b", "c")
PATIENT_S: Final = 20.0
SILENCE_S: Final = 45.0
"""Ray gives a silent node up after 52 s. The keeper looks at all nodes every 5 s, and waits 20 s for their answers."""


def address(number: int) -> str:
    """Of a node on this machine."""
    return f"127.0.0.{number}"


def await_dead_nodes(disks: int = len(DISKS)) -> None:
    """Return when Ray has given up all nodes that were ended: the head and one for each disk are left."""
    eventually(lambda: [row["Alive"] for row in ray.nodes()].count(True) == 1 + disks, within_s=100.0)


def where(members: tuple[MemberStatus, ...]) -> list[list[str | None]]:
    """Node and directory of each member."""
    return [[member.node, member.directory_id] for member in members]


def current_leader() -> int:
    """The member that leads, once one does."""
    return eventually(lambda: [row.id for row in kv.status(NAME).members if row.role == "leader"])[0]


def start_error(*words: str) -> str:
    """Why member 2 is not started, once the keeper says so in these words."""
    error = row_of(NAME, 2).error or ""
    if not all(word in error for word in words):
        raise ValueError(error)
    return error


def main(root: Path) -> dict[str, Any]:
    """The story; what is returned is what the test judges."""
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

        # Of two copies one lies where nobody answers: the other one is not started as if it were alone.
        # They are taken from a member that stands still: a copy that lacks what it has acknowledged does not count.
        peer = psutil.Process(eventually(lambda: row_of(NAME, 2).pid))
        peer.suspend()
        copies = [shutil.copytree(root / "c" / NAME / "2", root / disk / NAME / "2") for disk in ("a", "b")]
        nodes.kill("c")
        with contextlib.suppress(psutil.NoSuchProcess):
            peer.kill()
        await_dead_nodes(len(DISKS) - 1)
        # First the keeper has to miss the member. Else a busy machine needs longer for that than b may be silent.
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

        ray.kill(keeper_of(NAME), no_restart=False)  # the next one has to find out by itself who was where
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
    with contextlib.suppress(Exception):  # what Ray says at its end is not ours
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
