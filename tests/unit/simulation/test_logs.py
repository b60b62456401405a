"""The rows of `run.logs` give each member's true log at every moment, and `plot_logs` draws that log."""

from __future__ import annotations

from dataclasses import replace

import pytest
from matplotlib.figure import Figure

from raft_actors import RaftConfig, analysis, simulate
from raft_actors.analysis.stats.logs import log_at
from raft_actors.core.types import LogIndex


@pytest.mark.slow
def test_the_rows_follow_truncations_snapshots_and_crashes() -> None:
    seen = []
    with simulate(config=RaftConfig(snapshot_log_bytes=4096)) as sim:
        store = sim.connect("c")

        def work(count: int, size: int = 1) -> None:
            for number in range(count):
                store.submit_put(f"k{number % 3}", "x" * size)
                sim.sleep(0.2)
                for member, peer in sim._world.running_peers().items():
                    state, log = peer.engine.state, peer.engine.state.log
                    terms = {n: log.term_at(LogIndex(n)) for n in range(log.base.index + 1, log.last.index + 1)}
                    seen.append((member, sim.now_s, (terms, state.durable_index, state.commit_index)))

        work(2)
        for size in (1, 3000):  # the second leader misses so much that it needs a snapshot
            sim.faults.cut(sim.faults.pick("leader"), None, method="append_entries")
            work(8, size)
            sim.faults.heal()
            work(3, size)
        sim.faults.slow_disk(follower := sim.faults.pick("follower"), 500)
        work(1)
        sim.faults.kill(follower)
        sim.faults.heal()
        work(25, 3000)
    logs = sim.run.logs
    assert logs["kind"].value_counts().all()
    assert "state_replaced" in {*sim.run.events["kind"]}
    for member, at_s, true in seen:
        found = log_at(logs[logs["member"] == member], round(at_s * 1e9) + 998)
        assert found is not None
        terms = {index: found.term_at(index) for index in range(found.first_index, found.last_index + 1)}
        assert (terms, found.synced_index, found.commit_index) == true, (member, at_s)


def test_a_run_without_its_oldest_rows_is_drawn_from_the_next_listing() -> None:
    with simulate(1) as sim:
        sim.connect().put("k", 1)
        sim.sleep(11)
    run = replace(sim.run, logs=sim.run.logs.query("t_change > 1e9"))
    early, late = (analysis.plot_logs(run, at_s, ax=Figure().subplots()) for at_s in (5, None))
    assert [text.get_text() for text in early.texts][1:] == ["not recorded at this time"]
    assert [text.get_text() for text in late.texts][1:] == ["1"] * run.ops["log_index"].max()
