"""A job that `ray job stop` ends, and a driver on Ray Client (ray://), flush their store's archive."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import survey
from tests.support.cluster.bare_nodes import PREAMBLE, bare_cluster
from tests.support.cluster.world import eventually

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1800)]

JOB = """
import pathlib, time

ray.init()
archive = kv.ArchiveConfig(upload_every_s=3600)
store = kv.start("x", members=1, storage_path=sys.argv[1], archive=archive, start_timeout_s=400)
store.put("a", 1, timeout_s=60)
pathlib.Path(sys.argv[2]).touch()
time.sleep(1000)  # the job is stopped here
"""
ON_RAY_CLIENT = """
ray.init(sys.argv[1])
store = kv.connect("x", connect_timeout_s=200, timeout_s=60)
ray.get(ray.remote(lambda store: store.put("a", 2)).remote(store))
"""
COMMIT_INDEX = 'report(index=kv.status("x", timeout_s=60).members[0].commit_index)'


def test_a_stopped_job_and_a_driver_on_ray_client_flush(tmp_path: Path) -> None:
    def archived_index() -> int:
        return complete(survey(open_bucket(str(tmp_path / "archive" / "x"), None))).newest.last.index

    (script := tmp_path / "job.py").write_text(PREAMBLE + JOB)
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable, dashboard=True, ray_client=True)
        job = sys.executable, "-m", "ray.scripts.scripts", "job"
        address = f"--address=http://127.0.0.1:{cluster.dashboard_port}"
        entrypoint = sys.executable, script, tmp_path / "archive", tmp_path / "written"
        cluster.command(*job, "submit", address, "--no-wait", "--submission-id=one", "--", *entrypoint)
        eventually((tmp_path / "written").exists)
        cluster.command(*job, "stop", address, "one")
        index = cluster.run(COMMIT_INDEX)["index"]
        eventually(lambda: archived_index() >= index)

        cluster.command(sys.executable, "-c", PREAMBLE + ON_RAY_CLIENT, f"ray://127.0.0.10:{cluster.client_port}")
        assert archived_index() > index
