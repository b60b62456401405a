#!/usr/bin/env bash
# Ray 2.61.0: what a signal handler raises during `ray.wait` arrives only at the end of the wait, as a `SystemError`.
#
# Ray runs signal handlers while it waits, but ends the wait only for `KeyboardInterrupt` and `SystemExit`. A timeout by
# `signal.alarm` does not interrupt it, and `except TimeoutError` does not catch it: it is the `__cause__`.
# Seen: "an alarm after 0.5 s ended ray.wait(timeout=3) after 3 s with SystemError, caused by TimeoutError".
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import signal
import time

import ray


def ring(*_):
    raise TimeoutError


ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)
slow = ray.remote(lambda: time.sleep(60)).remote()
signal.signal(signal.SIGALRM, ring)
signal.setitimer(signal.ITIMER_REAL, 0.5)
began, raised = time.monotonic(), None
try:
    ray.wait([slow], timeout=3)
except Exception as error:
    raised = error
took, kind, cause = time.monotonic() - began, type(raised).__name__, type(raised.__cause__).__name__
print(f"ray {ray.__version__}: an alarm after 0.5 s ended ray.wait(timeout=3) after {took:.0f} s with {kind}, caused by {cause}")
assert took > 2.9 and (kind, cause) == ("SystemError", "TimeoutError"), "this changed"
PY
