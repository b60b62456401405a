"""The analysis gives a true answer or an error: for tags, for runs that pandas has joined, and in words."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from io import BytesIO, StringIO
from typing import Any

import pandas as pd
import pytest
from matplotlib.figure import Figure

from raft_actors import ConfigError, RaftConfig, analysis, simulate
from raft_actors.analysis import wording
from raft_actors.analysis.answers import SEVERAL_OUTAGES, was_anything_slow
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.parts import slowest_operations
from raft_actors.recording.schema import FRAMES, MACHINE, STALL
from tests.support.analysis.runs import legend_of

pytestmark = pytest.mark.cpu_only


def tagged_run(seed: int) -> Run:
    with simulate(seed=seed) as sim:
        store = sim.connect()
        for number in range(12):
            with store.span("job", size=number % 3, tenant="ab"[number % 2], rate=1), store.lock("l"):
                store.put("k", number)
            sim.sleep(0.1)
    return sim.run


@pytest.fixture(scope="module")
def runs() -> dict[int, Run]:
    return {seed: tagged_run(seed) for seed in (1, 2)}


class TestTags:
    def test_a_tag_groups_spans(self, runs: dict[int, Run]) -> None:
        jobs = runs[1].spans.query("op == 'job'")
        assert analysis.summary(jobs, "tenant")[["tenant", "count"]].to_numpy().tolist() == [["a", 6], ["b", 6]]
        assert analysis.summary(jobs, "tag_rate")["count"].tolist() == [12]
        assert analysis.compare(jobs, jobs, by="size", quantiles=[0.5])["size"].tolist() == [0, 1, 2]

    def test_an_operation_has_the_tags_of_all_spans_around_it(self, runs: dict[int, Run]) -> None:
        assert analysis.summary(runs[1], ["size", "op"]).query("op == 'enter'")["count"].tolist() == [4, 4, 4]
        assert analysis.summary(analysis.concat(runs), "size")["count"].tolist() == [24, 24, 24]
        assert len(analysis.plot_breakdown(runs[1], "tenant", ax=Figure().subplots()).get_yticks()) == 2

    def test_bare_operations_say_where_the_tags_are(self, runs: dict[int, Run]) -> None:
        with pytest.raises(ConfigError, match="For a span's tag, pass the whole run or use `concat`"):
            analysis.summary(runs[1].ops, "size")

    @pytest.mark.slow
    def test_a_tag_is_swept_like_a_step(self, runs: dict[int, Run]) -> None:
        for source in (runs[1], runs[1].spans, analysis.concat(runs, "spans", names=["seed"])):
            axes = analysis.plot_sweep(source, "size", ax=Figure().subplots())
            assert list(axes.lines[0].get_xdata()) == [0, 1, 2]  # type: ignore[arg-type]

    def test_a_tag_that_is_no_number_is_not_swept(self, runs: dict[int, Run]) -> None:
        with pytest.raises(ConfigError, match=r"\['size', 'rate'\]"):
            analysis.plot_sweep(runs[1].spans, "tenant")


def through_parquet(frame: pd.DataFrame) -> pd.DataFrame:
    return pd.read_parquet(BytesIO(frame.to_parquet()))


class TestJoinedRuns:
    @pytest.mark.parametrize(
        "join",
        [
            pd.concat,
            lambda frames: pd.concat(frames, ignore_index=True).sort_values("time"),
            lambda frames: pd.concat(frames, keys=["a", "b"], names=["run", None]),
            lambda frames: pd.concat(frames).assign(run="both"),
            lambda frames: pd.concat([frames[0].assign(run="one"), frames[1]]),
            lambda frames: pd.concat(each.drop(columns="run_uid").assign(run=n) for n, each in enumerate(frames)),
            lambda frames: pd.concat(frames).drop(columns=["op_id", "client", "time"]),
            lambda frames: pd.concat(frames).merge(frames[0][["op", "run_uid"]].drop_duplicates(), on="op"),
            lambda frames: frames[0][["op", "run_uid"]].drop_duplicates().merge(pd.concat(frames), on="op"),
            lambda frames: frames[0][["op", "run_uid"]][:0].merge(pd.concat(frames), "right", on="op"),
            lambda frames: pd.concat(frames)[[*frames[0], "run_uid"]],
            lambda frames: pd.read_csv(StringIO(pd.concat(frames).to_csv())),
            lambda frames: pd.concat(map(through_parquet, frames)),
        ],
        ids=[
            "plain",
            "sorted",
            "keys",
            "one name",
            "half named",
            "named",
            "no ids",
            "merged",
            "merged into one run",
            "merged into nulls",
            "two uids",
            "csv",
            "parquet",
        ],
    )
    def test_the_rate_is_that_of_one_run(self, runs: dict[int, Run], join: Callable[..., pd.DataFrame]) -> None:
        alone = [analysis.summary(run, "status").iloc[0] for run in runs.values()]
        joined = analysis.summary(join([run.ops for run in runs.values()]), "status")
        assert joined["rate"].item() == pytest.approx(72 / sum(each["active_s"] for each in alone))

    @pytest.mark.parametrize(
        ("frame", "function"),
        [
            ("ops", analysis.summary),
            ("spans", analysis.summary),
            ("ops", analysis.rate),
            ("ops", lambda ops: analysis.compare(ops, ops)),
            ("events", analysis.elections),
            ("samples", analysis.replication_lag),
        ],
    )
    def test_each_function_separates_the_runs_or_gives_advice_that_works(
        self, runs: dict[int, Run], frame: str, function: Callable[..., Any]
    ) -> None:
        one, other = sorted(runs.values(), key=lambda run: run.ops["run_uid"][0])
        named = (getattr(run, frame).drop(columns="run_uid").assign(run=n) for n, run in enumerate((one, other)))
        expected = function(pd.concat(named)).drop(columns="run", errors="ignore")
        joined = pd.concat([getattr(one, frame), getattr(other, frame)])
        pd.testing.assert_frame_equal(function(joined).drop(columns="run_uid", errors="ignore"), expected)
        with pytest.raises(ConfigError, match=r"keep the column `run_uid`.*assign\(run="):
            function(joined.drop(columns="run_uid"))
        with pytest.raises(ConfigError, match=r"more than once.*analysis\.concat"):
            function(pd.concat([joined, getattr(one, frame)]))

    def test_concat_keeps_equal_runs_apart(self, runs: dict[int, Run]) -> None:
        twice, once = analysis.concat({0: runs[1], 1: runs[1]}), runs[1].ops
        assert analysis.summary(twice)["rate"].equals(analysis.summary(once)["rate"])
        assert analysis.rate(twice).to_numpy() == pytest.approx(analysis.rate(once).to_numpy(), rel=0.01)

    def test_a_run_without_a_name_keeps_its_elections(self, runs: dict[int, Run]) -> None:
        found = analysis.elections(pd.concat([runs[1].events.assign(run="one"), runs[2].events]))
        assert found["leader"].tolist() == [analysis.elections(run)["leader"].item() for run in runs.values()]

    def test_what_needs_one_time_axis_says_how_to_select_a_run(self, runs: dict[int, Run]) -> None:
        joined = pd.concat(run.ops for run in runs.values())
        with pytest.raises(ConfigError, match=r"frame\.groupby\(\['run_uid'\]\)"):
            analysis.phases(joined, runs[1].faults)
        assert [len(analysis.phases(ops, runs[1].faults)) for _, ops in joined.groupby(["run_uid"])] == [36, 36]

    def test_only_equal_simulations_have_the_same_uid(self) -> None:
        def uid(seed: int = 1, pause_s: float = 0, **settings: Any) -> int:
            with simulate(seed=seed, **settings) as sim:
                sim.sleep(pause_s)
                sim.connect().put("k", 1)
            (found,) = {each for name in FRAMES for each in getattr(sim.run, name)["run_uid"]}
            return int(found)

        first, without_effect = uid(), RaftConfig(snapshot_log_bytes=10**6)
        assert uid() == first
        assert len({first, uid(seed=2), uid(pause_s=0.1), uid(config=without_effect)}) == 4

    def test_samples_can_be_aggregated_without_choosing_columns(self, runs: dict[int, Run]) -> None:
        by_member = runs[1].samples.groupby("member")
        assert by_member.max()["commit_index"].gt(by_member.mean()["commit_index"]).tolist() == [True] * 3

    def test_samples_that_share_an_operation_are_not_repeated_rows(self, runs: dict[int, Run]) -> None:
        merged = pd.merge_asof(runs[1].samples, runs[1].ops, on="time", direction="nearest")
        assert analysis.replication_lag(merged).equals(analysis.replication_lag(runs[1]))

    def test_groups_of_one_run_each_and_merged_frames_need_no_names(self, runs: dict[int, Run]) -> None:
        joined = pd.concat([run.ops.assign(variant=seed) for seed, run in runs.items()])
        assert analysis.summary(joined, "variant")["count"].tolist() == [36, 36]
        merged = pd.merge_asof(runs[1].ops, runs[1].samples, on="time", left_by="leader", right_by="member")
        assert analysis.summary(merged)["count"].sum() == 36

    @pytest.mark.parametrize(
        "change",
        [
            lambda ops: ops.sample(frac=1, replace=True, random_state=0),
            lambda ops: ops.assign(time=ops["time"].dt.floor("100ms")),
            lambda ops: ops.assign(time=ops["time"].dt.as_unit("us")),
            lambda ops: ops.assign(time=ops["t_invoke"] / 1e9),
            lambda ops: pd.read_csv(StringIO(ops.to_csv())),
        ],
        ids=["resampled", "rounded", "microseconds", "seconds", "csv"],
    )
    def test_a_changed_frame_is_still_one_run(self, runs: dict[int, Run], change: Callable[..., Any]) -> None:
        assert analysis.summary(change(runs[1].ops))["count"].sum() == 36
        assert analysis.summary(change(runs[1].ops).merge(pd.DataFrame({"status": ["ok"]})))["count"].sum() == 36


def test_people_read_the_names_that_they_called(runs: dict[int, Run]) -> None:
    called = {"put", wording.CALLED["enter"], wording.CALLED["end_lease"]}
    assert {*legend_of(analysis.plot_tail(runs[1], ax=Figure().subplots()))} == called
    assert {*slowest_operations(runs[1])["op"]} <= called
    assert wording.as_called(runs[1].spans.assign(op="withdraw"))["op"].eq("withdraw").all()


def test_one_kill_causes_an_outage_for_each_process_that_calls_afterwards() -> None:
    with simulate(seed=1) as sim:
        stores = [sim.connect() for _ in range(3)]
        for store in stores * 5:
            store.put("k", 1)
        sim.faults.kill("leader")
        for store in stores:
            for _ in range(12):
                store.put("k", 2)
    text = was_anything_slow(sim.run)[0].text
    assert ("3 outages" in text, text.endswith(SEVERAL_OUTAGES)) == (True, True)


def test_a_step_in_which_other_programs_took_the_cpu_is_disturbed(runs: dict[int, Run]) -> None:
    run = runs[1]
    details = f'{{"process": "{MACHINE}", "ms": 500}}'
    busy = run.events.tail(1).assign(t_event=10**9, member=pd.NA, kind=STALL, details=details)
    run = replace(run, events=pd.concat([run.events, busy], ignore_index=True))
    evidence = f"{wording.OTHER_PROGRAMS} for 500 ms at 0.5 s"
    assert analysis.summary(run, "fault")[["warning", "evidence"]].to_numpy().tolist() == [["disturbed", evidence]]
    assert any(evidence in finding.text for finding in was_anything_slow(run))
