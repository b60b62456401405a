#!/usr/bin/env bash
# Ray 2.61.0: a function that only refers to an actor's class runs that class's `__setstate__` when it is unpickled.
#
# What `ray.remote` returns is an object of a subclass of the user's class, so it inherits the pickle hooks. Ray pickles
# that object with every task that names it. Seen: `__setstate__` ran, although no actor was ever created.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
cd "$box"
"$box/venv/bin/python" - <<'PY'
import os

import ray


@ray.remote
class Poller:
    def __setstate__(self, state: dict) -> None:
        vars(self).update(state)
        os.environ["HOOK_RAN_ON"] = type(self).__name__


def task() -> object:
    return Poller.remote()


ray.cloudpickle.loads(ray.cloudpickle.dumps(task))  # what Ray does to send the function to a worker
print(f"ray {ray.__version__}: __setstate__ ran on {os.environ.get('HOOK_RAN_ON')}")
assert os.environ.get("HOOK_RAN_ON") == "ActorClass(Poller)", "this changed"
PY
