#!/usr/bin/env bash
# Ray 2.61.0: once an actor's job has ended, a pickle that holds the actor's handle no longer loads.
#
# One would expect a handle whose calls raise `ActorDiedError`. But building a handle needs the actor's class, which Ray
# deletes with the job. The load raises an `AssertionError`, so the rest of the pickle, such as a checkpoint, is lost too.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box"
cd "$box"
cat >job.py <<'PY'
import pickle
import sys
from pathlib import Path

import ray


@ray.remote(num_cpus=0)
class Logger:
    def ping(self) -> None:
        pass


ray.init(address=sys.argv[1])
logger = Logger.remote()
ray.get(logger.ping.remote())
Path("checkpoint").write_bytes(pickle.dumps({"step": 100, "logger": logger}))
PY
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import pickle
import subprocess
import sys
import time
from pathlib import Path

import ray

ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
subprocess.run([sys.executable, "job.py", ray.get_runtime_context().gcs_address], check=True)
time.sleep(10)  # Ray cleans up after the job
try:
    pickle.loads(Path("checkpoint").read_bytes())
except AssertionError as error:
    print(f"ray {ray.__version__}, loading the checkpoint raises {error!r}")
else:
    raise SystemExit("this changed")
PY
