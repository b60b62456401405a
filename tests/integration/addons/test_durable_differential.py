"""Runs the classes of the differential test as real Ray actors, and kills them just before or after a commit.

Callers must get the answers that an actor without crashes would give.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import ray
from ray.exceptions import RayTaskError

from raft_actors import kv
from raft_actors.kv.calls import Calls
from tests.support.addons.differential.oracle import Call, Epoch, check, raised, returned
from tests.support.addons.differential.subjects import SUBJECTS
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

STORE = "differential"
CALLS = 24


@pytest.fixture(scope="module", autouse=True)
def store(ray_cluster: None, module_data_dir: str) -> Iterator[None]:
    with shutting_down(STORE), kv.start(STORE, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST)):
        yield


def start(name: str) -> Any:
    """The actor has neither a name nor a key."""
    subject = SUBJECTS[name]
    cls = ray.remote(num_cpus=0)(subject.durable(STORE))
    return cls.remote(*subject.constructor_arguments(is_durable=True))


def get(reference: Any) -> Any:
    return ray.get(reference, timeout=PATIENCE_S)


def pid_of(actor: Any) -> int:
    return int(get(actor.__ray_call__.remote(lambda _: os.getpid())))


def die_at_next_write(actor: Any, *, is_applied: bool) -> None:
    def arm(_: object) -> None:
        wait = Calls.wait

        def fatal(calls: Calls, request: Any, *args: Any, **kwargs: Any) -> Any:
            # A new unnamed actor also writes to delete the states of dead ones.
            if request.read is not None or threading.current_thread().name == "kv-durable-clean-up":
                return wait(calls, request, *args, **kwargs)
            if is_applied:
                wait(calls, request, *args, **kwargs)
            os._exit(1)

        Calls.wait = fatal  # type: ignore[assignment]

    get(actor.__ray_call__.remote(arm))


@pytest.mark.parametrize(
    "name", ["Tree", "Scheduler", "Trainer", "WordCounts", "Index", "Breaker", "Exporter", "Registry", "Board"]
)
def test_the_callers_of_a_sync_class_cannot_tell_that_it_has_died(name: str) -> None:
    subject, actor, chance, epoch, pids = SUBJECTS[name], start(name), random.Random(name), Epoch(), set()
    for number in range(CALLS + 1):
        if number in (CALLS // 3, CALLS * 2 // 3):
            pids.add(pid_of(actor))
            die_at_next_write(actor, is_applied=len(pids) == 1)
        method = chance.choice(sorted(subject.methods)) if number < CALLS else "describe"
        epoch.events.append(call := Call(number, method, tuple(map(chance.choice, subject.methods.get(method, ())))))
        try:
            epoch.answers[number] = returned(get(getattr(actor, method).remote(*call.arguments)))
        except RayTaskError as error:
            epoch.answers[number] = raised(error.cause)
    check(subject, [epoch])
    assert len(pids | {pid_of(actor)}) == 3
    ray.kill(actor)


def test_rays_queue_keeps_its_items_and_its_waiters() -> None:
    queue = start("RayQueue")
    waiter = queue.get.remote(timeout=10 * PATIENCE_S)
    pid = pid_of(queue)
    die_at_next_write(queue, is_applied=False)
    get(queue.put_nowait_batch.remote([1, 2]))
    assert get(waiter) == 1
    assert pid_of(queue) != pid
    get(queue.put.remote(3))
    blocked = queue.put.remote(4)
    assert get(queue.full.remote())
    pid = pid_of(queue)
    ray.kill(queue, no_restart=False)
    eventually(lambda: pid_of(queue) != pid)
    assert [get(queue.get.remote()) for _ in range(3)] == [2, 3, 4]
    assert (get(blocked), get(queue.empty.remote())) == (None, True)
    ray.kill(queue)


def test_a_restart_interrupts_a_waiting_call_only_if_it_has_already_committed_a_change() -> None:
    meeting = start("Rendezvous")
    watcher, first = meeting.wait_for_count.remote(2), meeting.arrive.remote()
    assert get(meeting.wait_for_count.remote(1)) == 1
    ray.kill(meeting, no_restart=False)
    with pytest.raises(kv.Interrupted):
        get(first)
    assert get([meeting.arrive.remote(), watcher]) == [2, 2]
    ray.kill(meeting)
