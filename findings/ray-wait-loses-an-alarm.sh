#!/usr/bin/env bash
# Ray 2.61.0: an exception that a signal handler raises during `ray.wait` arrives late as a `SystemError`, or is lost.
#
# Ray runs signal handlers while it waits, but ends the wait only for `KeyboardInterrupt` and `SystemExit`. Any other
# exception stays pending until the wait's own timeout, and is then the `__cause__` of a `SystemError`.
# Meanwhile Ray runs Python code in that thread, and a miss in Python's type cache clears the pending exception. Other
# threads evict entries of that cache now and then; this script empties the cache.
# Seen: "undisturbed: SystemError from ZeroDivisionError at the timeout; after a cache miss: lost".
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
    began = time.monotonic()
    try:
        ray.wait([slow], timeout=4.5)
    except Exception as error:
        when = "at the timeout" if time.monotonic() - began > 4.4 else "early"
        return f"{type(error).__name__} from {type(error.__cause__).__name__} {when}"
    return "lost"


ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)
seen = ray.get([wait_with_an_alarm.remote(each) for each in (False, True)])
print(f"ray {ray.__version__}: undisturbed: {seen[0]}; after a cache miss: {seen[1]}")
assert seen == ["SystemError from ZeroDivisionError at the timeout", "lost"], "this changed"
PY
