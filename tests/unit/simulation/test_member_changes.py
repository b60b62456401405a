"""The tables and the figure of a run show its changes of members, and its marked steps."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv, simulate
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.analysis.stats.roles import spans_of

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> analysis.Run:
    async def load(store: kv.Client) -> None:
        while True:
            await store.aio.put("k", 1)
            await asyncio.sleep(0.05)

    with simulate(record_dir=str(tmp_path_factory.mktemp("runs"))) as sim:
        sim.spawn(load(sim.connect()))
        sim.sleep(1)
        sim.faults.kill(1, stay_down=True)
        sim.sleep(1)
        sim.membership.replace(1)
        sim.membership.add()
        sim.sleep(1)
        sim.membership.move_leader(2)
        sim.membership.remove(0)
        sim.sleep(1)
        sim.faults.kill(3)
        sim.membership.remove(3)
        sim.sleep(4)
    return sim.run


def test_unavailability_has_a_row_for_each_change(run: analysis.Run) -> None:
    rows = analysis.unavailability(run)
    assert rows["kind"].tolist() == ["kill", "replace", "add", "move_leader", "remove", "kill", "remove"]
    assert rows["fault_id"].tolist() == ["f1", "m1", "m2", "m3", "m4", "f2", "m5"]
    assert rows["target"][[1, 2, 4, 6]].tolist() == [1, 3, 0, 3]
    assert rows["elect_ms"].notna().tolist() == [kind == "move_leader" for kind in rows["kind"]]
    assert (rows.loc[rows["kind"] != "kill", "gap_ms"] < 100).all()
    assert not rows["in_force"].any()
    assert run.faults["kind"].tolist() == ["kill", "kill"]


def test_operations_count_with_a_change_and_not_with_the_kill_of_a_removed_member(run: analysis.Run) -> None:
    assert {"replace member 1", "add member 3"} <= set(analysis.summary(run, by="fault")["fault"])
    assert run.ops["fault"].iloc[-1] == "none"


def test_only_a_killed_member_is_down(run: analysis.Run) -> None:
    lanes = [[span.state for span in spans_of(run, member, run.meta["t_end"])] for member in range(4)]
    assert "down, not a member, learner, follower" in ", ".join(lanes[1])
    assert lanes[3][:4] == ["not a member", "not a member", "learner", "follower"]
    assert lanes[0][-1] == lanes[3][-1] == "not a member"
    assert ["down" in lane for lane in lanes] == [False, True, False, True]


@pytest.mark.slow
@pytest.mark.usefixtures("without_pixels")
def test_the_report_names_them(run: analysis.Run, tmp_path: Path) -> None:
    result = CliRunner().invoke(raft_analysis, ["report", str(run.path), "--output", str(page := tmp_path / "r.html")])
    assert result.exit_code == 0, result.output
    assert "move leader to" in page.read_text()


def test_the_figure_marks_changes_and_steps() -> None:
    with simulate() as sim:
        with (store := sim.connect()).mark_step(phase="calm"):
            store.put("a", 1)
            sim.sleep(1)
        sim.membership.add()
        sim.membership.remove(1)
        sim.sleep(4)
    rate, _, lanes = sim.run.plot().axes
    names = {text.get_text().partition("\n")[0] for text in rate.texts}
    assert {"step phase=calm", "add member 3", "remove member 1"} <= names
    legend = {text.get_text() for text in lanes.get_legend().get_texts()}
    assert legend & {"learner", "not a member", "down"} == {"learner", "not a member"}


def test_a_change_that_has_not_finished_is_in_force_and_a_killed_learner_is_down() -> None:
    with simulate() as sim:
        sim.faults.cut(None, None, method="join")
        sim.task(sim.membership.add)
        sim.sleep(4)
        sim.faults.kill(3, stay_down=True)
        sim.sleep(1)
    assert analysis.unavailability(sim.run).set_index("kind")["in_force"]["add"]
    assert [span.state for span in spans_of(sim.run, 3, sim.run.meta["t_end"])][-2:] == ["learner", "down"]
