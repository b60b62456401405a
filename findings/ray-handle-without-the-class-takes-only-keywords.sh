#!/usr/bin/env bash
# Ray 2.61.0: a process that cannot import an actor's class can call the actor with keywords, but not by position.
#
# Ray builds the handle from a placeholder class, and drops the placeholder's `*args` as if it were `self`. So a correct
# call of a healthy actor raises "too many positional arguments".
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box"
cd "$box"
cat >model.py <<'PY'
class Model:
    def double(self, x: int) -> int:
        return 2 * x
PY
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import os

import ray
from model import Model

ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
model = ray.remote(num_cpus=0)(Model).remote()
assert ray.get(model.double.remote(1)) == 2
os.remove("model.py")  # as on a node that lacks the module


@ray.remote
def use(model):
    by_keyword = ray.get(model.double.remote(x=1))
    try:
        return by_keyword, ray.get(model.double.remote(1))
    except TypeError as error:
        return by_keyword, str(error)


seen = ray.get(use.remote(model))
print(f"ray {ray.__version__}, double(x=1) and double(1) from a task without the class: {seen}")
assert seen == (2, "too many positional arguments"), "this changed"
PY
