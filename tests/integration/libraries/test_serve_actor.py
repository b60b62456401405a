"""A durable actor as a deployment actor of Serve, which creates a new one where Ray would restart the old."""

from __future__ import annotations

import contextlib
import os
from typing import Any

import pytest
import ray
from ray.exceptions import RayError

pytest.importorskip("ray.serve")

from ray import serve
from ray.serve.config import DeploymentActorConfig

from raft_actors import kv
from tests.support.cluster.world import PATIENCE_S, eventually, kill_process

pytestmark = [pytest.mark.cluster, pytest.mark.filterwarnings("ignore::DeprecationWarning:ray")]


@pytest.mark.usefixtures("whole_ray")
def test_the_state_outlives_the_actor_and_its_application() -> None:
    @ray.remote(num_cpus=0)
    @kv.durable(store="running", key="visits")
    class Visits:
        count: int = kv.persisted(0)

        @kv.once(by="visitor")
        def add(self, visitor: str) -> tuple[int, int]:
            self.count += 1
            return self.count, os.getpid()

    actors = [DeploymentActorConfig(name="visits", actor_class=Visits)]

    @serve.deployment(deployment_actors=actors, health_check_period_s=0.5, ray_actor_options={"num_cpus": 0})
    class Door:
        async def __call__(self, visitor: str) -> Any:
            with contextlib.suppress(RayError, ValueError):  # Serve has yet to create the next actor
                return await serve.get_deployment_actor("visits").add.remote(visitor)

    def visit(door: Any, visitor: str) -> Any:
        return eventually(lambda: door.remote(visitor).result(timeout_s=PATIENCE_S))

    serve.start(proxy_location="Disabled")
    try:
        door = serve.run(Door.bind(), name="first", route_prefix=None)
        first = visit(door, "ann")
        kill_process(first[1])
        assert (visit(door, "ann"), visit(door, "bob")[0]) == (first, 2)
        serve.delete("first")
        assert visit(serve.run(Door.bind(), name="second", route_prefix=None), "cy")[0] == 3
    finally:
        serve.shutdown()
