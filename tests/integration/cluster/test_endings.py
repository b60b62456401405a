"""Tests that a shutdown leaks no process, actor or object, and finishes in time during any injected fault."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

from raft_actors import faults, kv
from raft_actors.errors import PeerFailed
from raft_actors.faults import Faults
from raft_actors.faults.model.rules import Part
from raft_actors.network.names import NAMESPACE
from tests.support.cluster.world import (
    Load,
    actors_of,
    compact_logs,
    eventually,
    killed_in_time,
    others_of_three,
    save_snapshot,
)

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

CYCLES = 20
DEADLINE_S = 30.0
"""How long `kv.shutdown` waits for the members."""
OVERHEAD_S = 25.0
"""The additional time for stopping the keeper, the recorder and the injector, and for Ray itself."""
PATIENT_S = 20.0


def processes_of_actors() -> set[int]:
    """Returns the pids of the Ray workers that are not idle."""
    found = set()
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            title = " ".join(process.cmdline())
            if title.startswith("ray::") and not title.startswith("ray::IDLE"):
                found.add(process.pid)
    return found


def objects() -> int:
    """Returns the number of objects in the object store, from the raylet's next debug dump (every 10 s)."""
    (path,) = Path(ray._private.worker._global_node.get_session_dir_path()).glob("logs/debug_state.txt")
    asked_s = time.time()
    eventually(lambda: path.stat().st_mtime > asked_s)
    (line,) = (line for line in path.read_text().splitlines() if "num local plasma objects" in line)
    return int(line.rpartition(":")[2])


def peers_of(group: str) -> list[Any]:
    """Returns the handles of the group's peers."""
    return [ray.get_actor(name, namespace=NAMESPACE) for name in actors_of(group) if ":peer:" in name]


def start_and_shut_down(name: str, data_dir: str) -> None:
    """Starts a store, writes to it, has each member take a snapshot, and shuts the store down."""
    with kv.start(name, data_dir=data_dir) as store:
        store.put_many({f"k{number}": "x" * 10_000 for number in range(30)})
        for peer in peers_of(store.group):
            save_snapshot(peer)
    kv.shutdown(name)


@pytest.mark.catalogue
def test_repeated_starts_and_shutdowns_leak_no_process_actor_or_object(
    ray_cluster: None, group_name: str, data_dir: str
) -> None:
    start_and_shut_down(group_name, data_dir)
    eventually(lambda: not actors_of(group_name))
    processes, held = processes_of_actors(), objects()
    for _ in range(CYCLES):
        start_and_shut_down(group_name, data_dir)
        eventually(lambda: not actors_of(group_name))
    eventually(lambda: processes_of_actors() <= processes)
    eventually(lambda: objects() <= held)


def current_leader(injector: Faults) -> int:
    """Waits for a leader, and returns its id. Other members may be down from an earlier fault."""
    return eventually(lambda: [row.id for row in kv.status(injector.group).members if row.role == "leader"])[0]


def fault_each_member(injector: Faults) -> None:
    """Isolates one member, pauses the second, and kills the third."""
    injector.isolate(0)
    injector.pause(1)
    injector.kill(2, stay_down=True)


def save_snapshots(injector: Faults, *members: int) -> None:
    with kv.connect(injector.group) as client:
        compact_logs(client, *members)


def stall_snapshot_fetch(injector: Faults) -> None:
    """Leaves a lagging member stuck in the middle of fetching a snapshot."""
    behind = others_of_three(current_leader(injector))[0]
    injector.kill(behind, stay_down=True)
    save_snapshots(injector, *others_of_three(behind))
    injector.cut(None, behind, part=Part.REPLY, held=True, method="read_snapshot")
    injector.restart(behind)
    injector.wait_for_held(1, dst=behind, method="read_snapshot", timeout_s=PATIENT_S)


def damage_snapshot(injector: Faults) -> None:
    """Damages the newest snapshot of member 0."""
    save_snapshots(injector, 0)
    injector.damage(0, "snapshot")


