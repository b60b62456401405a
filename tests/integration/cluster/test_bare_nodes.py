"""Tests that members can run on a node where only Ray is installed, because `kv.start` ships the packages (ADR 52)."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import bare_cluster, python_without_our_packages

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow_cluster, pytest.mark.timeout(600)]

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
