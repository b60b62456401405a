"""Benchmarks the store's queues against `ray.util.queue.Queue`. `make bench NAME=coordination` runs this."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from typing import Final

from ray.util.queue import Empty
from ray.util.queue import Queue as RayQueue

from raft_actors import kv
from raft_actors.network.actors import IN_NO_GROUP
from tests.support.kv.queues import log_bytes_per_item
from tests.support.measuring.figures import Figure, median_ratio

TURNS: Final = 5
CONSUMERS: Final = 16
IDLE_S: Final = 2.0
"""A consumer ends when no item has come for so long."""
SETTLE_S: Final = 0.5
"""Time for all consumers to begin their wait."""
ITEMS: Final = 1_600
"""The number of items in one turn."""
BATCH: Final = 100
BATCHED_ITEMS: Final = 10_000


def measure_queues(store: kv.Client) -> Iterator[Figure]:
    """Each rate counts from the moment at which both the items and the consumers are there."""
    of_ray, jobs = RayQueue(actor_options={"num_cpus": 0, **IN_NO_GROUP}), store.queue("jobs")
    theirs = partial(_per_second, of_ray.put_nowait_batch, partial(_get, of_ray))
    ours = partial(_per_second, jobs.put_nowait_batch, partial(_claim, jobs.claim))
    batched = partial(_per_second, jobs.put_nowait_batch, partial(_claim, partial(jobs.claim_many, BATCH)))
    shapes = {
        "filled first": (partial(ours, ITEMS), partial(theirs, ITEMS), 1.0),
        "waiting first": (partial(ours, ITEMS, wait_first=True), partial(theirs, ITEMS, wait_first=True), 0.7),
        f"claim_many({BATCH})": (partial(batched, BATCHED_ITEMS), partial(theirs, ITEMS), 5.0),
    }
    for shape, (our_turn, their_turn, least) in shapes.items():
        our_rates, their_rates = zip(*((our_turn(), their_turn()) for _ in range(TURNS)), strict=True)
        name = f"queue, {CONSUMERS} consumers, {shape}"
        yield Figure(name=f"{name}: claimed and acknowledged", value=median(our_rates), unit="/s")
        yield Figure(name=f"{name} / Ray's get", value=median_ratio(our_rates, their_rates), at_least=least)
    of_ray.shutdown()
    ratio = log_bytes_per_item(100) / log_bytes_per_item(1)
    yield Figure(name="log bytes for an item with 100 idle consumers / with one", value=ratio, at_most=2.0)


def _claim(claim: Callable[..., kv.types.LeaseToken | None]) -> float:
    """Consumes items, and returns the time of the last acknowledgement."""
    done_s, job = 0.0, claim(timeout_s=IDLE_S)
    while job is not None:
        job, done_s = claim(ack=job, timeout_s=IDLE_S), time.perf_counter()
    return done_s - IDLE_S


def _get(of_ray: RayQueue) -> float:
    """Consumes items, and returns the time of the last one."""
    done_s = 0.0
    while True:
        try:
            of_ray.get(timeout=IDLE_S)
        except Empty:
            return done_s
        done_s = time.perf_counter()


def _per_second(
    fill: Callable[[list[int]], object], consume: Callable[[], float], count: int, *, wait_first: bool = False
) -> float:
    with ThreadPoolExecutor(CONSUMERS) as threads:
        consuming = [threads.submit(consume) for _ in range(CONSUMERS * wait_first)]
        time.sleep(SETTLE_S * wait_first)
        fill(list(range(count)))
        began_s = time.perf_counter()
        consuming = consuming or [threads.submit(consume) for _ in range(CONSUMERS)]
        return count / (max(each.result() for each in consuming) - began_s)
