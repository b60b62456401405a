#!/usr/bin/env bash
# Ray 2.61.0: `py_modules=[my_module]` works in `ray.init()`, but through Ray Client it fails with an error about uv.
#
# Ray's manual allows imported modules in `py_modules`. Ray Client passes every `runtime_env` to its hook for `uv run`,
# even without uv, and that hook cannot copy a module. The module's folder, `my_module.__path__`, works.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'ray[client]==2.61.0' psutil==7.2.2
export RAY_TMPDIR="$box" RAY_AUTH_TOKEN=of-this-script PATH="$box/venv/bin:$PATH"
unset PYTHONDONTWRITEBYTECODE
cd "$box"
mkdir mine; touch mine/__init__.py
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import os
import socket
import subprocess

import psutil

with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
    port, client_port = one.getsockname()[1], other.getsockname()[1]


def connect(address, modules):
    """Returns "ok", or the last line of the driver's error."""
    driver = f"import mine, ray; ray.init({address!r}, runtime_env={{'py_modules': {modules}}})"
    done = subprocess.run(["python", "-c", driver], capture_output=True, text=True, timeout=120)
    return done.stderr.splitlines()[-1] if done.returncode else "ok"


command = ["ray", "start", "--head", "--block", "--num-cpus=0", f"--object-store-memory={80 * 2**20}"]
command += ["--include-dashboard=false", f"--port={port}", f"--ray-client-server-port={client_port}"]
variables = os.environ | {"PYTHONUNBUFFERED": "1", "GRPC_ENABLE_FORK_SUPPORT": "0"}
head = psutil.Popen(command, stdout=subprocess.PIPE, text=True, env=variables)
try:
    assert any("--block" in line for line in head.stdout), "the head has not started"
    direct = connect(f"127.0.0.1:{port}", "[mine]")
    as_folder = connect(f"ray://127.0.0.1:{client_port}", "list(mine.__path__)")
    as_module = connect(f"ray://127.0.0.1:{client_port}", "[mine]")
finally:
    processes = [head, *head.children(recursive=True)]
    head.terminate()
    for each in psutil.wait_procs(processes, timeout=10)[1]:
        each.kill()
print(f"the module, directly: {direct}\nits folder, through Ray Client: {as_folder}")
print(f"the module, through Ray Client: {as_module}")
assert (direct, as_folder) == ("ok", "ok") and "UV runtime env hook" in as_module
PY
