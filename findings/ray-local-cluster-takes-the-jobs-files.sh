#!/usr/bin/env bash
# Ray 2.61.0: in a submitted job with a `working_dir`, every task of a new `ray.init(address="local")` fails.
#
# `ray.init` takes the job's runtime environment from $RAY_JOB_CONFIG_JSON_ENV_VAR, even when it starts a cluster of its
# own, as a test suite does. That environment names files that only the job's cluster has. Seen: RuntimeEnvSetupError.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'ray[default]==2.61.0'
export RAY_TMPDIR="$box" RAY_AUTH_TOKEN=of-this-script PATH="$box/venv/bin:$PATH"
unset PYTHONDONTWRITEBYTECODE
cd "$box"
mkdir code
cat > code/job.py <<'PY'
import tempfile

import ray

with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
    ray.init("local", num_cpus=1, include_dashboard=False, object_store_memory=80 * 2**20, _temp_dir=folder)
    try:
        print("RESULT", ray.get(ray.remote(lambda: 42).remote(), timeout=120))
    except ray.exceptions.RuntimeEnvSetupError as error:
        print("RESULT", type(error).__name__, *[line for line in str(error).splitlines() if "gcs://" in line][-1:])
    ray.shutdown()
PY
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import socket
import time

import ray
from ray.job_submission import JobSubmissionClient

with socket.create_server(("127.0.0.1", 0)) as listener:
    port = listener.getsockname()[1]
ray.init(num_cpus=1, include_dashboard=True, dashboard_port=port, object_store_memory=80 * 2**20)
jobs = JobSubmissionClient(f"http://127.0.0.1:{port}")
job = jobs.submit_job(entrypoint="python job.py", runtime_env={"working_dir": "code"})
deadline = time.monotonic() + 300
while not jobs.get_job_status(job).is_terminal():
    assert time.monotonic() < deadline, jobs.get_job_logs(job)
    time.sleep(1)
logs = jobs.get_job_logs(job)
result = logs.partition("RESULT ")[2].partition("\n")[0]
print(f"ray {ray.__version__}: the task of a local Ray in a job gives {result}")
assert result.startswith("RuntimeEnvSetupError") and "gcs://" in result, logs
PY
