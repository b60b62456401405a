"""`store.counter`, and transactions that commit only while a lock is held (`fence=`).

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors import kv
from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.history import calls_of
from raft_actors.analysis.checker.search import Judgement
from raft_actors.client.sender import GroupClient
from tests.support import error_cases
from tests.support.kv.clocks import Clocks
from tests.support.kv.rows import Rows
from tests.support.kv.waiters import LONG_S
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick


class TestCounters:
    def test_a_counter_loses_no_call(self, store: kv.Client) -> None:
        counter = store.counter("n")
        with ThreadPoolExecutor(8) as threads:
            values = [each.result(LONG_S) for each in [threads.submit(counter.add) for _ in range(100)]]
        assert sorted(values) == list(range(1, 101))
        assert (counter.add(-50), counter.get(), store.get("n")) == (50, 50, 50)
        assert asyncio.run(store.aio.counter("n").add(1)) == 51
        assert asyncio.run(store.aio.counter("m").get()) == 0
        for amount in (1.5, "1", 2**63, True):
            with pytest.raises(kv.InvalidArgument):
                counter.add(amount)  # type: ignore[arg-type]
        store.put("n", "12")
        for call in (counter.add, counter.get):
            with error_cases.NOT_A_NUMBER.raises():
                call()

    def test_the_history_checker_can_verify_recorded_counter_calls(
        self, servers: WatchedServers, clocks: Clocks
    ) -> None:
        rows = Rows()
        with kv.Client("test", make_client=lambda: GroupClient("test", servers), record=rows) as store:
            store.counter("n").add(2)
            store.put("n", 5)
            store.counter("n").add(2)
            store.put("s", "x")
            with error_cases.NOT_A_NUMBER.raises():
                store.counter("s").add(1)
            assert store.get("n") == 7
        verdict = judge_by_version(calls_of(rows.rows))
        assert (verdict.judgement, verdict.undecided_keys) == (Judgement.OK, ())
        added = next(row for row in rows.rows if row["op"] == "add")
        broken = [{**row, "if_version": 7} if row["op_id"] == added["op_id"] else row for row in rows.rows]
        assert judge_by_version(calls_of(broken)).judgement is Judgement.ILLEGAL


class TestAFencedTransaction:
    def test_a_transaction_is_rejected_once_its_lock_is_released(self, store: kv.Client) -> None:
        with store.lock("x") as held:
            token = pickle.loads(pickle.dumps(held))
            store.transact(lambda t: t.put("a", t.get("a", 0) + 1), fence=held)
            with store.transaction(fence=held) as t:
                t.put("a", t.get("a") + 1)
            with store.transaction(fence=held) as t:
                assert t.get("a") == 2
        with pytest.raises(kv.NotHeld):
            store.transact(lambda t: t.put("a", 7), fence=token)
        with pytest.raises(kv.NotHeld), store.transaction(fence=token) as t:
            t.get("a")
        with pytest.raises(ZeroDivisionError):
            store.transact(lambda t: 1 / 0, fence=token)
        assert store.get("a") == 2
