"""Tests that the spans of real processes reach the run, also those of a process that is killed while it waits."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import analysis, kv
from tests.integration.cluster.test_exiting_clients import start
from tests.support.cluster.world import PATIENCE_S, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long]


def test_a_killed_waiters_span_has_no_end_and_a_threads_operations_know_their_span(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    @ray.remote(num_cpus=0)
    class Waiter:
        def work(self) -> None:
            client = kv.connect(group_name, timeout_s=PATIENCE_S)
            with client.span("job", id=17):
                client.lock("gpu").acquire()

    def load() -> analysis.Run:
        return analysis.load_run(*(tmp_path / "runs").iterdir())

    with start(group_name, data_dir, tmp_path / "runs", has_faults=False) as store, ThreadPoolExecutor(1) as pool:
        with store.span("holder"), store.lock("gpu"):
            pool.submit(copy_context().run, store.put, "inside", 1).result()
            pool.submit(store.put, "outside", 1).result()
            waiter: Any = Waiter.remote()  # type: ignore[attr-defined]
            waiter.work.remote()
            eventually(lambda: (load().spans["op"] == "acquire").sum() == 2, PATIENCE_S)
            ray.kill(waiter)
        assert store.get("inside") == 1
    kv.shutdown(group_name)
    run = load()
    parts = analysis.explain(run, "spans")
    unended = parts.loc[parts["latency_ms"].isna(), ["op", "cause"]]
    assert unended.to_numpy().tolist() == [["job", "lock wait"], ["acquire", "lock wait"]]
    assert run.ops.query("op == 'put'")["span_id"].fillna("").tolist() == [run.spans["span_id"][0], ""]
    assert parts.filter(like="_ms").iloc[0].sum() == pytest.approx(2 * parts["latency_ms"][0])
