"""Scenario: like followed_advice.py, for stores with a placement whose only member is lost with its disk."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Any

from raft_actors import kv
from raft_actors.cluster.caller.shutdown import NO_DATA
from tests.support.cluster.followed_advice import ADDRESSES, NAME, SHELL, advised, follow
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import PATIENCE_S


def main(root: Path) -> dict[str, Any]:
    def replace_node(old: str, new: str) -> list[str]:
        nodes.kill(old)
        commands = advised("status", "has no majority")
        nodes.add(new, ADDRESSES[new], labels)
        return commands

    saw: dict[str, Any] = {}
    labels = {"store": "here"}
    options: dict[str, Any] = {"members": 1, "placement": [labels], "start_timeout_s": PATIENCE_S}
    nodes = Nodes(root, ("head",), forks=True, addresses=ADDRESSES)
    nodes.add("a1", ADDRESSES["a1"], labels)
    kv.start(NAME, **options).close()
    saw["no archive"] = replace_node("a1", "b1")
    stopped = SHELL.run(*saw["no archive"])  # it reports the loss if an empty member already runs on the new node
    assert stopped.exit_code == 0 or f"was shut down, but with errors: {NO_DATA};" in stopped.output, stopped.output
    with kv.start(NAME, storage_path=root / "archive", **options) as store:
        store.put("key", 1, timeout_s=PATIENCE_S)
        store.flush(timeout_s=PATIENCE_S)
    saw["archive"] = replace_node("b1", "c1")
    follow(*saw["archive"], "c1")
    saw["value"] = kv.connect(NAME).get("key", timeout_s=PATIENCE_S)
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
