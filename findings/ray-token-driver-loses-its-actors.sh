#!/usr/bin/env bash
# Ray 2.56.0: a driver with `RAY_AUTH_MODE=token` connects to a cluster without tokens, but its actor dies at once, and
# the error blames removed references.
#
# The driver still holds the actor's handle. Nothing in the error mentions a token.
# Seen: "disabled: the actor answers" and "token: all references to the actor were removed".
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.56.0
export RAY_TMPDIR="$box" RAY_AUTH_MODE=disabled
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import os
import subprocess
import sys

import ray

DRIVER = """
import ray

@ray.remote
class Greeter:
    def greet(self):
        return "the actor answers"

ray.init(log_to_driver=False)
greeter = Greeter.remote()
try:
    print(ray.get(greeter.greet.remote(), timeout=60))
except ray.exceptions.ActorDiedError as error:
    reason = "all references to the actor were removed"
    print(reason if reason in str(error) and "token" not in str(error) else error)
"""

ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)
seen = {}
for mode in ("disabled", "token"):
    settings = {"RAY_ADDRESS": ray.get_runtime_context().gcs_address, "RAY_AUTH_MODE": mode, "RAY_AUTH_TOKEN": "made-up"}
    seen[mode] = subprocess.check_output([sys.executable, "-c", DRIVER], env=os.environ | settings, text=True).strip()
    print(f"{mode}: {seen[mode]}")
assert seen == {"disabled": "the actor answers", "token": "all references to the actor were removed"}, "this changed"
PY
