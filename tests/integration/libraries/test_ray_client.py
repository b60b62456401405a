"""A driver on Ray Client (ray://) runs a store, on a node with the package and on a node with only Ray."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from raft_actors import analysis
from tests.support.cluster.bare_nodes import PREAMBLE, BareCluster, bare_cluster, python_without_our_packages, reported

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1800)]

START = """
import logging.handlers
from ray.experimental.internal_kv import _internal_kv_list

ray.init(ADDRESS)
logging.getLogger("raft_actors").addHandler(log := logging.handlers.BufferingHandler(100))
lines = []
store = kv.start("x", members=1, record_dir=RUNS, start_timeout_s=400, on_progress=lines.append)
assert "starting members: 0 of 1 ready" in lines, lines
assert kv.start("x", config=kv.Config(limits=kv.Limits(state_bytes_max=10**7))).began == "running"
assert any("keeps its quota" in record.getMessage() for record in log.buffer), log.buffer
try:
    kv.connect()
except kv.errors.UnknownStore as error:
    report(unknown=str(error).partition(":")[0])
report(began=store.began, quorum=kv.status("x", timeout_s=60).has_quorum)
try:
    kv.status("x", timeout_s=0)
except kv.errors.Timeout as error:
    assert error.outcome == "not_done"
report(keys=len(_internal_kv_list("ray-client", namespace="raft_actors")))
ray.shutdown()
"""
USE = """
import asyncio, cloudpickle, raft_actors, xxhash

folders = [*raft_actors.__path__, *cloudpickle.__path__, *xxhash.__path__]
ray.init(ADDRESS, runtime_env={"py_modules": folders} if IS_BARE else None)
store = kv.connect("x", timeout_s=60, label="laptop")
for call in (
    lambda: store.put("k", 0),
    lambda: store.submit_get("k").result(),
    lambda: asyncio.run(store.aio.get("k")),
    lambda: store.lock("l").acquire(),
    lambda: store.queue("q").claim(),
    lambda: store.transact(lambda transaction: transaction.get("k")),
    lambda: next(iter(store.watch("k"))),
    lambda: kv.membership("x").list(),
):
    try:
        raise AssertionError(call())
    except kv.errors.UnsupportedEnvironment as error:
        assert "make this call in a task or an actor" in str(error)

@ray.remote
def write(store, queue):
    with store:
        store.put("k", 1)
        queue.put("job")

@ray.remote
@kv.durable(store="x")
class Reader:
    def read(self, store):
        self.value = store.get("k")

    def last(self):
        return self.value

ray.get(write.remote(store, store.queue("q")))
reader = Reader.remote()
ray.get(reader.read.remote(store))
ray.kill(reader, no_restart=False)
report(value=ray.get(reader.last.remote()))
ray.shutdown()
"""
STOP = """
ray.init(ADDRESS)
kv.shutdown("x", delete_data=True)

class Empty:
    def apply(self, *_): return b""
    def query(self, *_): return b""
    def snapshot(self, *_): return iter(())
    def restore(self, *_): pass

assert raft_actors.start("y", Empty, members=1, start_timeout_s=400).began == "created"
group = raft_actors.connect("y")
assert [member.id for member in group.status()] == [0]
group.shutdown(delete_data=True)
report(actors=ray.util.list_named_actors(all_namespaces=True))
"""


def run(cluster: BareCluster, script: str, **constants: object) -> dict[str, object]:
    constants["ADDRESS"] = f"ray://127.0.0.10:{cluster.client_port}"
    return reported(cluster.command(sys.executable, "-c", f"{PREAMBLE}globals().update({constants!r})\n{script}"))


@pytest.mark.parametrize("is_bare", [True, False], ids=["only Ray", "with the package"])
def test_a_driver_starts_a_store_and_passes_its_client_on(is_bare: bool, tmp_path: Path) -> None:
    with bare_cluster(tmp_path) as cluster:
        python = python_without_our_packages(tmp_path / "bare") if is_bare else sys.executable
        cluster.add("head", python, ray_client=True)
        assert run(cluster, START, RUNS=str(tmp_path / "runs")) == {
            "began": "created",
            "quorum": True,
            "unknown": "no store 'default' runs on this Ray cluster, but the store 'x' does",
            "keys": 0,
        }
        assert run(cluster, USE + STOP, IS_BARE=is_bare) == {"value": 1, "actors": []}
    assert not (tmp_path / "head" / "x" / "0").exists()
    (recorded,) = (tmp_path / "runs").iterdir()
    assert "put" in {*analysis.load_run(recorded).ops.query("client == 'laptop'").op}, "the task's copy has recorded"
