"""When `release()` of a queue claim uses up one of the item's tries.

The queue allows one try, so a try that counts leaves a dead letter. `store` is a real client of in-memory servers
(tests/unit/kv/conftest.py).
"""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import kv
from tests.support.kv.apis import Api
from tests.support.kv.clocks import Clocks


@pytest.fixture
def jobs(store: kv.Client) -> kv.types.Queue:
    jobs = store.queue("jobs", tries=1, backoff_s=(50, 50))
    jobs.put("job", key="name")
    return jobs


@pytest.mark.parametrize(
    ("count", "read", "options", "counts"),
    [
        (None, "tries", {}, False),
        (None, "value", {}, True),
        (None, "key", {}, True),
        (None, "tries", {"error": "no"}, True),
        (None, "tries", {"count_try": True}, True),
        (None, "value", {"count_try": False, "error": "no"}, False),
        (5, "tries", {}, False),
        (5, "values", {}, True),
        (5, "values", {"count_try": False}, False),
    ],
)
def test_a_try_counts_once_the_claim_was_read(
    jobs: kv.types.Queue, api: Api, count: int | None, read: str, options: dict[str, Any], counts: bool
) -> None:
    queue = api.store.queue("jobs")
    claim = api.run(queue.claim) if count is None else api.run(queue.claim_many, count)
    getattr(claim, read)
    api.run(claim.release, **options)
    state = jobs.state()
    assert (state.dead, state.waiting, state.items[0].tries) == ((1, 0, 1) if counts else (0, 1, 0))


def test_an_unread_claim_is_handed_back_from_its_block(jobs: Any) -> None:
    with jobs.claim() as job:
        job.release()
    assert jobs.claim(timeout_s=0).tries == 1


def test_a_delay_holds_without_a_try(jobs: Any, clocks: Clocks) -> None:
    jobs.claim().release(delay_s=2)
    assert jobs.claim(timeout_s=0) is None
    clocks.pass_time(2)
    assert jobs.claim(timeout_s=0).tries == 1
