#!/usr/bin/env bash
# Ray 2.61.0: a generator task with `yield from [1, 2, 3]` gives one item, and then raises AttributeError.
#
# Ray resumes the generator by sending it a value instead of None. `yield from` passes that value on to the list's
# iterator, which has no `send`. A `for` loop with `yield` works.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import ray


@ray.remote
def numbers():
    yield from [1, 2, 3]


ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100_000_000)
seen = []
try:
    for item in numbers.remote():
        seen.append(ray.get(item))
except AttributeError as error:
    seen.append(str(error.cause))
print(f"ray {ray.__version__}: {seen}")
assert seen == [1, "'list_iterator' object has no attribute 'send'"], "this changed"
PY
