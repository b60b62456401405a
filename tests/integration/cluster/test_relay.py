"""Tests the relay, the actor that batches the calls of a node's clients to a remote server.

On real Ray, a relay must start under load and exit when idle. Its pause or death must not lose or repeat a call.
"""

from __future__ import annotations

import socket
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

from raft_actors import kv
from raft_actors.client import ray_servers
from raft_actors.cluster.keeper.relays import Relays
from raft_actors.cluster.shipping import release
from raft_actors.common.system import native_address, remote_pid
from raft_actors.core.types import MemberId
from raft_actors.kv.cli.doctor import examine
from raft_actors.network.actors import call_with_bytes, find_actor, this_node_id
from raft_actors.network.names import server_name
from raft_actors.relay.bundles import relay_address
from raft_actors.relay.route import BUSY_PROCESSES_MIN
from tests.support.cluster.world import (
    FAST,
    PATIENCE_S,
    REPOSITORY,
    eventually,
    kill_process,
    leader_of,
    row_of,
    run_script,
)

pytestmark = pytest.mark.cluster

STARTER = """
import sys, ray
from raft_actors import kv
from tests.support.cluster.world import FAST
address, name, data_dir = sys.argv[1:]
ray.init(address=address, log_to_driver=False, logging_level="ERROR")
kv.start(name, members=1, data_dir=data_dir, config=kv.Config(raft=FAST)).close()
"""


@ray.remote(num_cpus=0, runtime_env={"env_vars": {"OF_THE_CALLER": "1"}})
class FarCaller:
    """Appends numbers to a key of its own, one call after the other, without a socket to the server."""

    def __init__(self, group: str, key: str) -> None:
        self._count = self._relayed_in_a_row = 0
        self._stop = threading.Event()
        self._failures: list[BaseException] = []
        vars(ray_servers).update(ServerLink=self._reject, call_with_bytes=self._call_ray)
        self._thread = threading.Thread(target=self._run, args=(kv.connect(group, timeout_s=PATIENCE_S), key))
        self._thread.start()

    def _reject(self, address: str) -> None:
        raise ConnectionRefusedError(address)

    def _call_ray(self, *arguments: Any) -> Any:
        self._relayed_in_a_row = -1
        return call_with_bytes(*arguments)

    def _run(self, store: kv.Client, key: str) -> None:
        try:
            while not self._stop.is_set():
                store.append(key, f"{self._count} ")
                self._count += 1
                self._relayed_in_a_row += 1
        except BaseException as failure:
            self._failures.append(failure)

    def progress(self) -> Counter[str]:
        assert not self._failures, self._failures
        return Counter(done=self._count, relayed_in_a_row=self._relayed_in_a_row)

    def stop(self) -> int:
        self._stop.set()
        self._thread.join(PATIENCE_S)
        return self.progress()["done"]


def server_of(group: str) -> Any:
    return find_actor(server_name(group, MemberId(0)))


def relay_of(group: str) -> psutil.Process | None:
    """Returns the relay's process on this node, if one runs."""
    address = relay_address(ray.get(server_of(group).client_address.remote(), timeout=PATIENCE_S))
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        return psutil.Process(remote_pid(probe)) if probe.connect_ex(native_address(address)) == 0 else None


def least(callers: list[Any], measure: str) -> int:
    rows: list[Counter[str]] = ray.get([caller.progress.remote() for caller in callers], timeout=PATIENCE_S)
    return min(row[measure] for row in rows)


def relay_in_use(group: str, callers: list[Any]) -> psutil.Process:
    relay = eventually(lambda: relay_of(group))
    assert relay is not None
    eventually(lambda: least(callers, "relayed_in_a_row") >= 10)
    return relay


def require_each_once(group: str, callers: list[Any]) -> None:
    counts = ray.get([caller.stop.remote() for caller in callers], timeout=PATIENCE_S)
    with kv.connect(group, timeout_s=PATIENCE_S) as store:
        for number, count in enumerate(counts):
            assert store.get(f"key-{number}") == "".join(f"{each} " for each in range(count))


@pytest.mark.long
def test_a_paused_or_killed_relay_loses_and_repeats_no_call(group_name: str, data_dir: str, tmp_path: Path) -> None:
    """The relay starts after the store's job has ended, inherits nothing from callers, and ends with the store."""
    (tmp_path / "starter.py").write_text(STARTER)
    address = ray.get_runtime_context().gcs_address
    run_script(tmp_path / "starter.py", address, group_name, data_dir, environment={"PYTHONPATH": str(REPOSITORY)})
    callers = [FarCaller.remote(group_name, f"key-{number}") for number in range(BUSY_PROCESSES_MIN)]  # type: ignore[attr-defined]

    first = relay_in_use(group_name, callers)
    assert "OF_THE_CALLER" not in first.environ()
    assert examine(group_name, PATIENCE_S).nodes[0]["relay"] == "runs"

    first.suspend()
    try:
        eventually(lambda: least(callers, "relayed_in_a_row") <= 0)
        done = least(callers, "done")
        eventually(lambda: least(callers, "done") >= done + 20)
    finally:
        first.resume()  # it now passes on calls that were retried long ago
    assert relay_in_use(group_name, callers) == first

    kill_process(first.pid)
    second = relay_in_use(group_name, callers)

    require_each_once(group_name, callers)
    kv.shutdown(group_name)
    second.wait(15.0)  # sooner than it would end by itself


@pytest.mark.long
@pytest.mark.slow_cluster
def test_a_burst_of_callers_returns_to_its_relay_after_the_leaders_death(group_name: str, data_dir: str) -> None:
    kv.start(group_name, data_dir=data_dir, config=kv.Config(raft=FAST)).close()
    callers = [FarCaller.remote(group_name, f"key-{number}") for number in range(BUSY_PROCESSES_MIN)]  # type: ignore[attr-defined]
    eventually(lambda: least(callers, "relayed_in_a_row") >= 10)
    leader = row_of(group_name, leader_of(group_name))
    kill_process(leader.pid, leader.server_pid)
    done = least(callers, "done")
    eventually(lambda: 10 <= least(callers, "relayed_in_a_row") < least(callers, "done") - done)
    require_each_once(group_name, callers)


def test_a_relay_without_calls_exits(group_name: str, data_dir: str) -> None:
    kv.start(group_name, members=1, data_dir=data_dir, config=kv.Config(raft=FAST)).close()
    relays = Relays(group_name, release.upload(), idle_s=1.0)

    def start() -> psutil.Process | None:
        relays.start(this_node_id(), server_of(group_name))
        return relay_of(group_name)

    relay = eventually(start)
    assert relay is not None
    relay.wait(PATIENCE_S)
    eventually(lambda: not relays.nodes())
