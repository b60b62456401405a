"""Tests a store whose package comes from a submitted job, on nodes that have only Ray.

The test needs a package index.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import venv
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
import ray
import xxhash

from tests.support.cluster.bare_nodes import PREAMBLE, BareCluster, bare_cluster, reported
from tests.support.cluster.world import REPOSITORY

pytestmark = [pytest.mark.libraries, pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(1800)]

FIRST_JOB = """
import raft_actors, machines
ray.init()
kv.start("x", start_timeout_s=400).put("k", 1, timeout_s=60)
raft_actors.start("own", machines.Constant, members=1, start_timeout_s=400)
report(variables=variables_of_members("x"))
"""
MACHINES = """
class Constant:
    def apply(self, index, command): return b"applied"
    def query(self, request): return b""
    def snapshot(self): yield b""
    def restore(self, chunks): list(chunks)
"""
LATER_JOB = """
import raft_actors, time
ray.init()
for name in ("x", "own"):
    ray.kill(ray.get_actor(f"raft:{name}:keeper", namespace="raft_actors"), no_restart=False)
for pid in [pid for name in ("x", "own") for row in kv.status(name).members for pid in (row.pid, row.server_pid)]:
    psutil.Process(pid).kill()
store = kv.start("x", start_timeout_s=200)
report(began=store.began, value=store.get("k", timeout_s=60))
report(applied=raft_actors.connect("own").submit(b"", timeout_s=60).decode())
# The start has waited for a majority only, and a replacement needs both other members.
while not all(row.state == "running" and row.leader is not None for row in kv.status("x").members):
    time.sleep(0.5)
kv.membership("x").replace(1, node="rack=late", timeout_s=200)
report(nodes=[row.node for row in kv.status("x").members])
"""
WITH_A_SLOW_INDEX = """
import http.server, threading, time, zipfile

with zipfile.ZipFile("slow-1-py3-none-any.whl", "w") as wheel:
    wheel.writestr("slow-1.dist-info/METADATA", "Metadata-Version: 2.1\\nName: slow\\nVersion: 1")
    wheel.writestr("slow-1.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any")
    wheel.writestr("slow-1.dist-info/RECORD", "")

class Slow(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        time.sleep(65)  # longer than the default timeout
        super().do_GET()

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Slow)
threading.Thread(target=server.serve_forever, daemon=True).start()
wheel = f"http://127.0.0.1:{server.server_port}/slow-1-py3-none-any.whl"
pip = {"packages": [wheel], "pip_install_options": ["--no-index", "--timeout=300"]}
report(began=kv.start("slow", members=1, runtime_env={"pip": pip}).began)
"""
FROM_A_SHELL = """
from raft_actors import faults
from raft_actors.kv.cli.doctor import examine
report(problems=examine("x", 120).problems)
kv.admin.save_snapshot("x", "backup")
for name in ("x", "own"):
    kv.shutdown(name, delete_data=True)
store = kv.admin.restore_snapshot("backup", "y", members=1, placement=[{"rack": "late"}], record_dir="runs")
report(restored=store.get("k", timeout_s=60))
kv.shutdown("y")
report(recovered=kv.admin.recover(kv.admin.plan_recovery("y", 0), force_new_cluster=True).get("k", timeout_s=60))
kv.shutdown("y")
kv.start("y", faults=True)
faults.connect("y").kill(0)
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with only Ray, and uv for Ray's `uv` field."""
    folder = tmp_path_factory.mktemp("bare")
    venv.create(folder, with_pip=True, symlinks=True)
    subprocess.run([folder / "bin" / "pip", "install", "--quiet", f"ray[default]=={ray.__version__}", "uv"], check=True)
    return folder / "bin" / "python"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    ignored = shutil.ignore_patterns(".*", "build", "tests", "benchmarks", "docs", "__pycache__", "*.egg-info")
    sources = shutil.copytree(REPOSITORY, folder / "sources", symlinks=True, ignore=ignored)
    subprocess.run([sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", folder, sources], check=True)
    return next(folder.glob("*.whl"))


def submit(cluster: BareCluster, python: Path, runtime_env: dict[str, Any], **files: str) -> dict[str, Any]:
    """Submits `job.py` from a `working_dir` with these files, and returns what the job has reported."""
    folder = cluster.root / "job"
    folder.mkdir()
    for name, text in files.items():
        (folder / f"{name}.py").write_text(text)
    output = cluster.command(
        *(python.with_name("ray"), "job", "submit", f"--address=http://127.0.0.1:{cluster.dashboard_port}"),
        *(f"--working-dir={folder}", f"--runtime-env-json={json.dumps(runtime_env)}", "--", "python", "job.py"),
    )
    shutil.rmtree(folder)
    return reported(output)


@pytest.mark.parametrize("field", ["pip", "uv", "py_modules"])
def test_a_store_outlives_the_job_that_brought_the_package(
    field: str, python: Path, wheel: Path, tmp_path: Path
) -> None:
    own_wheel = shutil.copy(wheel, tmp_path)
    folders = [str(REPOSITORY / "raft_actors"), *xxhash.__path__, *cloudpickle.__path__]
    runtime_env = {field: folders if field == "py_modules" else [own_wheel], "env_vars": {"OF_THE_JOB": "1"}}
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", python, dashboard=True)
        cluster.add("a", python)
        members = submit(cluster, python, runtime_env, job=PREAMBLE + FIRST_JOB, machines=MACHINES)["variables"]
        assert [each for each in members if "OF_THE_JOB" in each or "working_dir" in each["PYTHONPATH"]] == []
        print("dependencies by", "pip" if "/pip/" in members[0]["PATH"] else "py_modules")

        cluster.add("late", python)
        later = submit(cluster, python, runtime_env, job=PREAMBLE + LATER_JOB)
        assert later == {
            "began": "running",
            "value": 1,
            "applied": "applied",
            "nodes": ["127.0.0.10", "127.0.0.12", "127.0.0.10"],
        }
        if field == "py_modules":  # once is enough: this driver has the package itself, and no runtime environment
            assert cluster.run(FROM_A_SHELL) == {"problems": [], "restored": 1, "recovered": 1}


def test_a_first_start_in_a_pip_job_waits_for_pip_with_the_default_timeout(
    python: Path, wheel: Path, tmp_path: Path
) -> None:
    job = "ray.init(); lines = []; kv.start('x', members=1, on_progress=lines.append)\n"
    job += "report(lines=lines, path=variables_of_members('x')[0]['PATH'])"
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", python, dashboard=True)
        found = submit(cluster, python, {"pip": [str(wheel)]}, job=PREAMBLE + job)
        connect = f"ray.init({cluster.address!r}, runtime_env=dict(env_vars=dict(OF_THE_JOB='1')))\n"
        unlimited = "kv.start('unlimited', members=1, start_timeout_s=None)"
        output = cluster.command(sys.executable, "-c", PREAMBLE + connect + unlimited + WITH_A_SLOW_INDEX)
    assert reported(output) == {"began": "created"}
    assert " s: starting the keeper: Ray is installing the store's runtime_env" in output
    assert any("Ray is installing" in line and "xxhash" in line for line in found["lines"])
    assert "/pip/" in found["path"]
