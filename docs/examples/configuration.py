"""New configuration reaches all replicas at once, and nobody asks for it again and again.

`python docs/examples/configuration.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import asyncio

import ray

from raft_actors import kv


@ray.remote(num_cpus=0)
class Replica:
    def __init__(self, store: kv.Client) -> None:
        self.store = store
        self.config: dict[str, object] = {}
        self.following = asyncio.create_task(self.follow())

    async def follow(self) -> None:
        async for change in self.store.aio.watch("config/"):
            self.config[change.key] = change.value  # None: the key is gone

    async def has(self, key: str, value: object) -> bool:
        while self.config.get(key) != value:
            await asyncio.sleep(0.01)
        return True


if __name__ == "__main__":
    ray.init()
    store = kv.start("configuration")
    store.put("config/model", "v1")
    replicas = [Replica.remote(store) for _ in range(3)]
    for model in ("v1", "v2"):
        store.put("config/model", model)
        print(model, ray.get([replica.has.remote("config/model", model) for replica in replicas], timeout=60))
    kv.shutdown("configuration", delete_data=True)
