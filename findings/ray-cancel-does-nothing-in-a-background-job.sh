#!/usr/bin/env bash
# Ray 2.61.0: if a shell script starts the driver with `&`, `ray.cancel` does not interrupt a running task, and says nothing.
#
# A script's background job ignores SIGINT, and the workers of its local Ray inherit that. Ray cancels a task by
# imitating this signal, which Python skips if the signal is ignored.
# Seen: "foreground: interrupted" and "background: ran to its end".
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
cat > "$box/driver.py" <<'PY'
import sys
import time
from pathlib import Path

import ray


@ray.remote
def work(marker):
    marker.write_text("interrupted")
    for _ in range(50):
        time.sleep(0.1)
    marker.write_text("ran to its end")


ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)
marker = Path(sys.argv[1])
task = work.remote(marker)
while not marker.exists():
    time.sleep(0.05)
time.sleep(0.2)
ray.cancel(task)
ray.wait([task])
PY
"$box/venv/bin/python" "$box/driver.py" "$box/foreground" 2>"$box/log" || { tail -n 20 "$box/log"; exit 1; }
"$box/venv/bin/python" "$box/driver.py" "$box/background" 2>"$box/log" &
wait $! || { tail -n 20 "$box/log"; exit 1; }
echo "foreground: $(cat "$box/foreground")"
echo "background: $(cat "$box/background")"
[ "$(cat "$box/foreground")/$(cat "$box/background")" = "interrupted/ran to its end" ] || { echo "this changed"; exit 1; }
