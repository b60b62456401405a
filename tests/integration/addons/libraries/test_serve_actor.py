"""Durable classes inside Ray Serve and Ray Data: what is rejected, and whose job it is."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import ray

pytest.importorskip("ray.serve")

import ray.data
from ray import serve
from ray.serve.config import DeploymentActorConfig

from raft_actors import kv
from tests.integration.libraries.guests import PROGRAM_S

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.cluster,
    pytest.mark.usefixtures("whole_ray"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning:ray"),
]

NO_CPU = {"num_cpus": 0}


@pytest.fixture(scope="module")
def serving(whole_ray: None) -> Iterator[None]:
    serve.start(proxy_location="Disabled")
    yield
    serve.shutdown()


def counter_class() -> Any:
    @kv.durable(store="running")
    class Counter:
        def __call__(self, batch: Any) -> Any:
            return batch

    return Counter


def failure_of(deployment: Any) -> str:
    """`serve.run` only names the deployment that has failed. The cause is in the status."""
    with pytest.raises(RuntimeError, match="failed"):
        serve.run(deployment.bind(), name="failing", route_prefix=None)
    [status] = serve.status().applications["failing"].deployments.values()
    serve.delete("failing")
    return str(status.message)


@pytest.mark.usefixtures("serving")
def test_a_durable_deployment_is_rejected() -> None:
    deployment = serve.deployment(num_replicas=2, ray_actor_options=NO_CPU, max_constructor_retry_count=1)
    assert "Counter inside a Ray task or actor needs a key" in failure_of(deployment(counter_class()))


@pytest.mark.usefixtures("serving")
def test_a_durable_deployment_actor_is_rejected() -> None:
    actors = [DeploymentActorConfig(name="counter", actor_class=ray.remote(**NO_CPU)(counter_class()))]

    @serve.deployment(deployment_actors=actors, ray_actor_options=NO_CPU, max_constructor_retry_count=1)
    class Door:
        pass

    assert "class Counter cannot run in a deployment actor of Ray Serve" in failure_of(Door)


OTHER_JOB = """
import sys, ray
from ray import serve
from raft_actors import kv

@kv.durable("running")
class Progress:
    def __init__(self):
        self.starts = 0

    def start(self):
        self.starts += 1
        return self.starts

@serve.deployment(ray_actor_options={"num_cpus": 0})
class Door:
    async def __call__(self):
        return await ray.remote(num_cpus=0)(Progress).options(name="progress", namespace="app").remote().start.remote()

ray.init(sys.argv[1], log_to_driver=False)
assert serve.run(Door.bind(), name="door", route_prefix=None).remote().result() == 11
serve.delete("door")
"""


@pytest.mark.usefixtures("serving")
def test_a_replica_counts_as_the_job_that_started_serve() -> None:
    """This job has started Serve and left a state. Another job deploys the replica, whose actor continues unasked."""

    @ray.remote(**NO_CPU)
    @kv.durable("running", key="app/progress")
    class Progress:
        def __init__(self) -> None:
            self.starts = 10

    ray.get(Progress.remote().__ray_ready__.remote())  # type: ignore[attr-defined]
    address = ray.get_runtime_context().gcs_address
    subprocess.run([sys.executable, "-c", OTHER_JOB, address], check=True, timeout=PROGRAM_S)


def test_a_durable_class_of_map_batches_is_rejected() -> None:
    with pytest.raises(Exception, match="Counter inside a Ray task or actor needs a key"):
        ray.data.range(4).map_batches(counter_class(), compute=ray.data.ActorPoolStrategy(size=2)).take_all()
