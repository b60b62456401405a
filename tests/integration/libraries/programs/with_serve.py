"""Uses the store in an async replica of Ray Serve, without blocking its event loop. Run by test_libraries.py."""

import asyncio

import ray
import stores
from ray import serve

from raft_actors import kv


@serve.deployment
class Replica:
    def __init__(self) -> None:
        self.running = kv.connect("running", timeout_s=20)

    async def __call__(self) -> int:
        await asyncio.to_thread(stores.use, "serve")
        await self.running.aio.append("by serve", [1])
        return len(await self.running.aio.get("by serve"))


ray.init()
serve.start(proxy_location="Disabled")
assert serve.run(Replica.bind()).remote().result(timeout_s=90) == 1
serve.shutdown()
