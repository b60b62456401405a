#!/usr/bin/env bash
# Ray 2.61.0: the callbacks of `ObjectRef.future()` all run in one thread, but each finds that thread's `threading.local` empty.
#
# The thread is Ray's own, and takes the GIL anew for each callback. So Python builds a thread state for the callback, and frees it
# afterwards, with the thread's locals and its stack. A cache or a connection for each thread is thus made again for every result.
# One `PyGILState_Ensure` without a release keeps the state, and is the control.
# Seen: {'as it is': (1, [1, 1, 1]), 'state kept': (1, [1, 2, 3])}, which is the number of threads, and the counts in the local
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
cat >"$box/case.py" <<'PY'
import ctypes
import queue
import threading
import time

import ray

ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=80_000_000)
slow = ray.remote(lambda: time.sleep(0.5))  # the callback is added before the result arrives


def count_in_callbacks(keeps_state: bool) -> tuple:
    local, results = threading.local(), queue.SimpleQueue()

    def callback(future) -> None:
        if keeps_state:
            ctypes.pythonapi.PyGILState_Ensure()
        local.count = getattr(local, "count", 0) + 1
        results.put((threading.get_native_id(), local.count))

    rows = []
    for _ in range(3):
        slow.remote().future().add_done_callback(callback)
        rows.append(results.get(timeout=60))
    return len({thread for thread, _ in rows}), [count for _, count in rows]


seen = {"as it is": count_in_callbacks(False), "state kept": count_in_callbacks(True)}
print(f"ray {ray.__version__}: {seen}")
assert seen == {"as it is": (1, [1, 1, 1]), "state kept": (1, [1, 2, 3])}, "this changed"
PY
"$box/venv/bin/python" "$box/case.py" 2>"$box/log" || { tail -20 "$box/log"; exit 1; }
