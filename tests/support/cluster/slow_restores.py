"""Scenario: stores whose servers take 20 s to restore their state are restarted and drained under a writer.

test_slow_restores.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints. Each node
has its own data directory.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import ray.util

import raft_actors
from raft_actors import kv
from raft_actors.cluster.nodes import live_nodes
from raft_actors.network.ray_internals import read_from_head, write_to_head
from tests.support.cluster.shell import Shell
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST, PATIENCE_S, Load, Tally, eventually, kill_process

RESTORE_S: Final = 20.0
NOTICE_S: Final = 300.0
ADDRESSES: Final = {name: f"127.0.0.{number}" for number, name in enumerate([*"abcdefghijk", "head"], start=2)}
NODES: Final = {address: name for name, address in ADDRESSES.items()}


class SlowTally(Tally):
    def restore(self, chunks: Iterator[memoryview]) -> None:
        time.sleep(RESTORE_S)
        super().restore(chunks)


class PickyTally(Tally):
    """Raises on the first node that it is moved to from node i, and exits on the second."""

    def restore(self, chunks: Iterator[memoryview]) -> None:
        node = NODES[ray.util.get_node_ip_address()]
        tried = list(dict.fromkeys([*(read_from_head("tried") or b"i").decode().split(), node]))
        write_to_head("tried", " ".join(tried))
        if tried.index(node) == 1:
            raise FileNotFoundError("model.bin")
        if tried.index(node) == 2:
            os._exit(1)
        super().restore(chunks)


@contextlib.contextmanager
def written_to(
    name: str, members: int, saw: dict[str, Any], machine: type[Tally] = SlowTally
) -> Iterator[raft_actors.Group]:
    """Starts a group with a compacted log, and writes to it during the block. No acknowledged write may be lost."""
    group = raft_actors.start(name, machine, members=members, config=replace(FAST, snapshot_log_bytes=2_000))
    times_s: list[float] = []

    def write(label: str) -> None:
        group.submit(label.encode(), timeout_s=PATIENCE_S)
        times_s.append(time.monotonic())

    with Load(write, threads=1) as load:
        load.wait_for_more(150)
        yield group
        load.wait_for_more()
    load.check(json.loads(group.query(b"", timeout_s=PATIENCE_S)))
    pause_s = max(later - earlier for earlier, later in itertools.pairwise(times_s))
    saw[name] |= {"writes": len(times_s), "failed": [*load.unknown, *load.not_done], "pause_s": round(pause_s, 2)}
    group.shutdown(delete_data=True)


def nodes_of(group: raft_actors.Group) -> list[str]:
    return sorted(NODES[row.node or ""] for row in group.status())


def drain(nodes: Nodes, group: raft_actors.Group, node: str, notice_s: float = NOTICE_S) -> set[str]:
    """Waits until the node has stopped, which it does once it is idle. Returns what the status has said meanwhile."""
    demands: set[str | None] = set()

    def has_stopped() -> bool:
        demands.add(group.status()[0].demand)
        return ADDRESSES[node] not in {each.address for each in live_nodes()}

    nodes.drain(node, notice_s)
    eventually(has_stopped, RESTORE_S + PATIENCE_S)
    return set(filter(None, demands))


def drain_three(nodes: Nodes, saw: dict[str, Any]) -> None:
    with written_to("three", 3, saw) as group:
        for node in "abc":
            nodes.add(node, ADDRESSES[node])
        group.membership.rebalance()
        (on_head,) = (row.id for row in group.status() if row.node == ADDRESSES["head"])
        (free,) = {*"abc"} - {*nodes_of(group)}
        group.membership.replace(on_head, node=ADDRESSES[free])
        demands: set[str] = set()
        for old, new in zip("abc", "def", strict=True):
            nodes.add(new, ADDRESSES[new])
            demands |= drain(nodes, group, old)
        saw["three"] = {"nodes": nodes_of(group), "demands": sorted(demands)}


def drain_the_only_member(nodes: Nodes, saw: dict[str, Any]) -> None:
    with written_to("lone", 1, saw) as group:
        nodes.add("g", ADDRESSES["g"])
        group.membership.add(node=ADDRESSES["g"])
        group.membership.remove(0)
        drain(nodes, group, "g")
        saw["lone"] = {"nodes": nodes_of(group)}


def drain_beside_nodes_that_cannot_serve(nodes: Nodes, saw: dict[str, Any]) -> None:
    with written_to("picky", 1, saw, PickyTally) as group:
        for node in "ijk":
            nodes.add(node, ADDRESSES[node])
        group.membership.add(node=ADDRESSES["i"])
        group.membership.remove(0)
        demands = drain(nodes, group, "i")
        tried = (read_from_head("tried") or b"").decode().split()
        saw["picky"] = {"nodes": nodes_of(group), "tried": tried, "demands": sorted(demands)}
    for node in "jk":
        nodes.drain(node, NOTICE_S)
    eventually(lambda: len(live_nodes()) == 1)


def drain_a_member_that_was_just_placed(nodes: Nodes, saw: dict[str, Any]) -> None:
    """The request for the node is still in force when the drain begins, because this store restores at once."""
    with kv.start("placed", members=1) as store:
        store.put("a", 1)
        nodes.add("h", ADDRESSES["h"])
        kv.membership("placed").add(node=ADDRESSES["h"])
        kv.membership("placed").remove(0)
        nodes.drain("h", 110)
        eventually(lambda: ADDRESSES["h"] not in {each.address for each in live_nodes()})
        saw["placed"] = store.get("a", timeout_s=PATIENCE_S)
    kv.shutdown("placed", delete_data=True)


def restart_in_turn(saw: dict[str, Any]) -> None:
    with written_to("restarted", 3, saw) as group:
        waits_s = []
        for row in group.status():
            began_s = time.monotonic()
            kill_process(row.server_pid)
            group.membership.wait_for_all()
            waits_s.append(time.monotonic() - began_s)
        began_s = time.monotonic()
        kill_process(group.status()[0].server_pid)
        Shell("restarted").out("--timeout", str(RESTORE_S + PATIENCE_S), "restart-member", "0")
        saw["restarted"] = {"waits_s": [*waits_s, time.monotonic() - began_s]}


def main(root: Path) -> dict[str, Any]:
    saw: dict[str, Any] = {}
    nodes = Nodes(root, ("head",), forks=True, addresses=ADDRESSES)
    restart_in_turn(saw)
    drain_a_member_that_was_just_placed(nodes, saw)
    drain_beside_nodes_that_cannot_serve(nodes, saw)
    drain_the_only_member(nodes, saw)
    drain_three(nodes, saw)
    with contextlib.suppress(Exception):  # errors of Ray's own shutdown are not ours
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
