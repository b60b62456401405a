#!/usr/bin/env bash
# Ray 2.61.0: what a signal handler raises during `ray.wait` in a task can vanish, and the wait returns as usual.
#
# The exception stays pending until the wait ends, while Ray goes on running Python code in that thread. A miss in
# Python's cache of attributes clears it. Other threads evict entries of that cache, so a time limit is lost only now
# and then; this script empties the cache.
# Seen: "the alarm's exception: undisturbed SystemError, after a cache miss lost".
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import signal
import sys
import threading
import time

import ray


@ray.remote
def wait_with_an_alarm(empties_the_cache):
    slow = ray.remote(num_cpus=0)(lambda: time.sleep(60)).remote()
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
    signal.setitimer(signal.ITIMER_REAL, 0.3)
    if empties_the_cache:
        threading.Timer(2, sys._clear_type_cache).start()
    try:
        ray.wait([slow], timeout=4.5)
    except Exception as error:
        return type(error).__name__
    return "lost"


ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)
seen = ray.get([wait_with_an_alarm.remote(each) for each in (False, True)])
print(f"ray {ray.__version__}: the alarm's exception: undisturbed {seen[0]}, after a cache miss {seen[1]}")
assert seen == ["SystemError", "lost"], "this changed"
PY
