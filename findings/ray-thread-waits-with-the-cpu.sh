#!/usr/bin/env bash
# Ray 2.61.0: a task gives its CPU back in `ray.get`, but not if a thread of the task calls `ray.get` for it.
#
# Only a task's main thread tells the scheduler that it is blocked. A task that leaves `ray.get` to a thread pool, or to
# `asyncio.to_thread`, keeps its CPU, so on a full cluster the task that it waits for does not start.
# Seen: "in the main thread: child ran; in another thread: child did not start".
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
from concurrent.futures import ThreadPoolExecutor

import ray


@ray.remote
def child():
    return "child ran"


def get(timeout):
    try:
        return ray.get(child.remote(), timeout=timeout)
    except ray.exceptions.GetTimeoutError:
        return "child did not start"


@ray.remote
def parent(in_thread):
    return ThreadPoolExecutor().submit(get, 10).result() if in_thread else get(60)


ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)
main, thread = ray.get(parent.remote(False)), ray.get(parent.remote(True))
print(f"ray {ray.__version__}: in the main thread: {main}; in another thread: {thread}")
assert (main, thread) == ("child ran", "child did not start"), "this changed"
PY
