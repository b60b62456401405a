"""`Queue.peek` reads the waiting items, and changes nothing. The store's servers run in this process."""

from __future__ import annotations

import pytest

from raft_actors import kv
from tests.support.kv.apis import Api

pytestmark = pytest.mark.quick


def test_peek_returns_the_waiting_items_in_order_and_leaves_them(api: Api, store: kv.Client) -> None:
    jobs, peek = store.queue("jobs"), api.store.queue("jobs").peek
    assert api.run(peek) == {}
    jobs.put_nowait_batch(["claimed", "a", "b"])
    jobs.put("delayed", delay_s=60)
    jobs.put("c")
    with jobs.claim():
        found = api.run(peek)
        first, second, _ = found
        assert list(found.values()) == ["a", "b", "c"]
        assert api.run(peek, start_after=first, limit=1) == {second: "b"}
    with jobs.claim() as claim:
        assert (claim.number, claim.tries) == (first, 1)


@pytest.mark.long
@pytest.mark.parametrize(("count", "size_bytes"), [(2_001, 1), (10, 2**20)])
def test_peek_pages_through_results_larger_than_one_answer(store: kv.Client, count: int, size_bytes: int) -> None:
    jobs, items = store.queue("jobs"), [bytes([number % 256]) * size_bytes for number in range(count)]
    for half in (items[:5], items[5:]):
        jobs.put_nowait_batch(half)
    assert list(jobs.peek(limit=10_000).values()) == items
    assert list(jobs.peek(limit=count - 1).values()) == items[:-1]


@pytest.mark.parametrize("options", [{"limit": 0}, {"limit": 10_001}, {"start_after": -1}, {"start_after": "1"}])
def test_bad_numbers_are_rejected(store: kv.Client, options: dict[str, int]) -> None:
    with pytest.raises(kv.InvalidArgument):
        store.queue("jobs").peek(**options)
