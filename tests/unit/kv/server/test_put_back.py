"""The command that undoes the acknowledgement of a cancelled `get`."""

from __future__ import annotations

import pytest

from raft_actors import kv
from raft_actors.kv.protocol import queue_requests
from tests.support import error_cases


def claimed(store: kv.Client) -> kv.types.Claim:
    jobs = store.queue("jobs", 2)
    jobs.put("first", key="key")
    jobs.put("second")
    job = jobs.claim()
    assert job is not None
    return job


def put_back(store: kv.Client, job: kv.types.Claim, **changes: int) -> int:
    items = [item._replace(tries=0, **changes) for item in job._held.items]  # type: ignore[arg-type]
    return store._calls.wait(queue_requests.put_back(b"jobs", job.id, items))


def test_the_item_returns_once_with_its_key_although_the_queue_and_the_store_are_full(store: kv.Client) -> None:
    (job := claimed(store)).ack()
    (jobs := store.queue("jobs")).put("third")
    store.set_quota(1)
    assert [put_back(store, job), put_back(store, job)] == [1, 0]
    assert list(jobs.peek().values()) == ["first", "second", "third"]
    with store.transaction() as transaction:
        transaction.dequeue(jobs, key="key")
    assert list(jobs.peek().values()) == ["second", "third"]


def test_a_late_acknowledgement_cannot_remove_the_item(store: kv.Client) -> None:
    job = claimed(store)
    assert put_back(store, job) == 0
    with pytest.raises(kv.errors.ClaimLost):
        job.ack()
    assert store.queue("jobs").get_nowait_batch(2) == ["first", "second"]


def test_a_newer_item_with_the_same_key_stands_for_it(store: kv.Client) -> None:
    (job := claimed(store)).ack()
    store.queue("jobs").put("newer", key="key")
    assert put_back(store, job) == 0


def test_a_number_that_a_later_item_could_get_is_rejected(store: kv.Client) -> None:
    job = claimed(store)
    with error_cases.COMMAND_MALFORMED.raises():
        put_back(store, job, number=job.number + 1000)
    job.ack()
