"""State that all replicas of a Serve deployment share, and that outlives updates of the deployment and of the actor.

`python docs/examples/serve_durable.py` needs `pip install 'ray[serve]'`. It uses this machine's Ray, or starts one.
"""

import asyncio
import contextlib
import time
import uuid

import ray
from ray import serve
from ray.exceptions import RayActorError

from raft_actors import kv


@ray.remote(num_cpus=0)
@kv.durable(store="shop")
class Tickets:
    def __init__(self) -> None:
        self.issued = 0

    @kv.once(by="request_id")  # a replica may send the same request again, to the next actor
    def take(self, request_id: str) -> int:
        self.issued += 1
        return self.issued


def deploy_tickets() -> None:
    """Starts the actor, or replaces it by one with the current code. The new actor continues from the saved state."""
    with contextlib.suppress(ValueError):  # there is no actor yet
        ray.kill(ray.get_actor("tickets", namespace="shop"))
    Tickets.options(name="tickets", namespace="shop", lifetime="detached").remote()


@serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0})
class Desk:  # an ordinary deployment, without state of its own
    def __init__(self, greeting: str) -> None:
        self.greeting = greeting
        self.tickets = ray.get_actor("tickets", namespace="shop")

    async def __call__(self) -> tuple[str, int]:
        request_id, deadline = uuid.uuid4().hex, time.monotonic() + 60
        while True:
            try:
                return self.greeting, await self.tickets.take.remote(request_id)
            except RayActorError:  # deploy_tickets has replaced the actor; Ray itself handles a crash
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.1)
                with contextlib.suppress(ValueError):  # the new actor has no name yet
                    self.tickets = ray.get_actor("tickets", namespace="shop")


if __name__ == "__main__":
    ray.init(log_to_driver=False)
    kv.start("shop")
    serve.start(proxy_location="Disabled")
    deploy_tickets()
    print(serve.run(Desk.bind("hello")).remote().result())
    deploy_tickets()  # an update of the actor
    print(serve.run(Desk.bind("welcome")).remote().result())  # a rolling update of the deployment
    serve.shutdown()
    ray.kill(ray.get_actor("tickets", namespace="shop"))
    kv.shutdown("shop", delete_data=True)
