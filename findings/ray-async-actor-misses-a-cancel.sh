#!/usr/bin/env bash
# Ray 2.61.0: an async actor sometimes misses the cancellation of a call that is about to begin, and runs the call to its end.
#
# A waiting call and a running call can both be cancelled. In between, the coroutine gets no CancelledError, although it then
# awaits for seconds. This is a race, which a busy machine makes likelier. Seen on two busy cores:
#
#     10 of 1000 cancelled calls ran to their end
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box" RAY_USAGE_STATS_ENABLED=0 RAY_IGNORE_UNHANDLED_ERRORS=1
cat >"$box/case.py" <<'PY'
import asyncio
import random
import time

import ray


@ray.remote
class Worker:
    finished = 0

    async def work(self):
        await asyncio.sleep(5)
        self.finished += 1

    async def count(self):
        sum(range(20_000))
        return self.finished


ray.init(address="local", num_cpus=1, include_dashboard=False, object_store_memory=10**8, logging_level="ERROR")
worker = Worker.remote()
ray.get(worker.count.remote())
for _ in range(1000):
    others = [worker.count.remote() for _ in range(random.randrange(4))]
    call = worker.work.remote()
    time.sleep(random.uniform(0, 0.004))
    ray.cancel(call)
    ray.wait([call], timeout=0.03)
time.sleep(6)
finished = ray.get(worker.count.remote())
print(f"{finished} of 1000 cancelled calls ran to their end")
assert 0 < finished < 1000
PY
"$box/venv/bin/python" "$box/case.py"
