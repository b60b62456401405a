"""A run is judged: by both judges, and only if it is whole."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raft_actors import analysis
from raft_actors.analysis import __main__ as command_line
from raft_actors.analysis.checker import history
from raft_actors.analysis.checker import search as linearizability
from raft_actors.analysis.checker import verdict as check
from raft_actors.analysis.checker.history import Call
from raft_actors.analysis.checker.search import Judgement, Spent, Verdict
from raft_actors.recording.schema import OPS, Fingerprint, Row
from raft_actors.recording.writer import RunFacts, RunWriter

A, B = (str(Fingerprint.of("str", body)) for body in (b"a", b"b"))


def op(op: str, at: int, key: str | None = "k", status: str = "ok", **more: Any) -> Row:
    """From `at` to `at` + 5."""
    op_id = f"{op} {key} {at}"
    return {"op_id": op_id, "client": "c", "op": op, "key": key, "status": status, "t_invoke": at} | {
        "t_return": at + 5,
        **more,
    }


PUT, AGAIN = op("put", 0, version=1, value=A), op("put", 10, version=2, value=B)
GOOD = [PUT, AGAIN, op("get", 20, version=2, value=B, found=True, consistency="linearizable")]
STALE = op("get", 20, version=1, value=A, found=True, consistency="linearizable")
LATE = STALE | {"op_id": "late", "t_invoke": 30, "t_return": 31}
TORN = [
    op("put_many", 0, None, parts={"a": [1, A], "b": [2, A]}),
    op("put_many", 10, None, parts={"a": [3, B], "b": [4, B]}),
    op("get_many", 8, None, parts={"a": [3, B], "b": [2, A]}),
]
"""Each key by itself makes sense."""


ENDLESS = [op("append", 0, status="unknown", value=str(Fingerprint.of("str", b"%c" % (97 + n)))) for n in range(24)]
ENDLESS = [row | {"op_id": f"append {n}", "t_return": None} for n, row in enumerate(ENDLESS)]
ENDLESS.append(op("get", 20, version=12, value=str(Fingerprint.of("str", b"z" * 12)), found=True))
"""Appends of unknown outcome, and a read as long as half of them: each order of each half has to be tried."""


def recorded(path: Path, rows: Sequence[Row], faults: Sequence[Row] = (), began: str = "") -> Path:
    with RunWriter(path, RunFacts(cluster_size=3, began=began)) as writer:
        for row in rows:
            writer.record("ops", dict(row))
        for fault in faults:
            writer.record("faults", dict(fault))
    return path


def checked(path: Path, **options: Any) -> analysis.RunVerdict:
    return analysis.check_run(analysis.load_run(path), **options)


class TestWhatTheJudgesGet:
    def test_every_column_that_a_history_reads(self) -> None:
        source = Path(history.__file__).read_text()
        assert {column.name for column in OPS.columns if f'"{column.name}"' in source} <= set(check._COLUMNS)

    @pytest.mark.parametrize("parquet", [False, True])
    @pytest.mark.parametrize(("leased", "judgement"), [(True, Judgement.OK), (None, Judgement.ILLEGAL)])
    def test_a_key_may_go_with_its_lease(
        self, tmp_path: Path, parquet: bool, leased: bool | None, judgement: Judgement
    ) -> None:
        run = recorded(tmp_path / "run", [PUT | {"leased": leased}, op("get", 20, found=False)])
        assert not parquet or analysis.close_run(run)
        assert checked(run).judgement is judgement

    @pytest.mark.parametrize("parquet", [False, True])
    @pytest.mark.parametrize(("seen", "judgement"), [(2, Judgement.OK), (1, Judgement.ILLEGAL)])
    def test_two_commits_on_one_version_are_a_lost_update(
        self, tmp_path: Path, parquet: bool, seen: int, judgement: Judgement
    ) -> None:
        first = op("commit", 10, None, found=True, conditions={"k": 1}, parts={"k": [2, B]})
        second = op("commit", 20, None, found=True, conditions={"k": seen}, parts={"k": [3, A]})
        run = recorded(tmp_path / "run", [PUT, first, second])
        assert not parquet or analysis.close_run(run)
        assert checked(run).judgement is judgement

    @pytest.mark.parametrize(
        ("lifetime", "judgement"),
        [({"expires": True}, Judgement.OK), ({"leased": True}, Judgement.OK), ({}, Judgement.ILLEGAL)],
    )
    @pytest.mark.parametrize(
        "update",
        [
            op("append", 10, version=2, value=B),
            op("commit", 10, None, found=True, conditions={"k": 1}, parts={"k": [2, B]}),
        ],
        ids=["append", "a transaction's add"],
    )
    def test_an_update_keeps_an_expiry_and_a_lease(
        self, tmp_path: Path, update: Row, lifetime: Row, judgement: Judgement
    ) -> None:
        rows = [PUT | lifetime, update, op("get", 20, found=False)]
        assert checked(recorded(tmp_path / "run", rows)).judgement is judgement

    @pytest.mark.parametrize(("rows", "judgement"), [([], Judgement.OK), ([AGAIN], Judgement.ILLEGAL)])
    def test_a_key_may_expire_until_it_is_put_again(
        self, tmp_path: Path, rows: list[Row], judgement: Judgement
    ) -> None:
        rows = [PUT | {"expires": True}, *rows, op("get", 20, found=False)]
        assert checked(recorded(tmp_path / "run", rows)).judgement is judgement

    @pytest.mark.parametrize(
        ("other", "judgement"),
        [
            ({}, Judgement.OK),
            *(
                ({name: key}, Judgement.ILLEGAL)
                for name, key in (("prefix", "l"), ("start_after", "k"), ("until", "j"))
            ),
        ],
    )
    def test_a_key_may_go_with_its_prefix(self, tmp_path: Path, other: Row, judgement: Judgement) -> None:
        step = op("delete_prefix", 10, None, scanned={"prefix": "k", "start_after": None, "until": None} | other)
        assert checked(recorded(tmp_path / "run", [PUT, step, op("get", 20, found=False)])).judgement is judgement

    def test_the_end_of_a_lease_does_not_explain_every_missing_key(self, tmp_path: Path) -> None:
        on_missing = op("commit", 20, None, found=True, conditions={"k": 0}, parts={"j": [4, A]})
        rows = [PUT | {"leased": True}, AGAIN, on_missing, op("get", 30, version=2, value=B, found=True)]
        assert checked(recorded(tmp_path / "run", rows)).judgement is Judgement.ILLEGAL


class TestVerdicts:
    @pytest.mark.parametrize("parquet", [False, True])
    def test_what_was_told_has_an_order(self, tmp_path: Path, parquet: bool) -> None:
        run = recorded(tmp_path / "run", GOOD)
        assert not parquet or analysis.close_run(run)
        verdict = checked(run)
        assert (verdict.judgement, verdict.reasons, verdict.call_count) == (Judgement.OK, (), 3)
        assert verdict.failing_rows().empty

    @pytest.mark.parametrize("parquet", [False, True])
    def test_it_has_none_and_the_calls_say_why(self, tmp_path: Path, parquet: bool) -> None:
        run = recorded(tmp_path / "run", [*GOOD, op("get", 30, version=1, value=A, found=True)])
        assert not parquet or analysis.close_run(run)
        verdict = checked(run)
        assert verdict.judgement is Judgement.ILLEGAL
        assert "key 'k': its calls have no order" in verdict.reasons
        assert set(verdict.failing_rows()["op_id"]) == {"put k 0", "put k 10", "get k 20", "get k 30"}

    def test_values_count_not_versions_alone(self, tmp_path: Path) -> None:
        verdict = checked(recorded(tmp_path / "run", [PUT, op("get", 10, version=1, value=B, found=True)]))
        assert verdict.judgement is Judgement.ILLEGAL

    def test_a_batch_that_was_seen_in_halves_is_found_though_each_key_makes_sense(self, tmp_path: Path) -> None:
        verdict = checked(recorded(tmp_path / "run", TORN))
        assert verdict.illegal == ()
        assert verdict.judgement is Judgement.ILLEGAL
        assert not verdict.failing_rows().empty
        late = [*TORN[:2], op("get_many", 8, None, parts={"a": [3, B], "b": [4, B]})]
        assert checked(recorded(tmp_path / "twin", late)).judgement is Judgement.OK

    @pytest.mark.parametrize("half", [{"a": [3, A], "b": [0, None]}, {"b": [0, None]}], ids=["one read", "two reads"])
    def test_nor_does_it_help_that_the_key_was_deleted_once(self, tmp_path: Path, half: Row) -> None:
        before = [op("put", 0, "b", version=1, value=A), op("delete", 10, "b", found=True)]
        seen = op("get", 22, "a", version=3, value=A, found=True)
        rows = [*before, op("put_many", 20, None, parts={"a": [3, A], "b": [4, A]}, t_return=40), seen]
        assert checked(recorded(tmp_path / "twin", rows)).judgement is Judgement.OK
        verdict = checked(recorded(tmp_path / "run", [*rows, op("get_many", 28, None, parts=half)]))
        assert (verdict.illegal, verdict.judgement) == ((), Judgement.ILLEGAL)

    @pytest.mark.parametrize("found", [{"a": [1, A]}, {}], ids=["one of two", "none"])
    def test_a_scan_leaves_out_what_was_acknowledged(self, tmp_path: Path, found: Row) -> None:
        rows = [op("put", 0, "a", version=1, value=A), op("put", 10, "b", version=2, value=A)]
        scan = op("scan", 20, None, parts=found, scanned={"prefix": "", "start_after": None, "more": False})
        assert checked(recorded(tmp_path / "run", [*rows, scan])).judgement is Judgement.ILLEGAL
        whole = scan | {"parts": {"a": [1, A], "b": [2, A]}}
        assert checked(recorded(tmp_path / "twin", [*rows, whole])).judgement is Judgement.OK

    def test_a_scan_too_long_for_its_row_is_no_success(self, tmp_path: Path) -> None:
        scan = op("scan", 30, None, parts=None, consistency="linearizable")
        verdict = checked(recorded(tmp_path / "run", [*GOOD, scan]))
        assert verdict.judgement is Judgement.UNKNOWN
        assert verdict.reasons == ("1 reads name no keys: what they saw is not judged",)
        assert checked(recorded(tmp_path / "stale", [*GOOD, scan | {"consistency": "stale"}])).judgement is Judgement.OK
        assert checked(recorded(tmp_path / "wrong", [*GOOD, LATE, scan])).judgement is Judgement.ILLEGAL

    def test_a_key_that_one_judge_cannot_decide_the_other_may(self, tmp_path: Path) -> None:
        deleted = [*GOOD, op("delete", 30, found=True), op("get", 40, found=False, consistency="linearizable")]
        verdict = checked(recorded(tmp_path / "run", deleted))
        assert (verdict.order.judgement, verdict.judgement) == (Judgement.UNKNOWN, Judgement.OK)

    def test_a_key_that_no_judge_decides_is_no_success(self, tmp_path: Path) -> None:
        """Twenty removals of unknown outcome explain twenty absences in any order, and none explains the last one."""
        rows = [op("delete", 0, status="unknown") | {"op_id": f"d{number}"} for number in range(20)]
        for number in range(21):
            rows.append(op("put", 20 * number, version=2 * number + 1, value=A))
            rows.append(op("get", 20 * number + 10, found=False, consistency="linearizable"))
        verdict = checked(recorded(tmp_path / "run", rows, began="created"), time_budget_s=0.0)
        assert verdict.judgement is Judgement.UNKNOWN
        assert verdict.reasons == ("key 'k': no checker reached a verdict, give it more time",)

    @pytest.mark.parametrize("rows", [[], [op("put", 0, status="not_done"), op("get", 10, status="unknown")]])
    def test_where_nobody_was_told_anything_nothing_was_judged(self, tmp_path: Path, rows: list[Row]) -> None:
        verdict = checked(recorded(tmp_path / "run", rows))
        assert (verdict.judgement, len(verdict.reasons)) == (Judgement.UNKNOWN, 1)
        assert "no operation has a result" in verdict.reasons[0]

    def test_a_batch_of_nothing_harms_no_verdict(self, tmp_path: Path) -> None:
        assert checked(recorded(tmp_path / "run", [*GOOD, op("put_many", 30, None, parts={})])).reasons == ()

    def test_what_was_appended_to_a_value_from_before_was_lost(self, tmp_path: Path) -> None:
        rows = [op("append", 0, version=12, value=A), op("append", 10, version=13, value=B)]
        whole = str(Fingerprint.of("str", b"before: ab"))
        for value, judgement in ((whole, Judgement.OK), (B, Judgement.ILLEGAL)):
            read = op("get", 20, version=13, value=value, found=True)
            verdict = checked(recorded(tmp_path / judgement.value, [*rows, read], began="resumed"))
            assert verdict.judgement is judgement

    def test_reads_that_saw_a_removal_on_two_sides_of_another_write(self, tmp_path: Path) -> None:
        rows = [op("put", 0, "a", version=1, value=A), op("put", 10, "b", version=2, value=A)]
        rows += [op("delete", 20, "a", found=True, version=3, t_return=90)]
        rows += [op("put", 21, "b", version=4, value=B, t_return=91)]
        one, other = {"a": [1, A], "b": [4, B]}, {"a": [0, None], "b": [2, A]}
        seen = [op("get_many", 22, None, parts=parts, t_return=92, op_id=str(parts)) for parts in (one, other)]
        assert checked(recorded(tmp_path / "run", [*rows, *seen])).judgement is Judgement.ILLEGAL
        assert checked(recorded(tmp_path / "twin", [*rows, seen[1]])).judgement is Judgement.OK

    def test_keys_that_no_judge_held_against_others_are_named(self, tmp_path: Path) -> None:
        """Two reads of both keys saw one of them missing each, in the one order and in the other. The run is older than
        format 4, in which a delete has a number."""
        rows = [op("put", 0, "j", version=1, value=A), op("put", 0, "k", version=2, value=A)]
        rows += [op("delete", 10, key, found=True, t_return=20) for key in ("j", "k")]
        one, other = {"j": [0, None], "k": [2, A]}, {"j": [1, A], "k": [0, None]}
        rows += [op("get_many", 11, None, parts=parts, op_id=str(parts)) for parts in (one, other)]
        path = recorded(tmp_path / "run", rows)
        verdict = checked(path)
        assert (verdict.judgement, verdict.judged_alone) == (Judgement.OK, ("j", "k"))
        assert "2 keys were checked only individually" in invoke(path).stdout
        assert checked(recorded(tmp_path / "apart", rows[:4])).judged_alone == ()

    def test_a_store_that_was_there_before_may_have_held_anything(self, tmp_path: Path) -> None:
        read = op("get", 0, version=7, value=A, found=True)
        verdict = checked(recorded(tmp_path / "run", [read, op("put", 10, version=8, value=B)]))
        assert (verdict.judgement, verdict.begins_empty) == (Judgement.OK, False)
        verdict = checked(recorded(tmp_path / "made", [read, op("put", 10, "l", version=1, value=B)]))
        assert (verdict.judgement, verdict.begins_empty) == (Judgement.ILLEGAL, True)

    @pytest.mark.parametrize(
        ("began", "judgement"),
        [("created", Judgement.ILLEGAL), ("resumed", Judgement.OK), ("running", Judgement.OK), ("", Judgement.OK)],
    )
    @pytest.mark.parametrize("write", [[op("put", 0, "j", status="unknown"), op("put", 10, "j", version=2)], []])
    def test_whether_it_was_there_its_starter_says(
        self, tmp_path: Path, write: list[Row], began: str, judgement: Judgement
    ) -> None:
        """Where the first write was not acknowledged, or there is none, no number tells it."""
        rows = [*write, op("get", 20, version=17, value=A, found=True), op("delete", 30, found=True)]
        verdict = checked(recorded(tmp_path / "run", rows, began=began))
        assert (verdict.judgement, verdict.begins_empty) == (judgement, began == "created")

    def test_stale_reads_promise_nothing(self, tmp_path: Path) -> None:
        rows = [*GOOD, STALE | {"consistency": "stale", "t_invoke": 30, "t_return": 31, "op_id": "old"}]
        assert checked(recorded(tmp_path / "run", rows)).judgement is Judgement.OK

    def test_when_the_time_is_spent_nothing_more_is_sought(self, tmp_path: Path) -> None:
        rows = [
            row | {"key": f"k{key}", "op_id": f"{row['op_id']} {key}", "version": row.get("version") and 12 + 100 * key}
            for key in range(50)
            for row in ENDLESS
        ]
        verdict = checked(recorded(tmp_path / "run", rows, began="created"), time_budget_s=0.0)
        assert verdict.judgement is Judgement.UNKNOWN
        assert {key.spent for key in verdict.keys} == {Spent.TIME}
        assert not any(key.steps for key in verdict.keys)

    def test_progress_is_told(self, tmp_path: Path) -> None:
        told: list[tuple[int, int]] = []
        rows = [op("put", number, f"k{number}", version=number + 1) for number in range(3)]
        checked(recorded(tmp_path / "run", rows), progress=lambda done, of: told.append((done, of)))
        assert told == [(3, 3)]  # by their numbers, all at once
        del told[:]
        rows.append(op("append", 9, "k9", version=9))
        checked(recorded(tmp_path / "more", rows), progress=lambda done, of: told.append((done, of)))
        assert told == [(1, 4), (2, 4), (3, 4), (4, 4)]


class TestRunsThatAreNotWhole:
    """A read may have seen what no row tells, so nothing is a verdict there."""

    @pytest.mark.parametrize(
        ("change", "reason"),
        [
            ({"closed": False}, "cut off"),
            ({"dropped": {"ops": 3}}, "3 rows of ops were dropped"),
            ({"malformed": {"ops": 2}}, "2 rows of ops were malformed"),
            ({"rows": {"ops": 9}}, "9 rows of ops were written, 3 are here"),
            ({"other_clocks": ["ops"]}, "run all clients on the one that starts the store"),
        ],
    )
    @pytest.mark.parametrize("rows", [GOOD, [PUT, AGAIN, STALE]], ids=["legal", "illegal"])
    def test_rows_are_missing(self, tmp_path: Path, rows: list[Row], change: Row, reason: str) -> None:
        path = recorded(tmp_path / "run", rows)
        meta = json.loads((path / "meta.json").read_text())
        (path / "meta.json").write_text(json.dumps(meta | change))
        verdict = checked(path)
        assert verdict.judgement is Judgement.UNKNOWN
        assert reason in verdict.reasons[0]

    @pytest.mark.parametrize(
        ("bound_ns", "judgement"), [(1, Judgement.ILLEGAL), (4, Judgement.UNKNOWN), (100, Judgement.UNKNOWN)]
    )
    def test_clocks_of_several_machines_decide_what_lies_further_apart(
        self, tmp_path: Path, bound_ns: int, judgement: Judgement
    ) -> None:
        """The second put was over 5 ns before a get began that saw the first one. The puts took 10 ns."""
        first = op("put", 1, "a", version=1) | {"t_invoke": 10, "t_return": 20}
        second = op("put", 2, "a", version=2) | {"t_invoke": 30, "t_return": 40}
        stale = op("get", 3, "a", version=1) | {"t_invoke": 45, "t_return": 60, "found": True}
        for name, rows, expected in (
            ("stale", [first, second, stale], judgement),
            ("new", [first, second], Judgement.OK),
        ):
            path = recorded(tmp_path / name, rows)
            meta = json.loads((path / "meta.json").read_text())
            (path / "meta.json").write_text(json.dumps(meta | {"clock_bounds_ns": {"ops": bound_ns}}))
            verdict = checked(path)
            assert verdict.judgement is (expected if name == "stale" or bound_ns < 5 else Judgement.UNKNOWN)

    def test_what_a_killed_client_did_last_explains_a_fault_and_harms_no_order(self, tmp_path: Path) -> None:
        unexplained = op("get", 30, "a", version=9, value=A, found=True, consistency="linearizable")
        for rows, without, judgement in (
            ([*GOOD, unexplained], Judgement.ILLEGAL, Judgement.UNKNOWN),
            (GOOD, Judgement.OK, Judgement.OK),
        ):
            run = analysis.load_run(recorded(tmp_path / judgement.value, rows, began="created"))
            assert analysis.check_run(run).judgement is without
            verdict = analysis.check_run(replace(run, meta=run.meta | {"clients_cut_off": 2}))
            assert verdict.judgement is judgement
            assert bool(verdict.reasons) == (judgement is Judgement.UNKNOWN)

    def test_a_torn_line(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", GOOD)
        with (path / "ops.jsonl").open("a") as spool:
            spool.write("{")
        verdict = checked(path)
        assert (verdict.judgement, verdict.reasons) == (
            Judgement.UNKNOWN,
            ("1 lines of ops cannot be read and are left out",),
        )

    @pytest.mark.parametrize(
        ("numbers", "judgement"),
        [((1, 2, 3), Judgement.OK), ((1, 2, 4), Judgement.UNKNOWN), ((2, 3, 4), Judgement.UNKNOWN)],
    )
    def test_an_operation_without_a_row(self, tmp_path: Path, numbers: Sequence[int], judgement: Judgement) -> None:
        rows = [row | {"op_id": f"a-7-{number}"} for row, number in zip(GOOD, numbers, strict=True)]
        verdict = checked(recorded(tmp_path / "run", [*rows, op("get", 90, "j") | {"op_id": "a-8-1"}]))
        assert verdict.judgement is judgement
        assert verdict.reasons == (("1 operations have no row, of clients that recorded later ones",) * (4 in numbers))

    def test_batches_that_name_no_keys(self, tmp_path: Path) -> None:
        verdict = checked(recorded(tmp_path / "run", [*GOOD, op("put_many", 30, None)]))
        assert (verdict.judgement, len(verdict.reasons)) == (Judgement.UNKNOWN, 1)
        assert "name no keys" in verdict.reasons[0]

    def test_what_that_may_explain_takes_one_line(self, tmp_path: Path) -> None:
        """As in the demo's run: hundreds of keys were read whose first values lie in such batches."""
        reads = [op("get", 30, key, version=9, value=A, found=True, consistency="linearizable") for key in "abcdef"]
        path = recorded(tmp_path / "run", [*GOOD, op("put_many", 20, None), *reads], began="created")
        result = invoke(path)
        assert result.exit_code == 3
        _, gap, explained = result.stdout.splitlines()
        assert "name no keys" in gap
        assert explained.startswith("that may be why 7 things look wrong, the first of them: key 'a'")
        assert len(json.loads(invoke(path, "--format", "json").stdout)["failing"]) == 6

    def test_a_fault_that_did_nothing_voids_the_run(self, tmp_path: Path) -> None:
        fault = {"fault_id": "f1", "kind": "drop", "t_start": 0, "params": {"took_effect": False}}
        verdict = checked(recorded(tmp_path / "run", GOOD, [fault]))
        assert (verdict.judgement, verdict.reasons) == (
            Judgement.UNKNOWN,
            ("the run is void: faults that did nothing: f1",),
        )


