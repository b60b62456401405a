"""Handles such as `store.lock(...)` and `store.queue(...)` keep their options when they are pickled for a Ray task."""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable
from typing import Any

import cloudpickle
import pytest

from raft_actors import kv

pytestmark = pytest.mark.quick

MADE: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("x", ttl_s=20, timeout_s=3),
    "semaphore": lambda store: store.semaphore("x", permits=2),
    "election": lambda store: store.election("x", ttl_s=20),
    "term": lambda store: store.election("x").lead(),
    "barrier": lambda store: store.barrier("x", parties=3),
    "queue": lambda store: store.queue("x", 3, tries=2),
    "counter": lambda store: store.counter("x"),
    "rate_limiter": lambda store: store.rate_limiter("x", per_s=2, burst=3),
}


def options(handle: object) -> dict[str, Any]:
    """Returns the handle's options, including those of the lock inside it."""
    found: dict[str, Any] = {}
    for name, value in vars(handle).items():
        if isinstance(value, (str, int, float, dict)):
            found[name] = value
        elif name == "_lock":
            found.update(options(value))
    return found


@pytest.mark.parametrize("is_aio", [False, True], ids=["threads", "coroutines"])
@pytest.mark.parametrize("kind", MADE)
def test_a_handle_can_be_sent_to_a_task(store: kv.Client, kind: str, is_aio: bool) -> None:
    handle = MADE[kind](store.aio if is_aio else store)
    there = handle
    for pickler in (pickle, cloudpickle):
        there = pickler.loads(pickler.dumps(there))  # a task may send it on
    assert type(there) is type(handle)
    assert options(there) == options(handle)


def test_the_copy_of_a_held_lock_is_not_held(store: kv.Client) -> None:
    lock = store.lock("x", timeout_s=math.inf)
    with lock:
        there = pickle.loads(pickle.dumps(lock))
        with pytest.raises(kv.InvalidArgument, match="no open `with` block"):
            there.__exit__(None, None, None)
        assert len(store.contenders("x")) == 1
