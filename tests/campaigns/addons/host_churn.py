"""Runs the hosts of entities under Ray's autoscaler, with calls and streams under way: `make campaign NAME=host-churn`.

The cluster has a head without CPUs, two workers for the store, and GPU workers on demand. No call may fail.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.collection_keys import hosts_in
from raft_actors.addons.durable_actors.entities.placement import node_of
from tests.support.cluster.isolated_cluster import ADDRESS, Cluster, NodeType, run_isolated, why_impossible
from tests.support.cluster.machines import HEAD
from tests.support.cluster.world import PATIENCE_S, Load, eventually

STORE: Final = "hosts"
IDS: Final = "abcdef"
IDLE_S: Final = 20.0
NOTICE_S: Final = 60.0
STREAM_S: Final = 18
"""A stream has an item a second. Two streams and the launch of a GPU worker fit into the notice."""
_BEGAN_S: Final = time.monotonic()


@kv.durable(store=STORE)
class SyncJournal:
    def __init__(self, name: str) -> None:
        self.lines: list[str] = []

    def add(self, line: str) -> None:
        self.lines.append(line)

    def read(self) -> list[str]:
        return self.lines

    def gpus(self) -> str:
        return os.environ["CUDA_VISIBLE_DEVICES"]

    def count(self, seconds: int) -> Iterator[int]:
        for second in range(seconds):
            time.sleep(1)  # the stream's work
            yield second


class AsyncJournal(SyncJournal):
    async def count(self, seconds: int) -> AsyncIterator[int]:  # type: ignore[override]
        for second in range(seconds):
            await asyncio.sleep(1)
            yield second


def deploy() -> None:
    """Runs as a job of its own, so that the hosts relocate after the end of the job that has started them."""
    ray.init(address=ADDRESS, logging_level="ERROR")
    kv.entities(SyncJournal, "sync")
    kv.entities(AsyncJournal, "async")


def report(text: str) -> None:
    print(f"host-churn: {time.monotonic() - _BEGAN_S:4.0f} s: {text}", file=sys.stderr, flush=True)


@contextmanager
def under_load(*names: str) -> Iterator[None]:
    """Calls and streams during the block. Then checks that none has failed, and that each call has applied once."""

    def add(journals: Any, label: str) -> None:
        ray.get(journals[IDS[int(label) % len(IDS)]].add.remote(label), timeout=PATIENCE_S)

    def stream(journal: Any, seconds: int, label: str) -> None:
        assert [ray.get(item) for item in journal.count.remote(seconds)] == list(range(seconds))
        ray.get(journal.add.remote(label), timeout=PATIENCE_S)

    def reporting(operation: Callable[[str], object], label: str) -> None:
        began_s = time.monotonic()
        try:
            operation(label)
        except Exception as failure:
            report(f"a call from {began_s - _BEGAN_S:.0f} s has failed: {failure!r:.200}")
            raise
        took_s.append(time.monotonic() - began_s)
        if took_s[-1] > NOTICE_S / 2:
            report(f"a call from {began_s - _BEGAN_S:.0f} s took {took_s[-1]:.0f} s: {getattr(operation, 'args', ())}")

    took_s: list[float] = []
    collections = [kv.types.Entities(STORE, name) for name in names]
    operations: list[Callable[[str], object]] = [partial(add, journals) for journals in collections]
    for journals in collections:  # the long streams keep their entities in a replaced host
        operations += [partial(stream, journals[f"long {each}"], STREAM_S) for each in IDS[:3]]
        operations.append(partial(stream, journals["long a" if journals.name != "sync" else "short"], 2))
    with Load(*(partial(reporting, each) for each in operations)) as load:
        yield
        load.wait_for_more_of_each(1)
    assert not load.unknown + load.not_done, f"{len(load.unknown + load.not_done)} calls have failed"
    lines = Counter[str]()
    for journals in collections:
        for entity_id in journals.ids():
            lines.update(ray.get(journals[entity_id].read.remote()))
            journals.delete(entity_id)
    load.check(lines)
    assert max(took_s) < NOTICE_S / 2, "a call has stalled, or the machine is too busy for this campaign"
    report(f"{len(took_s):,} calls and streams of up to {max(took_s):.0f} s: none has failed or applied twice")


class Scenario:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def hosts(self, name: str) -> list[str | None]:
        """Returns the addresses of the present hosts; None for one that is not alive."""
        route = kv.types.Entities(STORE, name)._route
        addresses = {node_id: address for address, node_id in self._cluster.live_nodes().items()}
        plan = route.plan(is_fresh=True)
        return [addresses.get(node_of(route.find(host)) or "") for host in hosts_in(plan.generations[-1])]

    def gpu_workers(self, *, with_ended: bool = False) -> set[str]:
        nodes = [node for node in ray.nodes() if node["Alive"] or with_ended]
        return {node["NodeManagerAddress"] for node in nodes if "gpu" in node["Labels"]}

    def members_workers(self) -> set[str | None]:
        return {member.node for member in kv.status(STORE).members} - {HEAD}

    def wait_for_whole_store(self) -> None:
        eventually(lambda: len(self.members_workers() & self._cluster.live_nodes().keys()) == 2, 3 * PATIENCE_S)

    def drain(self, address: str | None, *names: str) -> None:
        assert address is not None
        began_s = time.monotonic()
        with ThreadPoolExecutor() as pool:
            drained = pool.submit(self._cluster.drain, address, notice_s=NOTICE_S)
            eventually(lambda: not any({address, None} & set(self.hosts(name)) for name in names), NOTICE_S)
            report(f"{time.monotonic() - began_s:.0f} s after the notice for {address}, new hosts serve: {names}")
        drained.result()

    def run(self) -> None:
        worker = NodeType(min_workers=2, max_workers=3)
        gpu = NodeType(min_workers=0, max_workers=3, resources={"GPU": 1}, labels={"gpu": "yes"})
        self._cluster.start_head(autoscale={"worker": worker, "gpu": gpu}, idle_timeout_s=IDLE_S)
        kv.start(STORE, start_timeout_s=PATIENCE_S).close()

        # The task keeps its GPU worker up until the hosts have been placed.
        task = ray.remote(num_gpus=1, num_cpus=0)(lambda: time.sleep(3600)).remote()
        eventually(self.gpu_workers)
        subprocess.run([sys.executable, "-c", f"from {__spec__.name} import deploy; deploy()"], check=True)
        ray.cancel(task, force=True)
        for name in ("sync", "async"):
            assert set(self.hosts(name)) == self.members_workers(), (self.hosts(name), self.members_workers())
        with under_load("sync", "async"):
            eventually(lambda: not self.gpu_workers(), IDLE_S + PATIENCE_S)
            report("the hosts run on the members' two workers, and the idle GPU worker is removed")
            for _ in range(2):
                self.drain(self.hosts("async")[0], "sync", "async")
                self.wait_for_whole_store()
        kv.types.Entities(STORE, "async").stop()

        self._cluster.kill(str(self.hosts("sync")[0]))
        self.wait_for_whole_store()
        eventually(lambda: set(self.hosts("sync")) <= self.members_workers(), 2 * PATIENCE_S)
        report("after a worker was killed, the hosts run on the members' workers again")
        kv.types.Entities(STORE, "sync").stop()

        on_gpu = kv.entities(AsyncJournal, "gpu", hosts=1, ray_actor_options={"num_gpus": 1})
        assert (set(self.hosts("gpu")), ray.get(on_gpu["a"].gpus.remote())) == (self.gpu_workers(), "0")
        report("a host with num_gpus=1 has brought a GPU worker up")
        with under_load("gpu"):
            self.drain(self.hosts("gpu")[0], "gpu")
        assert len(self.gpu_workers(with_ended=True)) == 3, "the replaced host must not bring another GPU worker up"


if __name__ == "__main__":
    if sys.argv[1:] == ["inside"]:
        ray._private.worker.print_to_stdstream = lambda *_, **__: None  # Ray's long reports of each lost node
        Scenario(Cluster.inside()).run()
        report("passed")
    elif problem := why_impossible():
        print(f"the cluster cannot run here: {problem}", file=sys.stderr)
        sys.exit(2)
    else:
        sys.exit(run_isolated("-m", __spec__.name, "inside"))
