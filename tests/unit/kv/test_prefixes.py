"""`delete_prefix`, which deletes in several bounded steps, and `count` and `key in store`.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import math
import pickle
import time
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import SCAN_LIMIT_MAX, Opcode
from raft_actors.kv.protocol.encoded import ITEM, pack_many
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.recipes.steps import Steps
from raft_actors.kv.server import keyspace
from tests.support import error_cases
from tests.support.kv.store import Store

pytestmark = pytest.mark.quick

Delete = Callable[..., int]


@pytest.fixture(params=["blocking", "aio"])
def delete_prefix(request: pytest.FixtureRequest, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> Delete:
    """Deletes in steps of 10 keys, in a store with 25 keys under "run/" and three beside them."""
    monkeypatch.setattr(keyspace, "STEP_WORK_MAX", 10)
    store.put_many(dict.fromkeys(["run", "run0", "rum/", *(f"run/{number:02}é" for number in range(25))]))
    if request.param == "aio":
        return lambda *arguments, **options: asyncio.run(store.aio.delete_prefix(*arguments, **options))
    return store.delete_prefix


def before_the_second_step(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    build, actions = Requests.delete_prefix, [action]

    def delete_prefix(self: Requests, prefix: str, before: Any) -> Any:
        if before is not None and actions:
            actions.pop()()
        return build(self, prefix, before)

    monkeypatch.setattr(Requests, "delete_prefix", delete_prefix)


class TestDeletePrefix:
    def test_only_keys_with_the_prefix_are_deleted(self, store: kv.Client, delete_prefix: Delete) -> None:
        store.queue("run/").put(1)
        assert delete_prefix("run/", timeout_s=math.inf) == 25
        assert (list(store.scan()), store.queue("run/").qsize()) == (["rum/", "run", "run0"], 1)
        assert delete_prefix("run/") == 0

    def test_keys_written_during_the_deletion_are_kept(
        self, store: kv.Client, delete_prefix: Delete, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        written = dict.fromkeys(["run/00é", "run/20é", *(f"run/15/{number:02}" for number in range(30))])
        before_the_second_step(monkeypatch, lambda: store.submit_put_many(written).result())
        assert delete_prefix("run/") == 24
        assert store.scan("run/") == written

    def test_a_timeout_reports_how_many_keys_were_deleted(
        self, store: kv.Client, delete_prefix: Delete, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        take, steps_taken = Steps.take, []

        async def take_an_hour(steps: Steps, request: Callable[[], Any]) -> Any:
            steps_taken.append(result := await take(steps, request))
            return result

        monkeypatch.setattr(Steps, "take", take_an_hour)
        monkeypatch.setattr(store._calls, "now_s", lambda: time.monotonic() + 3600 * len(steps_taken))
        with pytest.raises(kv.Timeout) as raised:
            delete_prefix("run/", timeout_s=5400)
        late = pickle.loads(pickle.dumps(raised.value))
        assert (late.done_count, late.outcome, store.count("run/")) == (20, "unknown", 5)
        assert "partly done, for at least 20 keys" in str(late)

    def test_each_step_is_fenced(
        self, store: kv.Client, delete_prefix: Delete, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        fence = kv.types.LeaseToken("test", store.lock("lock").acquire().id)
        before_the_second_step(monkeypatch, lambda: store._calls.submit(store._requests.end_lease(fence.id)).result())
        for expected in ((10, "unknown"), (0, "not_done")):
            with pytest.raises(kv.NotHeld) as raised:
                delete_prefix("run/", fence=fence)
            assert (raised.value.done_count, raised.value.outcome, store.count("run/")) == (*expected, 15)

    def test_ctrl_c_reports_how_many_keys_were_deleted(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        def interrupt() -> None:
            raise KeyboardInterrupt

        monkeypatch.setattr(keyspace, "STEP_WORK_MAX", 1)
        store.put_many({"a1": 1, "a2": 2})
        before_the_second_step(monkeypatch, interrupt)
        with pytest.raises(KeyboardInterrupt) as raised:
            store.delete_prefix("a")
        assert "at least 1 keys" in raised.value.__notes__[0]

    @pytest.mark.parametrize("prefix", ["", None, b"run/", "\ud800"])
    def test_a_bad_prefix_is_rejected(self, store: kv.Client, delete_prefix: Delete, prefix: Any) -> None:
        with pytest.raises(kv.InvalidArgument) as raised:
            delete_prefix(prefix)
        assert (raised.value.outcome, store.count()) == ("not_done", 28)

    @pytest.mark.parametrize("prefix", [b"", ITEM])
    def test_the_store_rejects_a_prefix_that_no_client_sends(self, prefix: bytes) -> None:
        with error_cases.KEY_INVALID.raises():
            results.decode_prefix_deleted(
                Store().apply(bytes((Opcode.DELETE_PREFIX,)) + pack_many((prefix, None, None)))
            )


@pytest.mark.long
def test_count_is_the_length_of_a_scan(store: kv.Client) -> None:
    store.put_many(dict.fromkeys([*map(str, range(5000)), "1\U0010ffff", "\U0010ffff"]))
    store.queue("jobs").put(1)
    store.delete_prefix("2")
    for prefix in ("", "1", "12", "2", "3", "4999", "5", "x", "\U0010ffff"):
        assert store.count(prefix) == asyncio.run(store.aio.count(prefix)) == len(store.scan(prefix))


def test_a_key_is_in_the_store_whatever_its_value(store: kv.Client) -> None:
    store.put("none", None)
    assert ("none" in store, "other" in store) == (True, False)
    assert (asyncio.run(store.aio.contains("none")), store.submit_contains("other").result()) == (True, False)
    with error_cases.KEY_INVALID.raises():
        store.contains(7)  # type: ignore[arg-type]


def test_one_query_reads_many_ranges_whole_and_costs_no_more_than_a_scan(store: kv.Client) -> None:
    store.put_many({"small/a": 1, "single": 2})
    store.put_many({f"medium/{number}": 0 for number in range(SCAN_LIMIT_MAX // 10)})
    store.put_many({f"large/{number}": 0 for number in range(SCAN_LIMIT_MAX // 4)})
    ranges = [("small/", "single", "no"), ("large/",), ("no",), *[("medium/",)] * 10]
    pages = store._calls.wait(store._requests.scan_many(ranges))
    small, large, none, *others = [None if page.more else page.items for page in pages]
    assert (list(small or ()), large, none) == (["single", "small/a"], None, {})
    assert [each and len(each) for each in others] == [SCAN_LIMIT_MAX // 10] * 8 + [None] * 2
