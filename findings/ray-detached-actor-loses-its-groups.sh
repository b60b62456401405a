#!/usr/bin/env bash
# Ray 2.61.0: a restart of a detached actor removes the placement groups that it has made; an ordinary actor's stay.
#
# So lifetime="detached" on the actor shortens the life of its groups. A group that is detached itself stays.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import os
import time

import ray

ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100 << 20)


@ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)
class Maker:
    def make(self, lifetime):
        group = ray.util.placement_group([{"CPU": 0.1}], lifetime=lifetime)
        assert group.wait(60)
        return group

    def pid(self):
        return os.getpid()


def after_a_restart(actor_lifetime):
    maker = Maker.options(lifetime=actor_lifetime).remote()
    groups = ray.get([maker.make.remote(None), maker.make.remote("detached")])
    first_pid = ray.get(maker.pid.remote())
    ray.kill(maker, no_restart=False)
    while ray.get(maker.pid.remote()) == first_pid:
        time.sleep(0.1)
    return [ray.util.placement_group_table(group)["state"] for group in groups]


seen = {lifetime: after_a_restart(lifetime) for lifetime in (None, "detached")}
print(f"ray {ray.__version__}, an ordinary and a detached group after a restart, by the actor's lifetime: {seen}")
assert seen == {None: ["CREATED", "CREATED"], "detached": ["REMOVED", "CREATED"]}, "this changed"
PY