def invoke(*args: object) -> Result:
    return CliRunner().invoke(command_line.main, ["check", *map(str, args)])


class TestTheCommand:
    @pytest.mark.parametrize(
        ("rows", "code", "said"),
        [
            (GOOD, 0, "OK: 3 calls on 1 keys are linearizable"),
            ([*GOOD, LATE], 1, "ILLEGAL: 4 calls on 1 keys are not linearizable"),
            ([*GOOD, op("put_many", 30, None)], 3, "UNKNOWN: 3 calls on 1 keys could not be decided"),
        ],
    )
    def test_the_exit_code_is_the_verdict(self, tmp_path: Path, rows: list[Row], code: int, said: str) -> None:
        path = recorded(tmp_path / "run", rows)
        result = invoke(path)
        assert (result.exit_code, result.stdout.splitlines()[0]) == (code, said)
        document = json.loads(invoke(path, "--format", "json").stdout)
        assert document["judgement"] == said.partition(":")[0].lower()
        assert bool(document["failing"]) is (code == 1)

    def test_figures_and_history_are_written_where_they_are_wanted(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", [*GOOD, LATE])
        result = invoke(path, "--figures", tmp_path / "figures", "--export", tmp_path / "history.jsonl")
        assert result.exit_code == 1
        assert (tmp_path / "figures" / "illegal-0.png").read_bytes().startswith(b"\x89PNG")
        assert len((tmp_path / "history.jsonl").read_text().splitlines()) == 4

    @pytest.mark.parametrize("option", ["--export", "--figures"])
    def test_what_cannot_be_written_hides_no_fault(self, tmp_path: Path, option: str) -> None:
        path = recorded(tmp_path / "run", [*GOOD, LATE])
        (tmp_path / "a file").touch()
        result = invoke(path, option, tmp_path / "a file" / "below")
        assert (result.exit_code, result.stdout.splitlines()[0]) == (
            1,
            "ILLEGAL: 4 calls on 1 keys are not linearizable",
        )
        assert "its output is incomplete" in result.stderr
        assert "Traceback" not in result.output
        result = invoke(recorded(tmp_path / "twin", GOOD), "--export", tmp_path / "a file" / "below")
        assert result.exit_code == 2

    @pytest.mark.long
    def test_the_page_shows_the_calls_that_have_no_order(self, tmp_path: Path) -> None:
        for name, rows, is_shown in (("bad", [*GOOD, LATE], True), ("torn", TORN, True), ("good", GOOD, False)):
            path = recorded(tmp_path / name, rows)
            result = CliRunner().invoke(command_line.main, ["report", str(path)])
            assert result.exit_code == 0, result.output
            page = (path / "report.html").read_text()
            assert ("The calls that have no order" in page) == is_shown
            assert (">late</td>" in page) == (name == "bad")

    def test_what_only_several_keys_show_has_a_figure_too(self, tmp_path: Path) -> None:
        assert invoke(recorded(tmp_path / "run", TORN), "--figures", tmp_path / "figures").exit_code == 1
        (figure,) = (tmp_path / "figures").iterdir()
        assert figure.read_bytes().startswith(b"\x89PNG")

    def test_what_is_no_run_is_said(self, tmp_path: Path) -> None:
        result = invoke(tmp_path)
        assert result.exit_code == 2
        assert "is not a run" in result.stderr

    def test_a_search_without_end_is_undecided_and_says_what_it_kept(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", ENDLESS, began="created")
        result = invoke(path, "--memory-budget", 8)
        assert result.exit_code == 3, result.output
        assert "its search kept 8 MB: permit more" in result.stdout

    @pytest.mark.parametrize(("bound_ns", "searches"), [(0, 1), (1, 2)])
    def test_the_time_budget_is_of_all_searches_together(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bound_ns: int, searches: int
    ) -> None:
        """Where clocks differ there are two, and each would take all that it is given."""
        spent_s: list[float] = []

        def search(history: Sequence[Call], *, time_budget_s: float, **_: Any) -> Verdict:
            spent_s.append(time_budget_s)
            return Verdict(key=history[0].key, judgement=Judgement.UNKNOWN, call_count=1, steps=0, spent=Spent.TIME)

        monkeypatch.setattr(check, "judge_key", search)
        monkeypatch.setattr(check, "time", SimpleNamespace(monotonic=lambda: sum(spent_s)))
        run = analysis.load_run(recorded(tmp_path / "run", ENDLESS, began="created"))
        run = replace(run, meta=run.meta | {"clock_bounds_ns": {"ops": bound_ns}})
        assert analysis.check_run(run, time_budget_s=60).judgement is Judgement.UNKNOWN
        assert (len(spent_s), sum(spent_s)) == (searches, 60)

    def test_a_fault_stays_one_though_the_memory_runs_out_later(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Of two keys the first has no order; the second one's search asks for more than there is."""
        search = linearizability._search

        def poor(calls: Sequence[Call], *rest: Any) -> bool | None:
            if calls[0].key == "endless":
                raise MemoryError
            return search(calls, *rest)

        monkeypatch.setattr(linearizability, "_search", poor)
        endless = [row | {"key": "endless"} for row in ENDLESS]
        alone = invoke(recorded(tmp_path / "alone", endless, began="created"))
        assert (alone.exit_code, "the memory ran out" in alone.stdout) == (3, True)
        assert invoke(recorded(tmp_path / "both", [*GOOD, LATE, *endless])).exit_code == 1

    @pytest.mark.parametrize("failure", [MemoryError(), RecursionError(), KeyboardInterrupt(), ValueError("a bug")])
    def test_whatever_ends_it_before_a_verdict_is_no_verdict(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: BaseException
    ) -> None:
        def fail(*_: object, **__: object) -> None:
            raise failure

        monkeypatch.setattr(analysis, "check_run", fail, raising=False)
        assert invoke(recorded(tmp_path / "run", GOOD)).exit_code == 2
