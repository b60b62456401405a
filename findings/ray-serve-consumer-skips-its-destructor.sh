#!/usr/bin/env bash
# Ray Serve 2.61.0: with `@task_consumer` on its class, a deployment's `async def __del__` never runs.
#
# Serve awaits a destructor that is a coroutine function. The decorator puts a plain `__del__` in front of it, which calls it and
# drops the coroutine. So what the replica was to flush or close at a graceful stop is lost, with any adapter.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'ray[serve]==2.61.0'
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - "$box" 2>"$box/log" <<'PY' | tail -n 1 || { tail -n 20 "$box/log"; exit 1; }
import sys
from pathlib import Path

import ray
from ray import serve
from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig
from ray.serve.task_consumer import task_consumer

box = Path(sys.argv[1])
Idle = type("Idle", (TaskProcessorAdapter,), {name: lambda *_: None for name in TaskProcessorAdapter.__abstractmethods__})


class Writer:
    def __init__(self, name: str) -> None:
        self.name = name

    async def __del__(self) -> None:
        (box / f"{self.name}.flushed").touch()


Consumer = task_consumer(task_processor_config=TaskProcessorConfig(queue_name="q", adapter=Idle, adapter_config={}))(Writer)
ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False)
serve.start(proxy_location="Disabled")
for name, kind in {"plain": Writer, "consumer": Consumer}.items():
    serve.run(serve.deployment(kind).bind(name), name=name, route_prefix=None)
    serve.delete(name)
serve.shutdown()
flushed = sorted(path.stem for path in box.glob("*.flushed"))
print(f"ray {ray.__version__}: of plain and consumer, these ran their destructor: {flushed}")
assert flushed == ["plain"], "this changed"
PY
