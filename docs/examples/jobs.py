"""A job queue that survives worker crashes: no job is lost, and no job is counted twice.

`python docs/examples/jobs.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import contextlib
import os

import ray

from raft_actors import kv


@ray.remote(num_cpus=0, max_retries=0)
def work(name: str, is_doomed: bool) -> None:
    """Do jobs until none came for a while."""
    with kv.connect(name, timeout_s=60) as store:  # long enough to wait out an outage
        jobs = store.queue("jobs")
        while (job := jobs.claim(ttl_s=5, timeout_s=8)) is not None:
            if is_doomed:
                os._exit(1)
            # If the body raises, the job is tried again. After a long stall, another worker has it already.
            with contextlib.suppress(kv.ClaimLost), job, store.transaction() as t:
                t.add(store.counter("done"))
                t.ack(job)  # together with the count, or a crash between the two would count the job twice


if __name__ == "__main__":
    ray.init()
    store = kv.start("jobs")
    store.queue("jobs").put_nowait_batch(range(12))
    ray.wait([work.remote("jobs", is_doomed=True)])
    ray.get([work.remote("jobs", is_doomed=False) for _ in range(3)])
    print(store.counter("done").get(), "jobs were done")
    kv.shutdown("jobs", delete_data=True)
