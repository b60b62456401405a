"""Scenario: Ray's memory monitor finds its node nearly full, and kills a store's actors.

test_memory_pressure.py runs this script and checks the JSON that it prints. The script has its own mount namespace, in
which the cgroup that Ray reads is an ordinary folder, so it can fake the memory use.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

from raft_actors import faults, kv
from raft_actors.network.actors import actor_names
from raft_actors.network.names import faults_name, recorder_name
from tests.support.cluster.shell import Shell
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import FAST, all_running, eventually

NAME: Final = "pressed"
LAB: Final = "lab"
CGROUP: Final = Path("/sys/fs/cgroup")
LIMIT_BYTES: Final = 2 * 10**9
"""Ray ignores a limit above the machine's memory."""
TIMEOUT_S: Final = 3


def use(share: float) -> None:
    (CGROUP / "next").write_text(f"{int(share * LIMIT_BYTES)}\n")
    (CGROUP / "next").replace(CGROUP / "memory.current")


def peak_beside_an_experiment(nodes: Nodes, runs: Path) -> dict[str, Any]:
    """The injector and the recorder are killed. The members survive on nodes without a monitor."""
    os.environ["RAY_memory_monitor_refresh_ms"] = "0"  # noqa: SIM112 - Ray's spelling
    for rack in "bc":
        nodes.add(rack)
    placement = [{"rack": rack} for rack in "bc"]
    store = kv.start(LAB, members=2, placement=placement, faults=True, record_dir=str(runs), start_timeout_s=None)
    faults.connect(LAB, timeout_s=60).partition([0], [1])
    use(0.96)
    eventually(lambda: {faults_name(LAB), recorder_name(LAB)}.isdisjoint(actor_names()), 60)
    use(0.1)
    store.put("healed", 1, timeout_s=60)
    saw: dict[str, Any] = {"subscribers": faults.connect(LAB, timeout_s=60).subscribers()}
    for command in ("status", "doctor", "shutdown"):
        result = Shell(LAB).run(command)
        saw[command] = {"code": result.exit_code, "text": result.stderr}
    return saw | {"run": str(*runs.iterdir())}


def main(root: Path) -> dict[str, Any]:
    (CGROUP / "memory.max").write_text(f"{LIMIT_BYTES}\n")
    (CGROUP / "memory.stat").write_text("anon 0\ninactive_file 0\nactive_file 0\nshmem 0\n")
    use(0.1)
    nodes = Nodes(root, ("a",), forks=True)
    try:
        store = kv.start(NAME, members=1, config=kv.Config(raft=FAST), start_timeout_s=None)
        store.put("kept", 1, timeout_s=None)
        saw: dict[str, Any] = {"before": kv.status(NAME).members[0].memory_kill}
        use(0.96)
        eventually(lambda: (row := kv.status(NAME, timeout_s=1).members[0]).memory_kill and row.keeper_failure, 60)
        for command in ("status", "doctor"):
            began_s = time.monotonic()
            result = Shell(NAME).run(command, "--timeout", str(TIMEOUT_S))
            saw[command] = {"seconds": time.monotonic() - began_s, "code": result.exit_code, "text": result.stderr}
        use(0.1)
        saw["afterwards"] = eventually(lambda: all_running(NAME))[0].memory_kill
        saw["kept"] = store.get("kept", timeout_s=60)
        kv.shutdown(NAME)
        return saw | {"experiment": peak_beside_an_experiment(nodes, root / "runs")}
    finally:
        nodes.close()


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
