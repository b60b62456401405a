#!/usr/bin/env bash
# Ray 2.61.0: `ray.get_actor` imports the module of the actor's class in the process that only wants to call it.
#
# That process pays for all imports of the module, and runs its top-level code, though the actor runs elsewhere.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box"
cat >"$box/model.py" <<'PY'
class Model:
    def predict(self) -> int:
        return 1
PY
cd "$box"
PYTHONPATH="$box" "$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import sys

import ray
from model import Model

ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, namespace="example")
actor = ray.remote(num_cpus=0)(Model).options(name="model").remote()
ray.get(actor.predict.remote())


@ray.remote
def caller() -> dict[str, bool]:
    before = "model" in sys.modules
    ray.get_actor("model")
    return {"before get_actor": before, "after": "model" in sys.modules}


seen = ray.get(caller.remote())
print(f"ray {ray.__version__}, a task has imported the actor's module: {seen}")
assert seen == {"before get_actor": False, "after": True}, "this changed"
PY
