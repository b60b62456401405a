"""Simulated experiments whose cause is known: the rows, the tables and the figures must tell what happened."""

from __future__ import annotations

import asyncio

import pytest

import raft_actors
from raft_actors import analysis, kv

pytestmark = pytest.mark.long


def test_callers_who_wait_for_a_lock_have_not_stalled() -> None:
    async def work(store: kv.Client) -> None:
        with sim.due_at(sim.now_s):
            async with store.aio.lock("x"):
                await asyncio.sleep(0.1)
                await store.aio.put("k", 1)

    with raft_actors.simulate() as sim:
        sim.gather(*(work(sim.connect()) for _ in range(5)))
    assert "stalled" not in analysis.summary(sim.run, "fault")["evidence"].fillna("").item()


class TestDroppedCalls:
    @pytest.mark.parametrize(("of_requests", "of_replies"), [(0.1, 0), (0, 0.1), (0.3, 0.3)])
    def test_each_has_one_row_before_and_after_it_fails(self, of_requests: float, of_replies: float) -> None:
        with raft_actors.simulate() as sim:
            store = sim.connect(timeout_s=60)
            sim.faults.drop(request=of_requests, reply=of_replies)
            for number in range(100):
                store.put("k", number)
            sim.faults.heal()
            early = sim.run.rpcs.query("outcome == 'dropped'")
            sim.sleep(5)
        assert len(early) == sum(row["dropped"] for row in sim.faults.counts()) > 10
        assert len(early) == len(sim.run.rpcs.query("outcome == 'dropped'"))
        assert early.query("method == 'submit'")["latency_ms"].min() >= 1000

    def test_a_cut_link_has_rows_also_for_one_way_messages(self) -> None:
        with raft_actors.simulate() as sim:
            sim.faults.isolate(2)
            sim.faults.kill(2)
            sim.sleep(3)
        dropped = sim.run.rpcs.query("outcome == 'dropped'")
        assert len(dropped) == sum(row["cut"] for row in sim.faults.counts())
        assert "hello" in set(dropped["method"])

    def test_a_call_whose_duplicate_is_answered_is_not_dropped(self) -> None:
        with raft_actors.simulate() as sim:
            store = sim.connect("c1")
            store.put("k", 1)
            sim.faults.duplicate(1, late_ms=(50, 50), src="c1")
            sim.faults.drop(reply=1, method="query")
            read = store.submit_get("k")
            sim.sleep(0.02)
            sim.faults.heal()
            assert read.result() == 1
        assert sum(row["dropped"] for row in sim.faults.counts()) == 1
        assert set(sim.run.rpcs["outcome"]) == {"ok"}
