"""The analysis tables for elections, replication lag and RPCs, computed from a few hand-written rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pandas as pd
import pytest

from raft_actors import analysis
from raft_actors.analysis import frame_from_rows
from raft_actors.recording.calls import CallRecords
from raft_actors.recording.schema import Row
from raft_actors.recording.writer import RunFacts, RunWriter

MS = 1_000_000


def role(at_ms: int, member: int, name: str, term: int) -> Row:
    return {"time": at_ms * MS, "member": member, "kind": "role", "details": {"role": name, "term": term}}


def call(**columns: Any) -> Row:
    row = {"method": "append_entries", "src": 0, "dst": 1, "t_sent": 0, "latency_ms": 1.0, "outcome": "ok", "bytes": 10}
    return row | columns


class TestElections:
    def test_a_split_election_and_a_won_election_are_two_rows(self) -> None:
        rows = [
            role(10, 0, "pre_candidate", 0),
            role(12, 0, "candidate", 1),
            role(12, 1, "candidate", 1),
            role(200, 1, "pre_candidate", 1),
            role(201, 1, "candidate", 2),
            role(205, 1, "leader", 2),
            role(206, 0, "follower", 2),
        ]
        found = analysis.elections(frame_from_rows("events", rows))
        assert found["term"].tolist() == [1, 2]
        assert found["candidates"].tolist() == [2, 1]
        assert found["t_start"].tolist() == [10 * MS, 200 * MS]
        assert found["leader"].isna().tolist() == [True, False]
        assert found["leader"][1] == 1
        assert found["campaign_ms"][1] == 5.0

    def test_an_isolated_members_early_pre_vote_does_not_lengthen_the_election(self) -> None:
        rows = [
            role(10, 0, "pre_candidate", 1),
            role(5000, 0, "follower", 1),
            role(8000, 2, "pre_candidate", 1),
            role(9000, 1, "pre_candidate", 1),
            role(9005, 1, "candidate", 2),
            role(9010, 1, "leader", 2),
        ]
        (found,) = analysis.elections(frame_from_rows("events", rows)).to_dict("records")
        assert (found["t_start"], found["campaign_ms"], found["candidates"]) == (9000 * MS, 10, 1)
        assert found["pre_candidates"] == 3

    def test_the_pre_votes_of_a_member_that_is_cut_off_from_the_leader_are_no_election(self) -> None:
        rows = [role(10, 0, "pre_candidate", 0), role(12, 0, "candidate", 1), role(15, 0, "leader", 1)]
        rows += [role(at_ms, 1, "pre_candidate", 1) for at_ms in (1000, 2000, 3000)]
        (found,) = analysis.elections(frame_from_rows("events", rows)).to_dict("records")
        assert (found["term"], found["leader"], found["pre_candidates"], found["failed_pre_votes"]) == (1, 0, 1, 3)
        # The leader dies, and the last of those pre-votes succeeds. A hand-over then needs none.
        rows += [role(3002, 1, "candidate", 2), role(3005, 1, "leader", 2), role(3006, 2, "follower", 2)]
        rows += [role(4000, 2, "candidate", 3), role(4004, 2, "leader", 3)]
        table = analysis.elections(frame_from_rows("events", rows))
        columns = ["candidates", "pre_candidates", "failed_pre_votes", "campaign_ms"]
        assert table[columns].to_numpy().tolist() == [[1, 1, 2, 5], [1, 1, 0, 5], [1, 0, 0, 4]]

    def test_a_duration_within_the_clock_uncertainty_is_unknown(self) -> None:
        events = frame_from_rows("events", [role(10, 1, "candidate", 1), role(30, 1, "leader", 1)])
        assert analysis.elections(events, clock_bound_ns=10 * MS)["campaign_ms"].tolist() == [20]
        assert analysis.elections(events, clock_bound_ns=11 * MS)["campaign_ms"].isna().all()

    def test_no_elections_give_no_rows(self) -> None:
        assert analysis.elections(frame_from_rows("events", [])).empty


def test_a_member_is_behind_by_what_others_knew_by_then() -> None:
    rows = [
        {"time": time_s * 1000 * MS, "member": member, "commit_index": index}
        for time_s, member, index in ((1, 0, 100), (2, 1, 97), (3, 2, 100), (4, 1, 100), (5, 0, 130))
    ]
    lag = analysis.replication_lag(frame_from_rows("samples", [*rows, {"time": 6000 * MS, "member": 2}]))
    assert lag["behind_entries"].tolist() == [0, 3, 0, 0, 0]
    assert lag["member"].tolist() == [0, 1, 2, 1, 0]


@pytest.mark.parametrize("leader", [0, 1, 2])
def test_lag_does_not_depend_on_which_member_leads(leader: int) -> None:
    """Members are asked together, and their answers are stamped one after the other."""
    samples = [
        {"time": second * 1000 * MS + member, "member": member, "commit_index": second * 500 + 300 * (member == leader)}
        for second in range(5)
        for member in range(3)
    ]
    lag = analysis.replication_lag(frame_from_rows("samples", samples))
    assert {member: set(rows["behind_entries"]) for member, rows in lag.groupby("member")} == {
        member: {0 if member == leader else 300} for member in range(3)
    }


class TestSeveralRunsInOneFrame:
    """Each run gives the same result as it does alone."""

    def test_elections_are_computed_per_run(self) -> None:
        slow = frame_from_rows("events", [role(10, 0, "candidate", 1), role(900, 0, "leader", 1)])
        fast = frame_from_rows("events", [role(500, 1, "candidate", 1), role(505, 1, "leader", 1)])
        both = pd.concat([slow.assign(run="slow"), fast.assign(run="fast")])
        found = analysis.elections(both.sample(frac=1, random_state=1))
        assert found[["run", "term", "campaign_ms"]].to_numpy().tolist() == [["fast", 1, 5.0], ["slow", 1, 890.0]]

    def test_lag_is_computed_per_run(self) -> None:
        rows = [{"time": time, "member": time % 2, "commit_index": time // 2 * 5} for time in range(20)]
        long = frame_from_rows("samples", rows)
        short = long.assign(commit_index=long["commit_index"] // 5)
        both = pd.concat([long.assign(run="long"), short.assign(run="short")])
        found = analysis.replication_lag(both.sample(frac=1, random_state=1))
        for name, alone in (("long", long), ("short", short)):
            lag = analysis.replication_lag(alone)["behind_entries"].tolist()
            assert found.loc[found["run"] == name, "behind_entries"].tolist() == lag

    def test_functions_that_need_one_time_axis_reject_several_runs(self) -> None:
        ops, faults, events = (frame_from_rows(name, []) for name in ("ops", "faults", "events"))
        both = pd.DataFrame({"run": ["one", "other"]})
        with pytest.raises(ValueError, match="pass the rows of one run"):
            analysis.leader_gaps(ops, pd.concat([events, both]))
        with pytest.raises(ValueError, match="pass the rows of one run"):
            analysis.phases(pd.concat([ops, both]), faults)


class TestCalls:
    def test_rpcs_are_counted_by_link_and_outcome(self) -> None:
        rows = [call(latency_ms=ms) for ms in (1.0, 2.0, 9.0)]
        rows += [call(outcome="dropped", latency_ms=1000), call(src=1, dst=0, outcome="unavailable")]
        found = analysis.rpc_latency(frame_from_rows("rpcs", rows), by=["src", "dst"])
        assert found[["count", "ok", "dropped", "unavailable", "bytes"]].to_numpy().tolist() == [
            [4, 3, 1, 0, 40],
            [1, 0, 0, 1, 10],
        ]
        assert found["p50_ms"][0] == 2.0
        assert found["max_ms"][0] == 9.0
        assert pd.isna(found["p99_ms"][0]), "three are too few to tell"
        assert pd.isna(found["p50_ms"][1])

    def test_an_answer_after_the_deadline_is_late_and_stays_in_the_latencies(self) -> None:
        recorder = mock.Mock()
        records = CallRecords(0, recorder, deadline_ms=1_000)
        for outcome, took_ms in (("ok", 1_000), ("ok", 1_500), ("dropped", 4_000)):
            recorder.now_ns.side_effect = [0, took_ms * 1_000_000]
            records.begin(1, "append_entries", 10)(outcome)
        found = analysis.rpc_latency(frame_from_rows("rpcs", [each.args[1] for each in recorder.record.call_args_list]))
        assert found[["count", "ok", "late", "dropped", "max_ms"]].to_numpy().tolist() == [[3, 1, 1, 1, 1_500]]

    def test_an_unknown_column_is_named(self) -> None:
        with pytest.raises(ValueError, match=r"no columns \['link'\]"):
            analysis.rpc_latency(frame_from_rows("rpcs", []), by=["link"])

    def test_batch_sizes_groups_by_number_of_operations(self) -> None:
        rows = [call(operations=number) for number in (1, 1, 8)] + [call(entries=1)]
        found = analysis.batch_sizes(frame_from_rows("rpcs", rows))
        assert found.to_numpy().tolist() == [[1, 2, 0.2], [8, 1, 1.0]]
        assert analysis.batch_sizes(frame_from_rows("rpcs", [])).empty


class TestFramesFitTogether:
    @pytest.fixture
    def run(self, tmp_path: Path) -> analysis.Run:
        with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
            asked = {"client": "c", "op": "put", "status": "ok", "leader": 2}
            for number in range(3):
                writer.record("ops", asked | {"op_id": f"{number}", "t_invoke": 10 + number, "t_return": 20})
            for member in (10, 2):
                writer.record("samples", {"member": member, "time": 5, "log_bytes": member})
            writer.record("rpcs", call(src="c", dst=2))
            writer.record("rpcs", call())
            for kind, target in (("kill", "2"), ("partition", "0|1,2")):
                writer.record("faults", {"fault_id": kind, "kind": kind, "target": target, "t_start": 15})
        return analysis.load_run(tmp_path / "run")

    @pytest.mark.long
    @pytest.mark.parametrize("as_parquet", [False, True])
    def test_a_member_id_is_an_int_in_every_frame(self, run: analysis.Run, as_parquet: bool, tmp_path: Path) -> None:
        if as_parquet:
            analysis.close_run(run.path)
            assert pd.read_parquet(run.path / "ops.parquet")["leader"].tolist() == ["2"] * 3, "files keep their format"
            run = analysis.load_run(run.path)
        assert len(run.ops.query("leader == 2")) == 3
        assert run.samples.query("member > 2")["member"].tolist() == [10]
        assert (len(run.rpcs.query("src == 'c' and dst == 2")), len(run.rpcs.query("src == 0"))) == (1, 1)
        assert run.faults.query("target == 2")["kind"].tolist() == ["kill"]
        assert analysis.unavailability(run)["target"].tolist() == [2, "0|1,2"]
        run.ops.to_parquet(tmp_path / "mine.parquet")

    def test_a_member_that_was_recorded_by_a_name_keeps_it(self) -> None:
        rows = [{"time": 1, "member": member} for member in ("n1", 2)]
        assert frame_from_rows("samples", rows)["member"].tolist() == ["n1", 2]

    def test_frames_can_be_merged_by_member(self, run: analysis.Run) -> None:
        merged = pd.merge_asof(run.ops, run.samples, on="time", left_by="leader", right_by="member")
        assert merged["log_bytes"].tolist() == [2, 2, 2]

    def test_several_runs_in_one_frame(self, run: analysis.Run) -> None:
        both = analysis.concat({"before": run, "after": run})
        assert both.groupby("run").size().to_dict() == {"before": 3, "after": 3}
        assert both.dtypes.drop(["run", "phase"]).equals(run.ops.dtypes)
        assert analysis.concat({"a": run}, "rpcs")["src"].tolist() == ["c", 0]
        with pytest.raises(ValueError, match="at least one run"):
            analysis.concat({})
