"""`by` means the same in every function, for one run and for joined runs, and every frame can be exported."""

from __future__ import annotations

from collections.abc import Iterator
from io import BytesIO
from typing import Any

import pandas as pd
import pytest
from click.testing import CliRunner
from matplotlib.figure import Figure

from raft_actors import analysis, simulate
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.run import Run
from raft_actors.errors import Timeout
from raft_actors.recording.schema import FRAMES
from tests.support.analysis.runs import legend_of

pytestmark = pytest.mark.cpu_only

SHARES = [0, 0.01, 0.02, 0.05, 0.1, 0.2]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    with simulate(record_dir=str(tmp_path_factory.mktemp("runs"))) as sim:
        store = sim.connect()
        for share in SHARES:
            sim.faults.drop(request=share)
            for number in range(10):
                store.put("k", number)
                store.get("k")
                sim.sleep(0.5)
    return sim.run


@pytest.fixture(scope="module")
def joined(run: Run) -> pd.DataFrame:
    return analysis.concat({3: run, 5: run}, names=["members"])


def axes() -> Any:
    return Figure().subplots()


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("by", [["op", "fault"], "drop_request", ("op", "phase"), ["op", "op"]], ids=str)
def test_every_function_has_the_groups_of_summary(run: Run, joined: pd.DataFrame, by: Any) -> None:
    for source in (run, joined):
        groups = analysis.summary(source, by)
        keys = groups[list(dict.fromkeys([by] if isinstance(by, str) else by))]
        compared = analysis.compare(source, source, by=by, quantiles=[0.5])
        assert compared[keys.columns].to_numpy().tolist() == keys.to_numpy().tolist()
        assert len(analysis.ecdf(source, by)[keys.columns].drop_duplicates()) == len(keys)
        assert analysis.rate(source, by=by).shape[1] == len(keys)
        assert len(legend_of(analysis.plot_tail(source, by, ax=axes()))) == len(keys)
        assert len(analysis.plot_breakdown(source, by, ax=axes()).get_yticks()) == min(10, len(keys))


def test_a_parameter_of_the_faults_is_a_column_to_group_by(run: Run) -> None:
    assert analysis.summary(run, "drop_request")["drop_request"].tolist() == SHARES
    assert analysis.rpc_latency(run, "drop_request")["drop_request"].tolist() == SHARES


def test_two_sweeps_are_compared_step_by_step(run: Run) -> None:
    assert analysis.compare(run, run)["fault"].nunique() == len(SHARES)
    assert "fault" not in analysis.compare(run, run.ops[run.ops["fault"] != "drop request=0.2"])
    result = CliRunner().invoke(main, ["compare", str(run.path), str(run.path), "--by", "drop_request"])
    assert result.stdout.split()[:2] == ["drop_request", "quantile"]
    assert CliRunner().invoke(main, ["compare", str(run.path), str(run.path), "--by", "nothing"]).exit_code == 2


def test_the_steps_of_two_sweeps_come_before_their_warm_up(run: Run) -> None:
    ops = run.ops.assign(fault=["none", *run.ops["fault"][1:]]).astype({"fault": "category"})
    ops["fault"] = ops["fault"].cat.reorder_categories(["none", *run.ops["fault"].unique()])
    assert analysis.compare(ops, ops, quantiles=[0.5])["fault"].tolist().index("none") == 2 * len(SHARES)


@pytest.mark.slow
def test_short_steps_are_compared_step_by_step_if_they_are_repeated(run: Run) -> None:
    def first_seconds(ops: pd.DataFrame) -> pd.DataFrame:
        return ops.groupby(["run", "fault"]).head(4)

    once, often = (first_seconds(analysis.concat(dict.fromkeys(range(count), run))) for count in (1, 5))
    assert ["fault" in analysis.compare(each, each) for each in (once, often)] == [False, True]


