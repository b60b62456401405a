"""Scenario: a store under load starts on a lone head, and worker nodes join, drain and die.

test_changing_nodes.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Any, Final

import pytest
import ray

from raft_actors import kv
from raft_actors.client.discovery import group_options
from raft_actors.cluster.caller.spreading import shared_machine
from raft_actors.cluster.nodes import live_nodes, state_of
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST, PATIENCE_S, Load, all_running, eventually, keeper_of

NAME: Final = "changing"
ADDRESSES: Final = {name: f"127.0.0.{number}" for number, name in enumerate([*"abcdef", "head"], start=2)}
MACHINES: Final = {address: name for name, address in ADDRESSES.items()}


def machines() -> list[str]:
    """The machine of each member, if the store has exactly three slots and all of them have a running voter."""
    slots, running = kv.membership(NAME).list(), all_running(NAME)
    is_whole = [slot.is_ for slot in slots] == ["voter"] * 3 and len(running) == 3
    return sorted(MACHINES[member.node or ""] for member in running) if is_whole else []


def await_machines(*wanted: str) -> None:
    def are_there() -> bool:
        if (found := machines()) != sorted(wanted):
            raise ValueError(f"the members are on {found}, not on {wanted}: {kv.status(NAME).rows()}")
        return True

    eventually(are_there)


def await_stopped(*names: str) -> None:
    """A drained node stops by itself once no actor runs on it."""
    eventually(lambda: not {MACHINES[node.address] for node in live_nodes()} & {*names})


def risk() -> str | None:
    return shared_machine(NAME, kv.status(NAME).members, live_nodes())


def replace_after_s() -> float | None:
    return group_options(NAME, PATIENCE_S)["replace_after_s"]


def change_nodes(nodes: Nodes, saw: dict[str, Any]) -> None:
    saw["risk on a lone head"] = risk()
    for name in "abc":
        nodes.add(name, ADDRESSES[name], labels={"ray.io/market-type": "spot"} if name == "a" else {})
    saw["risk with free workers"] = risk()
    saw["machines that rebalance returns"] = kv.membership(NAME).rebalance()
    saw["after rebalance"] = eventually(machines)
    saw["risk after rebalance"] = risk()

    # One machine is free, and the head has a voter. So one member moves, and the other one has nowhere to go.
    kv.membership(NAME).move_leader(next(row.id for row in kv.status(NAME).members if row.node == ADDRESSES["b"]))
    for name in "bc":
        nodes.drain(name, notice_s=None)  # with a distant deadline, a member would wait for a new machine
    await_stopped(*"bc")
    saw["running after two drains"] = sorted(
        MACHINES[row.node or ""] for row in kv.status(NAME).members if row.state == "running"
    )

    with pytest.raises(kv.ConfigError, match="recover_after_s applies only to a store with an archive"):
        kv.start(NAME, recover_after_s=60)
    kv.start(NAME, replace_after_s=5).close()
    ray.kill(keeper_of(NAME), no_restart=False)
    kv.start(NAME).close()
    saw["setting of the next keeper"] = replace_after_s()
    nodes.add("d", ADDRESSES["d"])
    await_machines("head", "a", "d")

    # No machine is free, and the drains would take the majority: a second member joins the head, and leaves it later.
    kv.start(NAME, replace_after_s=6).close()
    for name in "ad":
        nodes.drain(name, notice_s=None)
    await_stopped(*"ad")
    saw["running without workers"] = [
        MACHINES[row.node or ""] for row in kv.status(NAME).members if row.state == "running"
    ]
    for name in "ef":
        nodes.add(name, ADDRESSES[name])
    await_machines("head", "e", "f")
    saw["changed setting"] = replace_after_s()
    keeper = state_of(keeper_of(NAME))
    saw["keeper"] = [MACHINES[node.address] for node in live_nodes() if keeper and node.node_id == keeper.node_id]


def main(root: Path) -> dict[str, Any]:
    saw: dict[str, Any] = {}
    nodes = Nodes(root, ("head",), forks=True, addresses=ADDRESSES)
    with kv.start(NAME, config=kv.Config(raft=FAST)) as store:
        with Load(lambda label: store.counter(f"count/{label}").add(timeout_s=PATIENCE_S), threads=1) as load:
            change_nodes(nodes, saw)
            load.wait_for_more()
        load.check({label: store.counter(f"count/{label}").get() for label in load.acknowledged})
        saw["failed writes"] = [*load.unknown, *load.not_done]
    kv.shutdown(NAME)
    with kv.start(NAME) as store:
        saw["resumed"] = [store.began, eventually(machines), replace_after_s()]
    kv.shutdown(NAME)
    with contextlib.suppress(Exception):  # errors of Ray's own shutdown are not ours
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
