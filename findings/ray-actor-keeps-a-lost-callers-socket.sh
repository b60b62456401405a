#!/usr/bin/env bash
# Ray 2.61.0: an actor keeps the socket of a caller whose machine has vanished, whatever the keepalive variables say.
#
# All four of Ray's gRPC keepalive variables are set to a few seconds. A caller makes one call, and then ends without a packet, as at
# a power cut. Two minutes later the actor's socket is still established, has no timer, and has sent no probe. A caller that ends
# normally is the control. Needs `unshare -rn`, iproute2 and nftables; all traffic stays on the loopback of a new network namespace.
# Seen: {'normal end': 'closed', 'power cut': 'established, never probed'}
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box" RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0
export RAY_grpc_keepalive_time_ms=5000 RAY_grpc_keepalive_timeout_ms=20000
export RAY_grpc_client_keepalive_time_ms=5000 RAY_grpc_client_keepalive_timeout_ms=20000
cat >"$box/case.py" <<'PY'
import os
import subprocess
import time

import ray
import psutil  # Ray brings it

ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False, object_store_memory=80_000_000)


@ray.remote(num_cpus=0)
class Actor:
    def pid(self, call_first=None) -> int:
        if call_first is not None:
            ray.get(call_first.pid.remote())
        return os.getpid()


def sockets(pid: int) -> list:
    return psutil.Process(pid).net_connections("tcp")


callee = Actor.remote()
(port,) = {each.laddr.port for each in sockets(ray.get(callee.pid.remote())) if each.status == "LISTEN"}
ports = {}
for end in ("normal end", "power cut"):
    caller = Actor.remote()
    (ports[end],) = (each.laddr.port for each in sockets(ray.get(caller.pid.remote(callee))) if each.raddr and each.raddr.port == port)
    time.sleep(2)
    if end == "power cut":
        rules = f"type filter hook input priority 0; tcp sport {ports[end]} drop; tcp dport {ports[end]} drop;"
        subprocess.run(["nft", f"table inet cut {{ chain lost {{ {rules} }}; }}"], check=True)
    ray.kill(caller)
time.sleep(120)
seen = {}
for end, theirs in ports.items():
    line = subprocess.check_output(["ss", "-Htno", "state", "established", f"sport = {port} and dport = {theirs}"], text=True)
    seen[end] = "closed" if not line else "being probed" if "timer" in line else "established, never probed"
print(f"ray {ray.__version__}: {seen}")
assert seen == {"normal end": "closed", "power cut": "established, never probed"}, "this changed"
PY
unshare -rn sh -c 'ip link set lo up && exec "$@"' - "$box/venv/bin/python" "$box/case.py" 2>"$box/log" || { tail -20 "$box/log"; exit 1; }
