#!/usr/bin/env bash
# Ray Serve 2.61.0, Celery 5.6.3: `get_task_status_sync` can report SUCCESS with the result None for a task that returned a value.
#
# The Celery adapter asks the backend for the result, and then again for the status. A task that ends between the two requests
# gets the old result with the new status, so a loop that polls until SUCCESS takes None. The next poll is right.
# Needs redis-server.
set -euo pipefail
box=$(mktemp -d); trap 'kill "${redis:-}" 2>/dev/null || true; rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'ray[serve]==2.61.0' celery==5.6.3 redis==8.2.1 tornado==6.6.2
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
redis-server --bind 127.0.0.1 --port "$port" --dir "$box" --save '' >/dev/null & redis=$!
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - "$port" 2>"$box/log" <<'PY' | tail -n 1 || { tail -n 20 "$box/log"; exit 1; }
import sys

import ray
from ray import serve
from ray.serve.schema import CeleryAdapterConfig, TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

url = f"redis://127.0.0.1:{sys.argv[1]}/0"
config = TaskProcessorConfig(queue_name="q", adapter_config=CeleryAdapterConfig(broker_url=url, backend_url=url))


@serve.deployment
@task_consumer(task_processor_config=config)
class Worker:
    @task_handler(name="echo")
    def echo(self, number: int) -> int:
        return number


ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False)
serve.start(proxy_location="Disabled")
serve.run(Worker.bind(), route_prefix=None)
tasks = instantiate_adapter_from_config(config)
without_result = 0
for number in range(200):
    task = tasks.enqueue_task_sync("echo", args=[number])
    while (polled := tasks.get_task_status_sync(task.id)).status != "SUCCESS":
        pass
    without_result += polled.result is None
    assert tasks.get_task_status_sync(task.id).result == number
serve.shutdown()
print(f"ray {ray.__version__}: {without_result} of 200 tasks were first reported as SUCCESS with the result None")
assert without_result, "this changed"
PY
