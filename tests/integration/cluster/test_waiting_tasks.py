"""Tests that a Ray task releases its CPUs while it waits for the store, as it does in `ray.get`.

The cluster has two CPUs, so a waiting task that kept both would block all other tasks.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any
from unittest import mock

import psutil
import pytest
import ray
from ray.exceptions import TaskCancelledError

from raft_actors import kv
from raft_actors.client import task_cpu
from raft_actors.kv import calls
from tests.support.cluster.world import FAST, PATIENCE_S, all_running, eventually, kill_process, shutting_down

pytestmark = pytest.mark.cluster

NAME = "waiting-tasks"
LONG_S = 600
Wait = Callable[[kv.Client], object]


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with (
        shutting_down(NAME),
        kv.start(NAME, members=3, data_dir=module_data_dir, config=kv.Config(raft=FAST)) as client,
    ):
        yield client


@ray.remote
def run(function: Wait) -> object:
    return function(kv.connect(NAME, timeout_s=PATIENCE_S))


def waiting(store: kv.Client, wait: Wait) -> Any:
    """Starts a task that takes both CPUs, and returns when it is about to wait."""

    def announced(client: kv.Client) -> object:
        client.put("begun", True)
        return wait(client)

    store.delete("begun", timeout_s=PATIENCE_S)
    task = run.options(num_cpus=2).remote(announced)
    eventually(lambda: store.get("begun"))
    return task


def require_free_cpus(beside: Any) -> None:
    ray.get(ray.remote(num_cpus=2)(lambda: None).remote(), timeout=PATIENCE_S)
    assert not ray.wait([beside], timeout=0)[0], "the task has stopped waiting"


def cancel(task: Any) -> None:
    ray.cancel(task)
    with pytest.raises(TaskCancelledError):
        ray.get(task, timeout=PATIENCE_S)


def test_two_consumers_let_their_producer_run(store: kv.Client) -> None:
    def consume(client: kv.Client) -> object:
        client.counter("consumers").add(1)
        return client.queue("jobs").get()

    consumers = [run.remote(consume) for _ in range(2)]
    eventually(lambda: store.get("consumers") == 2)
    run.remote(lambda client: client.queue("jobs").put_nowait_batch([1, 2]))
    assert sorted(ray.get(consumers, timeout=PATIENCE_S)) == [1, 2]


WAITS: dict[str, Wait] = {
    "lock": lambda client: client.lock("taken").acquire(timeout_s=LONG_S),
    "semaphore": lambda client: client.semaphore("taken", permits=1).acquire(timeout_s=LONG_S),
    "election": lambda client: client.election("taken").lead().acquire(),
    "barrier": lambda client: client.barrier("alone", parties=2).wait(timeout_s=LONG_S),
    "claim": lambda client: client.queue("empty").claim(timeout_s=LONG_S),
    "put": lambda client: [client.queue("full", maxsize=1).put(item) for item in range(2)],
    "limiter": lambda client: [client.rate_limiter("slow", per_s=1 / LONG_S).take() for _ in range(2)],
    "wait_for": lambda client: client.wait_for("never", timeout_s=LONG_S),
    "watch": lambda client: next(client.watch("never/")),
}


@pytest.mark.parametrize("kind", WAITS)
def test_every_kind_of_wait_frees_the_cpus_and_can_be_cancelled(store: kv.Client, kind: str) -> None:
    with store.lock("taken", timeout_s=PATIENCE_S):
        task = waiting(store, WAITS[kind])
        require_free_cpus(task)
        cancel(task)


def test_a_mailbox_and_a_future_wake_the_task_without_waiting_for_a_poll(store: kv.Client) -> None:
    """A *mailbox* is a queue from which a waiting call takes its messages. If a wake-up were missed, the task would
    sleep until its *anchor* returns: a call that a server answers after `HOLD_S` (client/task_cpu.py)."""

    def wait(client: kv.Client) -> object:
        # Start with a new anchor: one from an earlier test could return early and hide a missed wake-up.
        task_cpu._state.anchor, task_cpu._state._next_anchor_s = None, 0.0
        waiter, future = calls.ThreadWaiter(client._calls), Future[int]()
        mailbox, began_s = waiter.mailbox(), time.monotonic()
        with mock.patch.object(calls, "POLL_S", LONG_S):
            threading.Timer(0.2, mailbox.put, [1]).start()
            threading.Timer(0.4, future.set_result, [2]).start()
            return calls.run(mailbox.get(LONG_S)), calls.run(waiter.result(future)), time.monotonic() - began_s

    *results, took_s = ray.get(waiting(store, wait), timeout=PATIENCE_S)
    assert results == [1, 2]
    assert took_s < task_cpu.HOLD_S / 2


def test_an_alarm_ends_the_wait_with_its_own_exception(store: kv.Client) -> None:
    """An exception raised by a signal handler inside `ray.wait` is lost at the next miss in Python's type cache
    (Ray 2.61). The timer forces such a miss, so the task must have left `ray.wait` in time."""

    def wait(client: kv.Client) -> object:
        before = signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        threading.Timer(2.5, sys._clear_type_cache).start()
        try:
            return client.wait_for("never", timeout_s=LONG_S)
        finally:
            signal.signal(signal.SIGALRM, before)

    with pytest.raises(ZeroDivisionError):
        ray.get(waiting(store, wait), timeout=PATIENCE_S)


@pytest.mark.long
def test_the_cpus_stay_free_through_an_outage(store: kv.Client) -> None:
    task = waiting(store, lambda client: client.queue("outage").get())
    servers = [psutil.Process(each.server_pid) for each in eventually(lambda: all_running(NAME))]
    try:
        for server in servers:
            server.suspend()
        require_free_cpus(task)
    finally:
        kill_process(*(server.pid for server in servers))
    require_free_cpus(task)
    store.queue("outage").put("job", timeout=PATIENCE_S)
    assert ray.get(task, timeout=PATIENCE_S) == "job"
