"""A step of the demo: Ray workers take jobs from a queue, one is killed while it holds a job, and no job is lost.

demo.py calls `run_jobs`. The store must not be recording: a killed client loses its newest rows, so the recorded run
could not be checked.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, Final

import ray
import ray.util

from raft_actors import kv
from raft_actors.kv.cli.demo_kills import kill_process
from raft_actors.kv.cli.demo_steps import STALL_S, NotInTime, results_of
from raft_actors.kv.cli.options import say
from raft_actors.network.actors import IN_NO_GROUP, head_timeout
from raft_actors.network.head import ask_head
from raft_actors.network.priority import with_priority

JOB_COUNT: Final = 100
WORKER_COUNT: Final = 3
QUEUE: Final = "demo/jobs"
RESULTS: Final = "demo/result/"
"""Prefix of the key that a job writes. The value is the number of the worker that did it."""
TTL_S: Final = 5.0
"""The shortest time to live that a store permits by default. The killed worker's job is retried after this time."""
POLL_S: Final = 0.2
"""Seconds between two checks of the queue and the workers."""


class JobWorker:
    """A Ray actor that takes jobs from the queue."""

    def __init__(self, store: kv.Client, number: int) -> None:
        self._store, self._number = store, number
        self._jobs = store.queue(QUEUE)
        self._held: kv.types.Claim | None = None
        """Kept, because a claim that is garbage collected is released."""

    def hold_one(self) -> tuple[int, int, str]:
        """Claims a job and never finishes it. Returns the job, and this process's id and node."""
        self._held = self._jobs.claim(ttl_s=TTL_S)
        assert self._held is not None, "a claim without a timeout returned no job"
        return self._held.value, os.getpid(), ray.util.get_node_ip_address()

    def work(self) -> None:
        """Processes jobs until the queue has been empty for `STALL_S`."""
        while (claim := self._jobs.claim(ttl_s=TTL_S, timeout_s=STALL_S)) is not None:
            with suppress(kv.LeaseEnded, kv.NotHeld), claim:  # a job whose claim is lost goes to the next worker
                self._store.put(f"{RESULTS}{claim.value}", self._number, fence=claim)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobsOutcome:
    """The results in the store after the workers have stopped."""

    held: int
    """The job that worker 0 held when it was killed."""
    done_by: dict[int, int]
    """The worker that did each job."""
    left_count: int
    """Jobs that are still in the queue, dead letters included."""

    def faults(self) -> Iterator[str]:
        """Names each job without a result, and what was left in the queue."""
        yield from (f"job {job} was enqueued, but never done" for job in range(JOB_COUNT) if job not in self.done_by)
        if self.left_count:
            yield f"{self.left_count} jobs are still in the queue"

    def __str__(self) -> str:
        if any(self.faults()):
            return f"JOBS LOST: {len(self.done_by)} of {JOB_COUNT} are done, {self.left_count} are still in the queue"
        successor = self.done_by[self.held]
        return f"No job lost: all {JOB_COUNT} are done. Worker {successor} did job {self.held} of the killed worker."


def run_jobs(store: kv.Client) -> JobsOutcome:
    """Enqueues the jobs, starts the workers, and kills worker 0. Raises `RaftActorsError` or `RayError`."""
    say(f"Starting {WORKER_COUNT} Ray workers that take {JOB_COUNT} jobs from a queue.")
    jobs = store.queue(QUEUE)
    jobs.put_nowait_batch(range(JOB_COUNT))
    actor: Any = ray.remote(JobWorker).options(num_cpus=0, **with_priority(IN_NO_GROUP))
    with head_timeout(STALL_S):
        victim, *survivors = ask_head(lambda: [actor.remote(store, each) for each in range(WORKER_COUNT)], once=True)
    with ExitStack() as stack:
        for worker in (victim, *survivors):
            stack.callback(ray.kill, worker)
        [(held, pid, node)] = results_of([victim.hold_one.remote()])
        at_work = [worker.work.remote() for worker in survivors]
        kill_process(pid, node)
        say(f"Killed worker 0 (process {pid}) while it held job {held}. Its claim expires within {TTL_S:.0f} s.")
        _wait_until_drained(jobs, at_work)
    results, state = store.get_many([f"{RESULTS}{job}" for job in range(JOB_COUNT)]), jobs.state()
    return JobsOutcome(
        held=held,
        done_by={int(key.removeprefix(RESULTS)): number for key, number in results.items()},
        left_count=state.unfinished + state.dead,
    )


def _wait_until_drained(jobs: kv.types.Queue, at_work: list[Any]) -> None:
    """Waits until no job is unfinished. Raises the exception of a worker, or `NotInTime` if the workers stall."""
    unfinished_before, progress_s = JOB_COUNT, time.monotonic()
    while unfinished := jobs.state().unfinished:
        if unfinished < unfinished_before:
            unfinished_before, progress_s = unfinished, time.monotonic()
        elif time.monotonic() - progress_s > STALL_S:
            raise NotInTime(f"{unfinished} of {JOB_COUNT} jobs are unfinished, and none was done in {STALL_S:.0f} s")
        ended, _ = ray.wait(at_work, timeout=0)
        ray.get(ended)  # raises if a worker has failed
        time.sleep(POLL_S)
