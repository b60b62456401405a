"""Tests that members and durable actors can run on a node where only Ray is installed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import bare_cluster, python_without_our_packages

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(600)]

ON_A_LONE_HEAD = """
kv.start("early", members=1, start_timeout_s=None).put("k", 1, timeout_s=None)
report(paths=[each.get("PYTHONPATH", "") for each in variables_of_members("early")])
"""
IN_A_JOB = """
kv.start("x", members=1, placement=[{"rack": "head"}], start_timeout_s=None).put("k", 2, timeout_s=None)
report(variables=variables_of_members("x"))
"""
AFTER_THE_JOB = """
for name in ("early", "x"):
    kv.membership(name).add(node="rack=a", timeout_s=200)
    report(**{name: [[row.node, row.state] for row in kv.status(name, timeout_s=60).members]})
    kv.shutdown(name, delete_data=True)
"""


@pytest.mark.usefixtures("a_real_disk")
def test_members_run_on_a_worker_that_has_only_ray(tmp_path: Path) -> None:
    bare = python_without_our_packages(tmp_path / "bare")
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        assert "py_modules" not in str(cluster.run(ON_A_LONE_HEAD)["paths"]), "every node has the package"

        cluster.add("a", bare)
        members = cluster.run(IN_A_JOB, {"env_vars": {"OF_THE_JOB": "1"}})["variables"]
        assert [("py_modules" in each["PYTHONPATH"], "OF_THE_JOB" in each) for each in members] == [(True, False)] * 2

        both = [["127.0.0.10", "running"], ["127.0.0.11", "running"]]
        assert cluster.run(AFTER_THE_JOB) == {"early": both, "x": both}
        assert list((tmp_path / "a").glob("*/*")) == [], "a driver without an environment has deleted the data there"


START = 'store = kv.start(members=1, placement=[{"rack": "head"}], start_timeout_s=None)\n'
TRACKER = """
@ray.remote
@kv.durable
class Tracker:
    def __init__(self):
        self.done = []

    def finish(self, task):
        self.done.append(task)
        return self.done

    def fail(self):
        raise KeyError(self.finish("failed"))

    def ask_a_child(self):
        child = Tracker.options(label_selector={"rack": "a"}).remote()
        return ray.get(child.finish.remote("child"))

    def pid(self):
        return psutil.Process().pid
"""
BEFORE_THE_WORKER_JOINS = """
Tracker.options(name="tracker", namespace="app", lifetime="detached", label_selector={"rack": "a"}).remote()
"""
FROM_THE_WORKER = """
@ray.remote(label_selector={"rack": "a"})
def use():
    tracker = ray.get_actor("tracker", "app")
    ray.wait([tracker.finish.remote("a"), tracker.fail.options(retry_exceptions=True).remote()], num_returns=2)
    psutil.Process(ray.get(tracker.pid.remote())).kill()
    return ray.get([tracker.finish.remote("b"), tracker.ask_a_child.remote()])

report(answers=ray.get(use.remote()), states=len(kv.list_durable(kv.connect(timeout_s=None))))
kv.shutdown()
"""
ON_THE_NEXT_CLUSTER = """
import time
tracker = Tracker.remote()
ray.get(tracker.pid.remote())
while len(states := kv.list_durable(kv.connect(timeout_s=None))) > 2:
    time.sleep(0.1)
report(keys=[state.key.replace(tracker._actor_id.hex(), "new") for state in states])
"""


@pytest.mark.usefixtures("a_real_disk")
def test_a_durable_actor_runs_on_a_later_worker_and_the_next_cluster_cleans_up(tmp_path: Path) -> None:
    bare = python_without_our_packages(tmp_path / "bare")
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        cluster.run(START)
        cluster.run(TRACKER + BEFORE_THE_WORKER_JOINS)
        cluster.add("a", bare)
        assert cluster.run(FROM_THE_WORKER) == {"answers": [["a", "failed", "b"], ["child"]], "states": 2}
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        assert cluster.run(START + TRACKER + ON_THE_NEXT_CLUSTER) == {"keys": [".unnamed/new", "app/tracker"]}
