"""An async limiter that admits two callers at a time. The limiter is killed while two are inside and four wait.

A caller that dies keeps its slot. If your callers can die, use `store.semaphore`, whose permits expire.

`python docs/examples/limiter.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import asyncio

import ray

from raft_actors import kv


@ray.remote
@kv.durable(store="limiter", transient=("slots",))  # so that a new actor can have another limit
class Limiter:
    """Remembers who holds a slot."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.holders = set()
        self.released = asyncio.Condition()

    async def acquire(self, name: str) -> None:
        # The call changes nothing until its wait is over. So after a crash, Ray's retry simply waits again.
        async with self.released:
            await self.released.wait_for(lambda: len(self.holders) < self.slots)
            self.holders.add(name)

    async def release(self, name: str) -> None:
        async with self.released:
            self.holders.remove(name)
            self.released.notify_all()

    def was_restarted(self) -> bool:
        return ray.get_runtime_context().was_current_actor_reconstructed


async def main() -> None:
    limiter = Limiter.remote(2)
    inside, counts = set(), []

    async def caller(name: str) -> None:
        await limiter.acquire.remote(name)
        inside.add(name)
        counts.append(len(inside))
        if len(counts) == 2:
            ray.kill(limiter, no_restart=False)
        while not await limiter.was_restarted.remote():  # the first two callers stay inside through the crash
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.1)
        inside.remove(name)
        await limiter.release.remote(name)

    await asyncio.gather(*map(caller, "abcdef"))
    print(len(counts), "callers were admitted, at most", max(counts), "at a time")


if __name__ == "__main__":
    ray.init()
    kv.start("limiter", members=1)  # on a cluster, keep the default of three members
    asyncio.run(main())
    kv.shutdown("limiter", delete_data=True)
