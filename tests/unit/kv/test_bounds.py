"""One call may touch at most 10,000 keys, and a result is never truncated silently.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
from click.testing import CliRunner

from raft_actors import kv
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX
from raft_actors.kv.protocol.leases import CONTENDERS_MAX
from raft_actors.kv.protocol.queues import ITEMS_SHOWN_MAX, encode_enqueue
from raft_actors.kv.protocol.results import decode_version
from tests.support import error_cases
from tests.support.kv.queues import enqueue_of
from tests.support.kv.store import GENEROUS, Store, to_encoded


def keys(count: int, prefix: str = "k") -> dict[str, int]:
    return {f"{prefix}{number:05}": number for number in range(count)}


def write_one_by_one(transaction: kv.Transaction, count: int) -> None:
    transaction.get("k00000")  # a key that is read and written counts once
    for key, value in keys(count - 1).items():
        transaction.put(key, value)
    transaction.delete("last")


def read_in_halves(transaction: kv.Transaction, count: int) -> None:
    transaction.get_many(keys(count // 2, "a"))
    transaction.get_many(keys(count - count // 2, "b"))


CALLS: dict[str, Callable[[kv.Client, int], Any]] = {
    "put_many": lambda store, count: store.put_many(keys(count)),
    "submit_put_many": lambda store, count: store.submit_put_many(keys(count)).result(),
    "aio.put_many": lambda store, count: asyncio.run(store.aio.put_many(keys(count))),
    "get_many": lambda store, count: store.get_many(keys(count)),
    "aio.get_many": lambda store, count: asyncio.run(store.aio.get_many(keys(count))),
    "commit, in all its parts": lambda store, count: store.commit(
        compare=[kv.version_of("a") == 0, kv.version_of("k00000") == 0], then=keys(count - 2), otherwise={"b": 1}
    ),
    "commit, conditions on one key": lambda store, count: store.commit(compare=[kv.version_of("a") == 0] * count),
    "a transaction's writes": lambda store, count: store.transact(lambda t: write_one_by_one(t, count)),
    "a transaction's reads": lambda store, count: store.transact(lambda t: read_in_halves(t, count)),
    "put_nowait_batch": lambda store, count: store.queue("jobs").put_nowait_batch(range(count)),
}


class TestACallHasAtMostTenThousandKeys:
    @pytest.mark.slow(except_cases=3)
    @pytest.mark.long
    @pytest.mark.parametrize("call", CALLS)
    def test_one_key_more_is_rejected_and_writes_nothing(self, store: kv.Client, call: str) -> None:
        with pytest.raises(kv.InvalidArgument, match="at most 10,000") as rejection:
            CALLS[call](store, CALL_KEYS_MAX + 1)
        assert rejection.value.outcome == "not_done"
        assert (store.scan(), store.queue("jobs").qsize()) == ({}, 0)
        CALLS[call](store, CALL_KEYS_MAX)

    def test_a_queue_rejects_an_oversized_batch_without_consuming_all_of_it(self, store: kv.Client) -> None:
        with error_cases.TOO_MANY_KEYS.raises():
            store.queue("jobs").get_nowait_batch(CALL_KEYS_MAX + 1)
        with error_cases.TOO_MANY_KEYS.raises():
            store.queue("jobs").put_nowait_batch(itertools.islice(items := itertools.count(), 3 * CALL_KEYS_MAX))
        assert next(items) == CALL_KEYS_MAX + 1

    def test_the_machine_also_rejects_too_many_items(self) -> None:
        store, values = Store(), [to_encoded(1)] * (CALL_KEYS_MAX + 1)
        with error_cases.TOO_MANY_KEYS.raises():
            decode_version(store.apply(encode_enqueue(enqueue_of(*values), limits=GENEROUS)))
        assert len(store.machine) == 0


SCANS: dict[str, Callable[..., dict[str, Any]]] = {
    "scan": lambda store, **options: store.scan("k", **options),
    "submit_scan": lambda store, **options: store.submit_scan("k", **options).result(),
    "aio.scan": lambda store, **options: asyncio.run(store.aio.scan("k", **options)),
}


class TestAResultIsCompleteOrRaises:
    @pytest.mark.long
    def test_a_scan_of_many_keys(self, store: kv.Client) -> None:
        store.put_many(keys(CALL_KEYS_MAX))
        for scan in SCANS.values():
            assert scan(store) == keys(CALL_KEYS_MAX)
        assert store.transact(lambda t: t.scan("k")) == keys(CALL_KEYS_MAX)
        store.put("kz", 0)
        for scan in SCANS.values():
            with pytest.raises(kv.errors.SizeLimitExceeded, match="read all with scan_iter"):
                scan(store)
            assert scan(store, limit=3) == keys(3)
        with error_cases.TOO_MANY_KEYS.raises():
            store.transact(lambda t: t.scan("k"))
        assert len(dict(store.scan_iter("k"))) == CALL_KEYS_MAX + 1
        assert dict(store.scan_iter("k", start_after="k09998", consistency="stale")) == {"k09999": 9999, "kz": 0}

    @pytest.mark.long
    def test_a_scan_of_large_values(self, store: kv.Client) -> None:
        names = list(keys(10))
        for key in names:
            store.put(key, bytes(1_000_000))
        for scan, limit in itertools.product(SCANS.values(), (None, 9)):
            with pytest.raises(kv.errors.SizeLimitExceeded, match="only 8 keys"):
                scan(store, limit=limit)
        assert list(store.scan("k", limit=8)) == names[:8]
        assert list(store.transact(lambda t: t.scan("k"))) == names
        assert list(store.transact(lambda t: t.scan("k", limit=9))) == names[:9]

    def test_a_scan_in_a_transaction_fills_its_limit_despite_deleted_keys(self, store: kv.Client) -> None:
        store.put_many(keys(6))
        with store.transaction() as t:
            t.delete("k00000")
            t.delete("k00003")
            assert list(t.scan("k", limit=3).values()) == [1, 2, 4]

    @pytest.mark.long
    def test_a_listing_of_many_contenders(self, store: kv.Client) -> None:
        held = [store.lease() for _ in range(CONTENDERS_MAX)]
        assert len(store.contenders()) == CONTENDERS_MAX
        held.append(store.lease())
        with error_cases.RESULT_TOO_LARGE.raises():
            store.contenders()
        assert [place.lease_id for place in store.contenders(limit=2)] == [lease.id for lease in held[:2]]

    def test_a_queue_says_that_it_lists_only_its_first_items(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(Common, "store", lambda _: nullcontext(store))
        jobs = store.queue("jobs")
        for count, has_more in ((ITEMS_SHOWN_MAX, False), (1, True)):
            jobs.put_nowait_batch(range(count))
            assert jobs.state().has_more is has_more
            assert ("the first 1,000 items are shown" in CliRunner().invoke(cli, ["queue", "jobs"]).stderr) is has_more
