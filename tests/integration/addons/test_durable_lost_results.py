"""Tests that a durable actor's call takes effect once, although Ray runs it again to rebuild a lost result."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import bare_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(600)]

KILL_NODE = """
import contextlib

def kill_node(raylet_pid):
    raylet = psutil.Process(raylet_pid)
    for process in [*raylet.children(recursive=True), raylet]:
        with contextlib.suppress(psutil.NoSuchProcess):  # the raylet and its workers may exit once a child is killed
            process.kill()
"""

LOSE_THE_NODE = """
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

kv.start(members=1, placement=[{"rack": "head"}], start_timeout_s=None)
[node] = [each["NodeID"] for each in ray.nodes() if each["Labels"]["rack"] == "a"]

def create(**settings):
    @ray.remote(num_cpus=0.1, scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=True))
    @kv.durable(**settings)
    class Source:
        def __init__(self):
            self.count = 0

        def take(self, size_bytes):
            self.count += 1
            return self.count, bytes(size_bytes)

        def stream(self):
            yield 0, b""
            yield self.take(2**20)

        def raylet(self):
            assert ray.get_runtime_context().get_node_id() == node
            return next(each.pid for each in psutil.Process().parents() if each.name() == "raylet")

    return Source.remote()

def outcome(result):
    try:
        return ray.get(result)[0]
    except kv.Interrupted as error:
        assert "reconstruction" in str(error) and "raise keep_bytes" in str(error)
        return None
    except ray.exceptions.RayError as error:  # the repeat of a stream has another number of items
        assert type(error).__name__ == "StreamingGeneratorReplayInconsistentError", error
        return None

sources = {"default": create(), "advised": create(keep_bytes=32 * 2**20), "forgetful": create(keep_calls=1)}
results = {name: [source.take.remote(2**20) for _ in range(24)] for name, source in sources.items()}
for name, source in sources.items():
    results[name] += source.stream.remote()
ray.get([source.take.remote(0) for source in sources.values() for _ in range(3)])
[pid] = set(ray.get([source.raylet.remote() for source in sources.values()]))
kill_node(pid)
for name, source in sources.items():
    report(**{name: [*map(outcome, results.pop(name)), outcome(source.take.remote(0))]})
"""

LOSE_THE_HOST = """
import time

kv.start(members=1, placement=[{"rack": "head"}], start_timeout_s=None)

@kv.durable
class Source:
    def __init__(self, _):
        self.count = 0

    def take(self, size_bytes):
        self.count += 1
        return self.count, bytes(size_bytes)

    @kv.once(by="order")
    def take_once(self, order):
        return self.take(40_000)

    def raylet(self):
        return next(x.pid for x in psutil.Process().parents() if x.name() == "raylet")

source = kv.entities(Source, "sources", hosts=1, ray_actor_options={"label_selector": {"rack": "!head"}})["ann"]
pid = ray.get(source.raylet.remote())
large = source.take.remote(10**6)
ray.get([source.take.remote(40_000), source.take_once.remote("order")])
before = (store := kv.connect()).quota().state_bytes
time.sleep(120)
freed_kb = round(before - store.quota().state_bytes, -4) // 1000
kill_node(pid)
results = ray.get([large, source.take_once.remote("order"), source.take.remote(0)])
report(freed_kb=freed_kb, results=[[count, len(data)] for count, data in results])
"""


@pytest.mark.usefixtures("a_real_disk")
def test_after_two_minutes_an_entity_still_has_a_large_result_and_that_of_a_once_call(tmp_path: Path) -> None:
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        cluster.add("a", sys.executable)
        cluster.add("b", sys.executable)
        found = cluster.run(KILL_NODE + LOSE_THE_HOST)
        assert found == {"freed_kb": 40, "results": [[1, 10**6], [3, 40_000], [4, 0]]}


@pytest.mark.usefixtures("a_real_disk")
def test_a_rebuilt_result_is_the_stored_one_or_an_error_that_says_why(tmp_path: Path) -> None:
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        cluster.add("a", sys.executable)
        assert cluster.run(KILL_NODE + LOSE_THE_NODE) == {
            "default": [*[None] * 9, *range(10, 25), 0, None, 29],
            "advised": [*range(1, 25), 0, None, 29],
            "forgetful": [*[None] * 24, 0, None, 29],
        }