def test_failures_without_a_parameter_are_not_left_out_of_a_comparison() -> None:
    with simulate() as sim:
        store = sim.connect()
        with store.mark_step(rate=10):
            store.put("k", 1)
        sim.faults.drop(request=1)
        with pytest.raises(Timeout):
            store.put("k", 2, timeout_s=1)
    with pytest.raises(analysis.ConfigError, match=r"have no 'step_rate'.* or by='fault'$"):
        analysis.compare(sim.run, sim.run, by="step_rate")
    assert analysis.compare(sim.run, sim.run, by="fault")["one_failed_share"].max() == 1


def test_joined_runs_are_explained_like_each_of_them(run: Run, joined: pd.DataFrame) -> None:
    found = analysis.explain(joined.query("members == 5 and op == 'put'")).reset_index(drop=True)
    pd.testing.assert_frame_equal(found, analysis.explain(run)[run.ops["op"] == "put"].reset_index(drop=True))
    with pytest.raises(analysis.ConfigError, match=r"analysis\.concat"):
        analysis.explain(run.ops)


def test_a_breakdown_of_too_many_groups_keeps_the_baseline(run: Run) -> None:
    labels = analysis.plot_breakdown(run, ["op", "fault"], ax=axes()).get_yticklabels()
    assert {"get, drop request=0", "put, drop request=0"} <= {label.get_text() for label in labels}


@pytest.mark.parametrize("name", ["plot_sweep", "plot_tail", "plot_breakdown"])
def test_a_figure_says_which_operations_it_shows(run: Run, name: str) -> None:
    plot, puts = getattr(analysis, name), analysis.concat({"one": run}).query("op == 'put'")
    assert " get and put operations" in plot(run, ax=axes()).get_title("left")
    assert "get" not in (title := plot(puts, ax=axes()).get_title("left"))
    assert " put operations" in title


def test_a_figure_of_many_kinds_of_operations_names_the_most_frequent(run: Run) -> None:
    ops = run.ops.assign(op=["add", "scan", *["put", "get"] * (len(run.ops) // 2 - 1)])
    assert analysis.plot_tail(ops, "fault", ax=axes()).get_title("left").endswith("of get, put and other operations")


def test_the_legend_of_a_tail_covers_no_line(run: Run) -> None:
    drawn = analysis.plot_tail(run, ["op", "fault"], ax=axes())
    assert not drawn.get_legend().get_window_extent().overlaps(drawn.get_window_extent())  # type: ignore[union-attr]


def frames_of(run: Run) -> Iterator[pd.DataFrame]:
    for name in FRAMES:
        yield from (getattr(run, name), analysis.concat({"one": run, "other": run}, name))
    yield run.rpcs.query("src != 0").sort_values("latency_ms").head(50).copy()
    for table in (analysis.rpc_latency, analysis.explain, analysis.unavailability, analysis.leader_gaps):
        yield table(run)
    yield from (analysis.summary(run, "fault"), analysis.compare(run, run), analysis.elections(run))


@pytest.mark.slow
def test_every_frame_survives_to_parquet(run: Run) -> None:
    for frame in frames_of(run):
        read = pd.read_parquet(BytesIO(frame.to_parquet()))
        assert read.astype(str).to_numpy().tolist() == frame.astype(str).to_numpy().tolist()


def test_the_costs_of_faults_of_members_and_of_links_survive_to_parquet() -> None:
    with simulate() as sim:
        sim.faults.kill(0)
        sim.faults.drop(request=0.01)
        sim.connect().put("k", 1)
    costs = analysis.unavailability(sim.run)
    assert costs["target"].tolist() == [0, "*->*"]
    assert pd.read_parquet(BytesIO(costs.to_parquet()))["target"].tolist() == ["0", "*->*"]


def test_the_files_of_a_closed_run_name_the_faults(run: Run) -> None:
    assert analysis.close_run(run.path)
    for name in ("ops", "rpcs"):
        assert pd.read_parquet(run.path / f"{name}.parquet")["fault"].tolist() == getattr(run, name)["fault"].tolist()
    pd.testing.assert_frame_equal(analysis.load_run(run.path).ops, run.ops)
