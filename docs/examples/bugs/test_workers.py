"""A worker that loses a job in a crash, and its correction: pytest --tb=short test_workers.py

`worker` takes a job off the queue, and loses it if killed before storing the result. A claim keeps the job in the
store until it is done.
"""

import contextlib
import time

import ray

import raft_actors
from raft_actors import kv


@ray.remote
def worker():
    store = kv.connect("jobs", timeout_s=None)
    with contextlib.suppress(kv.Empty):
        while True:
            job = store.queue("todo").get_nowait()
            time.sleep(0.2)  # the work
            store.put(f"done/{job}", True)


def two_workers(sim, work=worker):
    store = sim.connect(timeout_s=None)
    store.queue("todo").put_nowait_batch([1, 2])
    sim.gather(sim.task(work), sim.task(work))
    sim.faults.heal()
    assert store.count("done/") == 2, "a job is lost"


def test_workers():
    raft_actors.explore(two_workers)


@ray.remote
def claiming_worker():
    store = kv.connect("jobs", timeout_s=None)
    todo = store.queue("todo")
    while store.count("done/") < 2:
        with contextlib.suppress(kv.OperationError):  # such as a claim that has expired during a pause
            if (job := todo.claim(ttl_s=5, timeout_s=1)) is not None:
                with job:
                    time.sleep(0.2)
                    store.put(f"done/{job.value}", True)


def test_corrected_workers():
    raft_actors.explore(lambda sim: two_workers(sim, claiming_worker))
