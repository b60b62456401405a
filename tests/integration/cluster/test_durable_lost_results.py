"""Tests that a durable actor's call takes effect once, although Ray runs it again to rebuild a lost result."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import bare_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow_cluster, pytest.mark.timeout(600)]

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
[raylet] = map(psutil.Process, set(ray.get([source.raylet.remote() for source in sources.values()])))
for process in [*raylet.children(recursive=True), raylet]:
    process.kill()
for name, source in sources.items():
    report(**{name: [*map(outcome, results.pop(name)), outcome(source.take.remote(0))]})
"""


@pytest.mark.usefixtures("a_real_disk")
def test_a_rebuilt_result_is_the_stored_one_or_an_error_that_says_why(tmp_path: Path) -> None:
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        cluster.add("a", sys.executable)
        assert cluster.run(LOSE_THE_NODE) == {
            "default": [*[None] * 9, *range(10, 25), 0, None, 29],
            "advised": [*range(1, 25), 0, None, 29],
            "forgetful": [*[None] * 24, 0, None, 29],
        }
