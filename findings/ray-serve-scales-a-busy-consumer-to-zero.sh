#!/usr/bin/env bash
# Ray Serve 2.61.0, Celery 5.6.3: the autoscaling policy for task consumers kills the last replica in the middle of a task.
#
# `AsyncInferenceAutoscalingPolicy` counts the messages in the broker's list, and a task that runs is no longer there. So it
# scales to zero. The replica then waits 10 s for the task, whatever `graceful_shutdown_timeout_s` says. The task stays PENDING
# among the broker's unacknowledged messages, where it starts no replica. Needs redis-server.
set -euo pipefail
box=$(mktemp -d); trap 'kill "${redis:-}" 2>/dev/null || true; rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile 'ray[serve]==2.61.0' celery==5.6.3 redis==8.2.1 tornado==6.6.2
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
redis-server --bind 127.0.0.1 --port "$port" --dir "$box" --save '' >/dev/null & redis=$!
export RAY_TMPDIR="$box"
"$box/venv/bin/python" - "$port" 2>"$box/log" <<'PY' | tail -n 1 || { tail -n 20 "$box/log"; exit 1; }
import sys
import time

import ray
import redis
from ray import serve
from ray.serve.async_inference_autoscaling_policy import AsyncInferenceAutoscalingPolicy
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
from ray.serve.schema import CeleryAdapterConfig, TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

url = f"redis://127.0.0.1:{sys.argv[1]}/0"
config = TaskProcessorConfig(queue_name="q", adapter_config=CeleryAdapterConfig(broker_url=url, backend_url=url))
policy = AutoscalingPolicy(
    policy_function=AsyncInferenceAutoscalingPolicy, policy_kwargs={"broker_url": url, "queue_name": "q", "poll_interval_s": 1}
)


@serve.deployment(
    autoscaling_config=AutoscalingConfig(min_replicas=0, max_replicas=1, downscale_delay_s=2, policy=policy),
    graceful_shutdown_timeout_s=600,
)
@task_consumer(task_processor_config=config)
class Worker:
    @task_handler(name="work")
    def work(self) -> None:
        redis.from_url(url).rpush("begun", 1)
        time.sleep(120)


ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False)
serve.start(proxy_location="Disabled")
serve.run(Worker.bind(), route_prefix=None)
tasks = instantiate_adapter_from_config(config)
task = tasks.enqueue_task_sync("work")
assert redis.from_url(url, socket_timeout=70).blpop("begun", timeout=60), "the task has not begun"
begun_s = time.monotonic()
while serve.status().applications["default"].deployments["Worker"].replica_states:
    time.sleep(0.5)
lived_s = time.monotonic() - begun_s
time.sleep(5)
replicas = serve.status().applications["default"].deployments["Worker"].replica_states
status = tasks.get_task_status_sync(task.id).status
serve.shutdown()
print(f"ray {ray.__version__}: the replica was gone {lived_s:.0f} s into a task of 120 s; it is {status}, with {len(replicas)} replicas")
assert lived_s < 60 and status == "PENDING" and not replicas, "this changed"
PY
