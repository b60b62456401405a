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