FAULTS: dict[str, Callable[[Faults], object]] = {
    "a partition": lambda injector: injector.partition([0, "s0"], [1, 2, "s1", "s2"]),
    "a partition that holds messages": lambda injector: injector.partition([0], [1], [2], held=True),
    "hanging calls": lambda injector: (injector.isolate(current_leader(injector)), injector.long_delays()),
    "a leader that is heard and hears nobody": lambda injector: injector.cut(None, current_leader(injector)),
    "loss, delay, reordering and copies": lambda injector: (
        injector.unreliable(),
        injector.long_reordering(),
        injector.duplicate(0.5),
    ),
    "the leader stands still": lambda injector: injector.pause(current_leader(injector)),
    "all peers stand still": lambda injector: [injector.pause(member, only="peer") for member in range(3)],
    "all servers stand still": lambda injector: [injector.pause(member, only="server") for member in range(3)],
    "all are slow": lambda injector: [injector.slow(member, stop_ms=200) for member in range(3)],
    "a disk that fails": lambda injector: injector.fail_disk(current_leader(injector)),
    "all are kept down": lambda injector: injector.kill(0, 1, 2, stay_down=True),
    "all were just killed": lambda injector: injector.kill(0, 1, 2),
    "a disk that is gone": lambda injector: injector.wipe(current_leader(injector)),
    "a damaged log": lambda injector: injector.damage(current_leader(injector)),
    "a damaged snapshot": damage_snapshot,
    "a snapshot on its way": stall_snapshot_fetch,
    "a full object store": lambda injector: injector.fill_object_store(0),
    "actors that are gone": lambda injector: injector.remove_actor(current_leader(injector)),
    "one fault of each member": fault_each_member,
}


def wake_peers(injector: Faults) -> None:
    """Resumes the paused peers, which could not answer `kill()` otherwise."""
    for fault in injector.faults():
        if fault["kind"] == "pause" and fault["params"]["only"] != "server":
            injector.resume(int(fault["target"]))


def killed_in_the_middle_of(fault: str, group_name: str, data_dir: str) -> Load:
    """Asserts that each peer's `kill()` returns in time during the fault. Returns the load that ran until then."""
    with kv.start(group_name, data_dir=data_dir, faults=True) as store:
        injector = faults.connect(group_name)
        with Load(lambda label: store.put(label, 1, timeout_s=1.0)) as load, ThreadPoolExecutor() as pool:
            FAULTS[fault](injector)
            killed = partial(killed_in_time, may_be_gone=fault == "actors that are gone")
            ends = [pool.submit(eventually, partial(killed, peer)) for peer in peers_of(group_name)]
            wake_peers(injector)
            assert all(end.result() for end in ends)
        with contextlib.suppress(PeerFailed):
            kv.shutdown(group_name)
    return load


def shut_down_in_the_middle_of(fault: str, group_name: str, data_dir: str) -> dict[str, Any]:
    """Asserts that a shutdown during the fault ends in time and leaves no actor.

    Returns the store's earlier contents.
    """
    with kv.start(group_name, data_dir=data_dir, faults=True) as store:
        injector = faults.connect(group_name)
        found = dict(store.scan_iter())
        store.put("k", "v")
        FAULTS[fault](injector)
        pending = store.submit_put("k", "while it ends", timeout_s=5.0)
        began_s = time.monotonic()
        with contextlib.suppress(PeerFailed):
            kv.shutdown(group_name)
        assert time.monotonic() - began_s <= DEADLINE_S + OVERHEAD_S
        with contextlib.suppress(kv.OperationError):
            pending.result(timeout=10.0)
        assert pending.done()
    eventually(lambda: not actors_of(group_name), within_s=10.0)
    return found


@pytest.mark.catalogue
@pytest.mark.parametrize("fault", FAULTS)
def test_kill_and_shutdown_finish_in_time_during_a_fault(fault: str, group_name: str, data_dir: str) -> None:
    """Also, the writes that were acknowledged before the kill must survive it."""
    load = killed_in_the_middle_of(fault, group_name, data_dir)
    load.check(shut_down_in_the_middle_of(fault, group_name, data_dir))


def test_shutdown_finishes_in_time_while_each_member_has_a_different_fault(group_name: str, data_dir: str) -> None:
    shut_down_in_the_middle_of("one fault of each member", group_name, data_dir)
