"""Simulated experiments whose cause is known: the rows, the tables and the figures must tell what happened."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from matplotlib.patches import StepPatch

import raft_actors
from raft_actors import analysis, kv
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.faults import Part
from tests.support.analysis.runs import labels_of

pytestmark = pytest.mark.long


@contextmanager
def loaded(**options: Any) -> Iterator[raft_actors.Simulation[kv.Client]]:
    """Starts 50 puts a second, from one second before the block until three seconds after it."""

    async def load(store: kv.Client) -> None:
        while True:
            store.submit_put("k", 1)
            await asyncio.sleep(0.02)

    with raft_actors.simulate(**options) as sim:
        loading = sim.spawn(load(sim.connect()))
        sim.sleep(1)
        yield sim
        sim.sleep(3)
        loading.cancel()
        sim.sleep(0.1)


@pytest.fixture(scope="module")
def deposed() -> analysis.Run:
    """Without pre-vote, an isolated follower returns with a higher term."""
    with loaded(members=5, pre_vote=False) as sim:
        sim.faults.isolate("follower")
        sim.sleep(5)
        sim.faults.heal()
    return sim.run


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
    @pytest.mark.slow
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


class TestTheAftermathOfAFault:
    @pytest.mark.slow
    def test_a_returning_followers_outage_is_in_the_faults_rows(self, deposed: analysis.Run) -> None:
        change = analysis.leader_gaps(deposed).iloc[-1]
        assert change["reason"].startswith(f"member {change['leader_before']}: saw the higher term ")
        assert analysis.unavailability(deposed)["gap_ms"].item() == change["gap_ms"] > 600
        without, under = analysis.summary(deposed, "fault")["max_ms"]
        assert without < 30 < 600 < under
        assert deposed.rpcs.query("method == 'request_vote'")["fault"].iloc[-1] == "isolate follower"
        assert f"gap {change['gap_ms']:,.0f} ms" in "".join(labels_of(analysis.plot_rate(deposed)))

    @pytest.mark.slow
    def test_a_leader_that_was_killed_does_not_name_the_term_that_it_sees_after_its_restart(self) -> None:
        with loaded() as sim:
            sim.faults.kill(0, 1, 2)
            sim.faults.cut(0, None, method="request_vote", part=Part.REQUEST)
            sim.faults.cut(1, 2)
            sim.sleep(2)
        assert "higher term" not in analysis.leader_gaps(sim.run)["reason"].iloc[-1]


class TestOutagesShow:
    def test_the_throughput_is_zero_for_as_long_as_each_outage(self) -> None:
        with loaded() as sim:
            for _ in range(4):
                sim.faults.kill("leader")
                sim.sleep(3)
        rates, edges_s, _ = analysis.plot_rate(sim.run).findobj(StepPatch)[0].get_data()
        gaps_ms = analysis.unavailability(sim.run)["gap_ms"].tolist()
        assert list(1000 * np.diff(edges_s)[rates == 0]) == pytest.approx(gaps_ms, abs=10)
        assert rates.max() < 150
        assert any("had 4 outages" in fact.text for fact in was_anything_slow(sim.run))

    def test_an_outage_of_less_than_a_second_is_slow(self, deposed: analysis.Run) -> None:
        tone, text = was_anything_slow(deposed)[0]
        assert tone == "open"
        assert re.fullmatch(r"Yes. The store had an outage of \d+ ms at 6.\d s, after “isolate follower”.", text)

    @pytest.mark.slow
    def test_a_distant_clients_waits_are_no_outages(self) -> None:
        with raft_actors.simulate() as sim:
            store = sim.connect()
            for ms, count in ((0, 50), (75, 15), (0, 50)):
                sim.faults.delay((ms, ms))
                for _ in range(count):
                    store.put("k", 1)
        assert was_anything_slow(sim.run)[0].tone == "good"

    @pytest.mark.slow
    @pytest.mark.usefixtures("without_figures")
    def test_a_comparison_names_the_outage_that_has_raised_the_tail(self, tmp_path: Path) -> None:
        with loaded(record_dir=str(tmp_path)) as calm:
            calm.sleep(4)
        with loaded(record_dir=str(tmp_path)) as killed:
            killed.sleep(4)
            killed.faults.kill("leader")
        one, other = calm.run, killed.run
        table = analysis.compare(one, other)
        assert (table["verdict"].iloc[1], table["outage"].isna().tolist()) == ("outage", [True, False])
        named = table["outage"].iloc[1]
        assert re.fullmatch(r"run other had an outage of [\d.]+ m?s at 5.\d s, after “kill leader”", named)
        assert analysis.compare(other.ops, one.ops)["outage"].iloc[1].startswith("run one had an outage")
        assert analysis.compare(other, other)["verdict"].iloc[1] == "too short", "one burst bounds no tail"
        assert named in CliRunner().invoke(raft_analysis, ["compare", str(one.path), str(other.path)]).stdout
        analysis.write_comparison(one, other, tmp_path / "page.html")
        assert named in (tmp_path / "page.html").read_text()
