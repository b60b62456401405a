#!/usr/bin/env bash
# Ray 2.61.0: the memory monitor kills a small restartable actor again and again, and spares the large actor that filled the node.
#
# The monitor takes restartable workers first, then the newest, and ignores their size and their `memory=`. A restart brings the node
# over the threshold again. `max_restarts=0` protects an actor only from workers that are newer than it, so a replacement has no
# protection, and a restartable supervisor is still the first victim. Needs `unshare -rm`: Ray reads a faked cgroup of 1 GB, whose
# use is a constant plus the private memory of the actors. No real memory runs short.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
cat >"$box/case.py" <<'PY'
import contextlib
import os
import threading
import time
from pathlib import Path

import ray
import psutil  # Ray brings it

MB, CGROUP = 10**6, Path("/sys/fs/cgroup")
others = 0


def actors_use() -> int:
    used = 0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error, IndexError):
            if process.cmdline()[0].startswith("ray::Holder"):
                used += process.memory_info().rss - process.memory_info().shared
    return used


def account() -> None:
    while True:
        (CGROUP / "next").write_text(f"{others + actors_use() + 1}\n")
        (CGROUP / "next").replace(CGROUP / "memory.current")
        time.sleep(0.02)


(CGROUP / "memory.max").write_text(f"{1000 * MB}\n")
(CGROUP / "memory.stat").write_text("anon 0\ninactive_file 0\nactive_file 0\nshmem 0\n")
(CGROUP / "memory.current").write_text("1\n")
threading.Thread(target=account, daemon=True).start()
ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=80 * MB)


@ray.remote(num_cpus=0)
class Holder:
    def __init__(self, size: int) -> None:
        self.data = b"x" * size

    def pid(self) -> int:
        return os.getpid()


def case(**wanted: dict) -> dict[str, int]:
    """Creates the actors in this order, fills the node to 96 %, and counts each actor's kills until there are three."""
    global others
    others, actors, pids = 0, {}, {}
    for name, options in wanted.items():
        actors[name] = Holder.options(**options).remote((400 if name == "large" else 50) * MB)
        pids[name] = {ray.get(actors[name].pid.remote())}
    others = 960 * MB - actors_use()
    until, kills = time.monotonic() + 30, {}
    while time.monotonic() < until and sum(kills.values()) < 3:
        for name, actor in actors.items():
            with contextlib.suppress(ray.exceptions.RayError):
                pids[name].add(ray.get(actor.pid.remote(), timeout=0.2))
        kills = {name: sum(not psutil.pid_exists(pid) for pid in pids[name]) for name in actors}
        if any(kills[name] and not wanted[name].get("max_restarts") for name in actors):
            until = min(until, time.monotonic() + 2)
        time.sleep(0.02)
    others = 0
    for actor in actors.values():
        ray.kill(actor)
    time.sleep(1)
    return {name: count for name, count in kills.items() if count}


restartable = {"max_restarts": -1}
seen = {
    "restartable": case(small=restartable, large={}),
    "with memory=": case(small={**restartable, "memory": 200 * MB}, large={}),
    "not restartable, older": case(small={}, large={}),
    "not restartable, newer": case(large={}, small={}),
    "not restartable, with a supervisor": case(supervisor=restartable, small={}, large={}),
}
print(f"ray {ray.__version__}, kills by the memory monitor: {seen}")
assert list(seen.values()) == [{"small": 3}, {"small": 3}, {"large": 1}, {"small": 1}, {"supervisor": 3}], "this changed"
PY
unshare -rm sh -c 'mount -t tmpfs none /sys/fs/cgroup && exec "$@"' - "$box/venv/bin/python" "$box/case.py" 2>"$box/log" || { tail -20 "$box/log"; exit 1; }
