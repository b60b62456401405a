#!/usr/bin/env bash
# Ray 2.61.0: a retried generator method that raises before the caller's position ends normally, without the error.
#
# The caller has three items when the actor is killed. If the retry raises an Exception at once, the caller's loop just
# ends. If the retry raises a BaseException that is no Exception, the caller gets an error.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile ray==2.61.0
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { tail -n 20 "$box/log"; exit 1; }
import time

import ray


class Abort(BaseException):
    pass


@ray.remote(max_restarts=1, max_task_retries=1)
class Source:
    def items(self, error):
        if ray.get_runtime_context().was_current_actor_reconstructed:
            raise error
        for number in range(3):
            yield number
        time.sleep(60)


def rest_after_a_restart(error):
    source = Source.remote()
    stream = source.items.remote(error)
    assert [ray.get(next(stream)) for _ in range(3)] == [0, 1, 2]
    ray.kill(source, no_restart=False)
    try:
        return [ray.get(item) for item in stream]
    except BaseException:
        return "an error"


ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False, object_store_memory=100_000_000)
seen = {error.__name__: rest_after_a_restart(error) for error in (ValueError, Abort)}
print(f"ray {ray.__version__}: {seen}")
assert seen == {"ValueError": [], "Abort": "an error"}, "this changed"
PY
