"""A supervisor with a pool of workers. The supervisor is killed in the middle, and still counts each job once.

`python docs/examples/supervisor.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import asyncio
import time

import ray

from raft_actors import kv


@ray.remote(max_restarts=-1, max_task_retries=-1)
class Worker:
    """Has no state. A job that was running at a crash runs again, so a job must be safe to repeat."""

    def square(self, job: int) -> int:
        time.sleep(0.05)
        return job * job


@ray.remote
@kv.durable(store="supervisor", transient=("workers",))
class Supervisor:
    """Knows which jobs are unfinished, and the sum of the results."""

    def __init__(self, jobs: range) -> None:
        self.workers = [Worker.remote() for _ in range(2)]  # not saved: a restart makes new workers
        self.unfinished = set(jobs)
        self.total = 0

    @kv.resumable  # after a crash, the method starts again on the saved attributes
    async def run(self) -> int:
        jobs = iter(sorted(self.unfinished))

        async def feed(worker: ray.actor.ActorHandle) -> None:
            for job in jobs:
                result = await worker.square.remote(job)
                async with kv.atomic(self):  # a job leaves the set in the same commit that counts its result
                    self.unfinished.remove(job)
                    self.total += result

        await asyncio.gather(*map(feed, self.workers))
        return self.total

    def remaining(self) -> int:
        return len(self.unfinished)

    def was_restarted(self) -> bool:
        return ray.get_runtime_context().was_current_actor_reconstructed


if __name__ == "__main__":
    ray.init()
    kv.start("supervisor", members=1)  # on a cluster, keep the default of three members
    supervisor = Supervisor.remote(range(60))
    total = supervisor.run.remote()
    while ray.get(supervisor.remaining.remote()) > 50:
        time.sleep(0.02)
    ray.kill(supervisor, no_restart=False)
    print("total:", ray.get(total), "expected:", sum(job * job for job in range(60)))
    print("restarted:", ray.get(supervisor.was_restarted.remote()))
    kv.shutdown("supervisor", delete_data=True)
