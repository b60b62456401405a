"""`check_raft` on hand-written rows and on the runs of earlier releases, and where its verdict is shown."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
from click.testing import CliRunner

from raft_actors import analysis
from raft_actors.analysis import Judgement, Run, check_raft
from raft_actors.analysis import __main__ as command_line
from raft_actors.analysis.checker.raft import PROPERTIES, VIOLATIONS_MAX
from raft_actors.analysis.stats.messages import messages
from raft_actors.recording.schema import RUN_FORMAT, Row
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import S, event, op, run_of

SAMPLES = Path(__file__).parents[2] / "support" / "analysis"


def row(at_s: float, member: int, kind: str, first: int, last: int, term: int | None = None, **more: Any) -> Row:
    """`leads=3` says that the member leads term 3."""
    columns = {"member": member, "kind": kind, "first_index": first, "last_index": last, "term": term}
    if "leads" in more:
        more |= {"current_term": more.pop("leads"), "is_leader": True}
    return {"time": round(at_s * S), "cluster": "aa", **columns, **more}


def elected(at_s: float, member: int, term: int, *terms: int, committed: int = 0, **more: Any) -> list[Row]:
    """Returns the listing of a new leader, whose entries have these `terms`."""
    more["leads"] = term
    held = [row(at_s, member, "held", index, index, each, **more) for index, each in enumerate(terms, start=1)]
    return [row(at_s, member, "listed", 1, len(terms), commit_index=committed, **more), *held]


FIRST_TERM = [
    *elected(1, 0, 1),
    row(2, 0, "appended", 1, 3, 1, leads=1),
    row(3, 0, "committed", 1, 2, 1, leads=1, decided_by=1),
]
"""Member 0 leads term 1, and commits two of its three entries."""
SECOND_LEADER = elected(4, 2, 1, 1, 1)


def after_first_term(*logs: Row, events: list[Row] | None = None, **meta: Any) -> Run:
    run = run_of([], logs=[*FIRST_TERM, *logs], events=events or [])
    return replace(run, meta=run.meta | meta)


def found(run: Run) -> list[tuple[object, ...]]:
    return [(x.property, x.members, x.term, x.index, x.at_ns / S) for x in check_raft(run).violations]


class TestViolations:
    def test_every_leader_of_a_term_is_named(self) -> None:
        run = after_first_term(*SECOND_LEADER, events=[event(5, 1, "leader", term=1)])
        assert found(run) == [("election safety", (0, 2, 1), 1, None, 4)]
        verdict = check_raft(run)
        assert not verdict
        assert verdict.reasons == ("election safety is violated at 4.000 s: members 0, 2 and 1 led term 1",)
        assert list(verdict.properties.values()) == [Judgement.ILLEGAL, *[Judgement.OK] * 3]

    @pytest.mark.parametrize(
        "drop",
        [row(4, 0, "truncated", 3, 3), row(4, 0, "appended", 3, 3, 1), row(4, 0, "listed", 1, 2)],
        ids=["truncated", "overwritten", "shorter"],
    )
    def test_a_leader_drops_an_entry(self, drop: Row) -> None:
        assert found(after_first_term(drop | {"current_term": 1, "is_leader": True})) == [
            ("leader append-only", (0,), 1, 3, 4)
        ]

    @pytest.mark.parametrize(
        "leader",
        [elected(5, 1, 3, 1), elected(5, 1, 3, 1, 2, 2), [row(5, 1, "appended", 1, 1, 3, leads=3)]],
        ids=["shorter", "another entry", "its own entry"],
    )
    def test_a_leader_lacks_a_committed_entry(self, leader: list[Row]) -> None:
        assert found(after_first_term(*leader)) == [("leader completeness", (1, 0), 3, 2, 5)]

    def test_a_followers_commit_counts_too(self) -> None:
        run = after_first_term(row(4, 2, "committed", 1, 3, 1, current_term=1), *elected(5, 1, 2, 1, 1))
        assert found(run) == [("leader completeness", (1, 2), 2, 3, 5)]

    def test_an_earlier_leader_commits_after_the_election(self) -> None:
        commits = [row(6, 0, "committed", 3, 3, 1, leads=1), row(7, 0, "committed", 4, 4, 1, leads=1)]
        run = after_first_term(*elected(4, 1, 2, 1, 1), *commits)
        assert found(run) == [("leader completeness", (1, 0), 2, 3, 6)]

    @pytest.mark.parametrize(
        "commit",
        [[row(5, 1, "committed", 2, 4, 2)], [row(5, 1, "listed", 2, 4, commit_index=2), row(5, 1, "held", 2, 4, 2)]],
        ids=["committed", "listed"],
    )
    def test_two_members_commit_different_entries(self, commit: list[Row]) -> None:
        assert found(after_first_term(*commit)) == [("state machine safety", (0, 1), None, 2, 5)]

    def test_the_list_is_bounded(self) -> None:
        events = [event(term, member, "leader", term=term) for term in range(2, 300) for member in (1, 2)]
        assert len(check_raft(after_first_term(events=events)).violations) == VIOLATIONS_MAX

    def test_a_violation_counts_although_rows_are_lost(self) -> None:
        assert check_raft(after_first_term(*SECOND_LEADER, dropped={"logs": 7})).judgement is Judgement.ILLEGAL


class TestNoViolations:
    @pytest.mark.parametrize(
        "logs",
        [
            [row(4, 0, "compacted", 1, 2, leads=1), row(5, 0, "listed", 3, 3, leads=1)],
            [row(4, 0, "truncated", 3, 3), row(4, 0, "appended", 3, 3, 2)],
            [row(4, 1, "listed", 3, 2, commit_index=2, leads=2)],
            [row(4, 1, "listed", 3, 4, commit_index=2), row(4, 1, "held", 3, 4, 2), row(5, 2, "committed", 3, 3, 1)],
            [row(4, 1, "committed", 3, 3, 1, leads=3), *elected(5, 2, 2, 1, 1)],
        ],
        ids=["compaction", "deposed", "in the snapshot", "held and not committed", "a late leader of an earlier term"],
    )
    def test_what_raft_allows(self, logs: list[Row]) -> None:
        verdict = check_raft(after_first_term(*logs))
        assert (bool(verdict), verdict.reasons, verdict.violations) == (True, (), ())

    def test_the_step_that_installs_a_snapshot_may_list_the_old_log_first(self) -> None:
        old = [row(5, 0, "listed", 1, 3, commit_index=2), row(5, 0, "held", 1, 3, 1)]
        new, commit = row(5, 0, "listed", 10, 9, commit_index=9), row(4, 1, "committed", 3, 9, 2)
        assert check_raft(after_first_term(commit, *old, new))
        assert check_raft(after_first_term(commit, *old[1:], new))

    def test_a_corrected_clock_may_reorder_a_leaders_rows(self) -> None:
        early_listing = row(1.999, 0, "listed", 1, 3, leads=1)
        assert check_raft(after_first_term(early_listing, clock_bounds_ns={"logs": 2_000_000}))

    def test_a_restored_store_may_use_terms_and_indexes_again(self) -> None:
        logs = [*elected(5, 1, 1, cluster="bb"), row(6, 1, "committed", 1, 1, 2, cluster="bb")]
        events = [
            event(1, 0, "leader", term=1),
            event(4.5, 1, "state", state="running"),
            event(5, 1, "leader", term=1),
        ]
        verdict = check_raft(after_first_term(*logs, events=events))
        assert verdict
        assert "2 clusters were checked separately" in verdict.limits[0]
        without_clusters = [{**each, "cluster": None} for each in (*FIRST_TERM, *logs)]
        older = run_of([], logs=without_clusters, events=events)
        for run in (after_first_term(events=events), replace(older, meta=older.meta | {"format": 17})):
            assert check_raft(run).judgement is Judgement.UNKNOWN
            assert "a restore of the store may explain it" in check_raft(run).reasons[0]


class TestNothingPassesUnchecked:
    def test_an_empty_run(self) -> None:
        verdict = check_raft(run_of([]))
        assert verdict.properties == dict.fromkeys(PROPERTIES, Judgement.UNKNOWN)
        assert (bool(verdict), len(verdict.reasons)) == (False, 4)

    def test_a_run_without_commits(self) -> None:
        verdict = check_raft(run_of([], logs=elected(1, 0, 1)))
        assert list(verdict.properties.values()) == [Judgement.OK] * 2 + [Judgement.UNKNOWN] * 2

    @pytest.mark.parametrize("meta", [{"dropped": {"logs": 1}}, {"malformed": {"events": 1}}, {"closed": False}])
    def test_a_run_with_lost_rows(self, meta: dict[str, Any]) -> None:
        assert check_raft(after_first_term(**meta)).judgement is Judgement.UNKNOWN

    def test_what_the_size_limit_has_deleted_is_named(self) -> None:
        verdict = check_raft(after_first_term(trimmed={"logs": {"rows": 5, "until_ns": S // 2}}))
        assert verdict.limits == ("The check of logs begins at 0.5 s: the older rows were deleted.",)

    def test_a_frame_is_no_run(self) -> None:
        with pytest.raises(analysis.ConfigError, match="pass the whole run"):
            check_raft(after_first_term().logs)  # type: ignore[arg-type]


class TestRunsOfReleases:
    """Each sample but the first is a run on Ray, in which a leader is isolated, and another one is killed."""

    def load(self, release: str, folder: Path) -> Run:
        with ZipFile(SAMPLES / f"run-closed-by-{release}.zip") as archive:
            archive.extractall(folder)
        return analysis.load_run(folder)

    def test_a_run_without_logs_is_undecided(self, tmp_path: Path) -> None:
        verdict = check_raft(self.load("2.3.0", tmp_path))
        assert verdict.judgement is Judgement.UNKNOWN
        assert any("did not record the members' logs" in reason for reason in verdict.reasons)

    @pytest.mark.parametrize(("release", "run_format"), [("4.0.0", 17), ("4.1.0.dev0", RUN_FORMAT)])
    def test_a_run_is_safe_and_has_messages(self, release: str, run_format: int, tmp_path: Path) -> None:
        run = self.load(release, tmp_path)
        assert run.meta["format"] == run_format
        assert check_raft(run)
        votes = messages(run).query("kind == 'RequestVote' and is_reply")
        assert len(votes) > 0
        assert votes["is_estimated"].all()
        assert votes["accepted"].any() == (run_format >= 18)


class TestWhereItIsShown:
    def test_elections_has_a_row_for_each_leader(self) -> None:
        events = [
            event(at_s, member, "role", role=role, term=2)
            for member, began_s in ((3, 1), (1, 2))
            for at_s, role in ((began_s, "candidate"), (began_s + member / 100, "leader"))
        ]
        table = analysis.elections(run_of([], events=events))
        assert table[["term", "candidates", "leader", "campaign_ms"]].to_numpy().tolist() == [
            [2, 2, 3, 30],
            [2, 2, 1, 10],
        ]

    def test_the_command_exits_with_1(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
            for each in (*FIRST_TERM, *SECOND_LEADER):
                writer.record("logs", dict(each))
        result = CliRunner().invoke(command_line.main, ["check", str(tmp_path / "run")])
        assert result.exit_code == 1
        assert "ILLEGAL: the members' leaders or logs violate" in result.stdout
        assert "members 0 and 2 led term 1" in result.stdout
        result = CliRunner().invoke(command_line.main, ["check", str(tmp_path / "run"), "--format", "json"])
        assert json.loads(result.stdout)["raft"]["violations"][0]["members"] == [0, 2]

    def test_the_command_does_not_pass_a_run_without_rows_of_logs(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
            writer.record("ops", op(1, 5) | {"key": "k", "version": 1, "value": "1"})
        result = CliRunner().invoke(command_line.main, ["check", str(tmp_path / "run")])
        assert (result.stdout.startswith("OK"), result.exit_code) == (True, 3)

    @pytest.mark.usefixtures("without_figures")
    def test_the_report(self, tmp_path: Path) -> None:
        pages = []
        for run in (after_first_term(), after_first_term(*SECOND_LEADER)):
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
            pages.append((tmp_path / "page.html").read_text())
        assert "leaders and logs have Raft" in pages[0]
        assert '<p class="verdict bad">The members&#x27; leaders or logs violate' in pages[1]
        assert "members 0 and 2 led term 1" in pages[1]
