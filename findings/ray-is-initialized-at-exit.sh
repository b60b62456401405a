#!/usr/bin/env bash
# Ray 2.61.0: in a worker's `atexit` handler, `ray.is_initialized()` is True although the worker has left Ray.
#
# So the usual guard `if ray.is_initialized():` does not tell a clean-up handler whether it can still use Ray.
# Seen: {'is_initialized': True, "Ray's log says disconnected": True}
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box"
cd "$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import atexit
import json
import os
import time
from pathlib import Path

import ray

context = ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
logs = f"{context.address_info['session_dir']}/logs"
report = Path("report.json").resolve()


@ray.remote(max_calls=1)
def task() -> None:
    @atexit.register
    def at_exit() -> None:
        (log,) = Path(logs).glob(f"python-core-worker-*_{os.getpid()}.log")
        has_left = "Disconnected from the local raylet" in log.read_text()
        seen = {"is_initialized": ray.is_initialized(), "Ray's log says disconnected": has_left}
        report.with_suffix(".part").write_text(json.dumps(seen))
        report.with_suffix(".part").rename(report)


ray.get(task.remote())
deadline = time.monotonic() + 20
while not report.exists() and time.monotonic() < deadline:
    time.sleep(0.1)
seen = json.loads(report.read_text())
print(f"ray {ray.__version__}, in the exit handler of a worker: {seen}")
assert all(seen.values()), "this changed"
PY
