"""What a driver with Ray's default options sees of a start: its output, and a slow installation (ADR 61)."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow_cluster, pytest.mark.timeout(900)]

INIT = """
import os, sys, time, ray
from raft_actors import kv
ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=10**8, runtime_env={})
print("BEGIN", flush=True)
"""
CREATE_AND_RESTORE = """
for _ in range(2):
    kv.start(members=2, storage_path=os.path.abspath("archive"), start_timeout_s=None)
    time.sleep(2)  # Ray forwards the workers' output in the background
    print("STARTED", flush=True)
    kv.shutdown(delete_data=True)
    print("BEGIN", flush=True)
"""
WITH_A_SLOW_INDEX = """
import http.server, threading

class Slow(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        time.sleep(65)  # longer than the default timeout
        super().do_GET()

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Slow)
threading.Thread(target=server.serve_forever, daemon=True).start()
wheel = f"http://127.0.0.1:{server.server_port}/slow-1-py3-none-any.whl"
pip = {"packages": [wheel], "pip_install_options": ["--no-index", "--timeout=300"]}
print(kv.start(members=1, runtime_env={"pip": pip}, on_progress=print).began)
"""


def output_of(script: str, folder: Path) -> str:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAFT_"))}
    variables = inherited | {"RAFT_ACTORS_HOME": str(folder / "home"), "RAY_worker_niceness": "0"}
    done = subprocess.run(
        [sys.executable, "-c", script],
        cwd=folder,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_a_healthy_start_prints_one_line(tmp_path: Path) -> None:
    output = output_of(INIT.format(None) + CREATE_AND_RESTORE, tmp_path)
    starts = [part.partition("STARTED")[0].splitlines() for part in output.split("BEGIN\n")[1:3]]
    assert [len(lines) for lines in starts] == [1, 1], output


def test_a_start_in_a_job_waits_while_ray_installs_and_says_so(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "slow-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("slow-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: slow\nVersion: 1\n")
        wheel.writestr("slow-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("slow-1.dist-info/RECORD", "")
    output = output_of(INIT.format({"env_vars": {"OF_THE_JOB": "1"}}) + WITH_A_SLOW_INDEX, tmp_path)
    for line in ("starting the keeper: Ray is installing", "group=default Ray is installing", "\ncreated\n"):
        assert line in output
