"""Tests that the spans of real processes reach the run, also those of a process that is killed while it waits."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import analysis, kv
from tests.support.cluster.world import FAST, PATIENCE_S, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_the_spans_of_a_thread_a_coroutine_and_a_killed_waiter_reach_the_run(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    @ray.remote(num_cpus=0)
    class Waiter:
        def work(self) -> None:
            client = kv.connect(group_name, timeout_s=PATIENCE_S)
            with client.span("job", id=17):
                client.lock("gpu").acquire()

    async def job() -> None:
        async with store.aio.span("coroutine"), store.aio.lock("disk"):
            await store.aio.transact(lambda tx: tx.get("inside"))

    def acquires(name: str) -> int:
        return load().spans.query("op == 'acquire'")["key"].tolist().count(name)

    def load() -> analysis.Run:
        return analysis.load_run(*(tmp_path / "runs").iterdir())

    options: dict[str, Any] = {"members": 1, "config": kv.Config(raft=FAST), "start_timeout_s": PATIENCE_S}
    store = kv.start(group_name, data_dir=data_dir, record_dir=str(tmp_path / "runs"), **options)
    with store, ThreadPoolExecutor(1) as pool:
        with store.span("holder"), store.lock("gpu"), store.lock("disk"):
            pool.submit(copy_context().run, store.put, "inside", 1).result()
            pool.submit(store.put, "outside", 1).result()
            coroutine = pool.submit(asyncio.run, job())
            waiter: Any = Waiter.remote()  # type: ignore[attr-defined]
            waiter.work.remote()
            eventually(lambda: acquires("gpu") == acquires("disk") == 2, PATIENCE_S)
            ray.kill(waiter)
        coroutine.result()
        assert store.get("inside") == 1
    kv.shutdown(group_name)
    run = load()
    parts = analysis.explain(run, "spans")
    unended = parts.loc[parts["latency_ms"].isna(), ["op", "cause"]]
    assert unended.to_numpy().tolist() == [["job", "lock wait"], ["acquire", "lock wait"]]
    names = run.spans.set_index("span_id")["op"].astype(str)
    assert run.ops.query("op == 'put'")["span_id"].map(names).fillna("").tolist() == ["holder", ""]
    ended = parts.dropna(subset="latency_ms").set_index("op").filter(like="_ms")
    assert ended.drop(columns="latency_ms").sum(axis="columns").tolist() == pytest.approx(ended["latency_ms"].tolist())
    assert ended["lock_wait_ms"]["coroutine"] > 0
