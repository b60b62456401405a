"""`analysis.check_run` and `raft-analysis check` decide whether a recorded run is linearizable.

They combine two checkers: one orders all calls by version number, and one searches the orders of each key. The tests
write small runs by hand. An incomplete run gets the verdict UNKNOWN.
"""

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
from raft_actors.analysis.checker import by_version, call_table, history, index, verifier
from raft_actors.analysis.checker import search as linearizability
from raft_actors.analysis.checker import verdict as check
from raft_actors.analysis.checker.history import Call
from raft_actors.analysis.checker.search import Judgement, Spent, Verdict
from raft_actors.common import clock
from raft_actors.recording.fingerprints import Fingerprint
from raft_actors.recording.schema import OPS, Row
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import leaders_commit, run_of

A, B = (str(Fingerprint.of("str", body)) for body in (b"a", b"b"))


def op(op: str, at: int, key: str | None = "k", status: str = "ok", **more: Any) -> Row:
    """Returns the row of an operation that lasts from `at` to `at` + 5."""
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
"""A read sees half of a batch, although each key alone is linearizable."""


ENDLESS = [op("append", 0, status="unknown", value=str(Fingerprint.of("str", b"%02d" % n))) for n in range(24)]
ENDLESS = [row | {"op_id": f"append {n}", "t_return": None} for n, row in enumerate(ENDLESS)]
ENDLESS.append(op("get", 20, version=12, value=str(Fingerprint.of("str", b"z" * 24)), found=True))
"""Appends of unknown outcome, and a read as long as half of them: without its bytes, each half has to be tried."""


def recorded(path: Path, rows: Sequence[Row], faults: Sequence[Row] = (), began: str = "") -> Path:
    with RunWriter(path, RunFacts(cluster_size=3, began=began)) as writer:
        for row in rows:
            writer.record("ops", dict(row))
        for fault in faults:
            writer.record("faults", dict(fault))
        writer.record("logs", leaders_commit())
    return path


@pytest.fixture
def spent_s(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Stops the check's clock, except that each search takes all the time that it is given. Returns those times."""
    spent_s: list[float] = []

    def search(history: Sequence[Call], *, time_budget_s: float, **_: Any) -> Verdict:
        spent_s.append(time_budget_s)
        return Verdict(key=history[0].key, judgement=Judgement.UNKNOWN, call_count=1, steps=0, spent=Spent.TIME)

    monkeypatch.setattr(check, "judge_key", search)
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: sum(spent_s)))
    return spent_s


def checked(path: Path, **options: Any) -> analysis.RunVerdict:
    return analysis.check_run(analysis.load_run(path), **options)


def test_only_an_ok_verdict_is_true(tmp_path: Path) -> None:
    good, stale, empty = (checked(recorded(tmp_path / str(len(rows)), rows)) for rows in (GOOD, [*GOOD, LATE], []))
    assert [each.judgement for each in (good, stale, empty)] == [*Judgement]
    assert [bool(each) for each in (good, stale, empty)] == [bool(each) for each in Judgement] == [True, False, False]
    assert [(bool(each.order), bool(each.keys[0])) for each in (good, stale)] == [(True, True), (False, False)]


class TestInputOfTheCheckers:
    def test_every_column_that_the_history_reads_is_loaded(self) -> None:
        source = Path(history.__file__).read_text()
        assert {column.name for column in OPS.columns if f'"{column.name}"' in source} <= set(call_table.COLUMNS)

    @pytest.mark.long
    @pytest.mark.parametrize("parquet", [False, True])
    @pytest.mark.parametrize(("leased", "judgement"), [(True, Judgement.OK), (None, Judgement.ILLEGAL)])
    def test_a_key_may_go_with_its_lease(
        self, tmp_path: Path, parquet: bool, leased: bool | None, judgement: Judgement
    ) -> None:
        run = recorded(tmp_path / "run", [PUT | {"leased": leased}, op("get", 20, found=False)])
        assert not parquet or analysis.close_run(run)
        assert checked(run).judgement is judgement

    @pytest.mark.long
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

    @pytest.mark.long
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

    @pytest.mark.long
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
    def test_a_linearizable_run_is_ok(self, tmp_path: Path, parquet: bool) -> None:
        run = recorded(tmp_path / "run", GOOD)
        assert not parquet or analysis.close_run(run)
        verdict = checked(run)
        assert (verdict.judgement, verdict.reasons, verdict.call_count) == (Judgement.OK, (), 3)
        assert verdict.failing_rows().empty

    @pytest.mark.parametrize("parquet", [False, True])
    def test_a_stale_read_is_illegal_and_the_failing_calls_are_listed(self, tmp_path: Path, parquet: bool) -> None:
        run = recorded(tmp_path / "run", [*GOOD, op("get", 30, version=1, value=A, found=True)])
        assert not parquet or analysis.close_run(run)
        verdict = checked(run)
        assert verdict.judgement is Judgement.ILLEGAL
        assert "key 'k': its calls have no order" in verdict.reasons
        assert set(verdict.failing_rows()["op_id"]) == {"put k 0", "put k 10", "get k 20", "get k 30"}

    def test_values_are_checked_as_well_as_versions(self, tmp_path: Path) -> None:
        verdict = checked(recorded(tmp_path / "run", [PUT, op("get", 10, version=1, value=B, found=True)]))
        assert verdict.judgement is Judgement.ILLEGAL

    def test_a_half_visible_batch_is_illegal(self, tmp_path: Path) -> None:
        verdict = checked(recorded(tmp_path / "run", TORN))
        assert verdict.illegal == ()
        assert verdict.judgement is Judgement.ILLEGAL
        assert not verdict.failing_rows().empty
        late = [*TORN[:2], op("get_many", 8, None, parts={"a": [3, B], "b": [4, B]})]
        assert checked(recorded(tmp_path / "twin", late)).judgement is Judgement.OK

    @pytest.mark.long
    @pytest.mark.parametrize("half", [{"a": [3, A], "b": [0, None]}, {"b": [0, None]}], ids=["one read", "two reads"])
    def test_a_half_visible_batch_is_illegal_even_after_a_delete(self, tmp_path: Path, half: Row) -> None:
        before = [op("put", 0, "b", version=1, value=A), op("delete", 10, "b", found=True)]
        seen = op("get", 22, "a", version=3, value=A, found=True)
        rows = [*before, op("put_many", 20, None, parts={"a": [3, A], "b": [4, A]}, t_return=40), seen]
        assert checked(recorded(tmp_path / "twin", rows)).judgement is Judgement.OK
        verdict = checked(recorded(tmp_path / "run", [*rows, op("get_many", 28, None, parts=half)]))
        assert (verdict.illegal, verdict.judgement) == ((), Judgement.ILLEGAL)

    @pytest.mark.long
    @pytest.mark.parametrize("found", [{"a": [1, A]}, {}], ids=["one of two", "none"])
    def test_a_scan_that_omits_an_acknowledged_key_is_illegal(self, tmp_path: Path, found: Row) -> None:
        rows = [op("put", 0, "a", version=1, value=A), op("put", 10, "b", version=2, value=A)]
        scan = op("scan", 20, None, parts=found, scanned={"prefix": "", "start_after": None, "more": False})
        assert checked(recorded(tmp_path / "run", [*rows, scan])).judgement is Judgement.ILLEGAL
        whole = scan | {"parts": {"a": [1, A], "b": [2, A]}}
        assert checked(recorded(tmp_path / "twin", [*rows, whole])).judgement is Judgement.OK

    @pytest.mark.long
    def test_a_scan_whose_keys_were_not_recorded_gives_unknown(self, tmp_path: Path) -> None:
        scan = op("scan", 30, None, parts=None, consistency="linearizable")
        verdict = checked(recorded(tmp_path / "run", [*GOOD, scan]))
        assert verdict.judgement is Judgement.UNKNOWN
        assert verdict.reasons == ("1 reads name no keys: what they saw is not judged",)
        assert checked(recorded(tmp_path / "stale", [*GOOD, scan | {"consistency": "stale"}])).judgement is Judgement.OK
        assert checked(recorded(tmp_path / "wrong", [*GOOD, LATE, scan])).judgement is Judgement.ILLEGAL

    def test_one_checker_may_decide_a_key_that_the_other_cannot(self, tmp_path: Path) -> None:
        deleted = [*GOOD, op("delete", 30, found=True), op("get", 40, found=False, consistency="linearizable")]
        verdict = checked(recorded(tmp_path / "run", deleted))
        assert (verdict.order.judgement, verdict.judgement) == (Judgement.UNKNOWN, Judgement.OK)

    @pytest.mark.usefixtures("spent_s")
    def test_a_key_that_no_checker_decides_gives_unknown(self, tmp_path: Path) -> None:
        """Twenty removals of unknown outcome explain twenty absences in any order, and none explains the last one."""
        rows = [op("delete", 0, status="unknown") | {"op_id": f"d{number}"} for number in range(20)]
        for number in range(21):
            rows.append(op("put", 20 * number, version=2 * number + 1, value=A))
            rows.append(op("get", 20 * number + 10, found=False, consistency="linearizable"))
        verdict = checked(recorded(tmp_path / "run", rows, began="created"))
        assert verdict.judgement is Judgement.UNKNOWN
        assert verdict.reasons == (
            "key 'k': no checker reached a verdict, give it more time. The key has 20 writes of unknown outcome, "
            "counting possible expiries. If the key stays undecided, record the run again with longer timeouts, so "
            "that fewer outcomes are unknown",
        )

    @pytest.mark.parametrize("rows", [[], [op("put", 0, status="not_done"), op("get", 10, status="unknown")]])
    def test_a_run_without_any_result_gives_unknown(self, tmp_path: Path, rows: list[Row]) -> None:
        verdict = checked(recorded(tmp_path / "run", rows))
        assert (verdict.judgement, len(verdict.reasons)) == (Judgement.UNKNOWN, 1)
        assert "no operation has a result" in verdict.reasons[0]

    @pytest.mark.parametrize(("version", "judgement"), [(3, Judgement.OK), (1, Judgement.ILLEGAL)])
    def test_a_batch_with_a_lone_surrogate_is_judged(self, tmp_path: Path, version: int, judgement: Judgement) -> None:
        """No client records such a key, but the JSON of a hand-made row can hold it."""
        written = op("put_many", 30, None, parts={"\ud800": [3, A]})
        read = op("get_many", 40, None, parts={"\ud800": [version, A]})
        path = recorded(tmp_path / "run", [*GOOD, written, read])
        assert checked(path).judgement is judgement
        assert not isinstance(invoke(path).exception, UnicodeError)

    def test_an_empty_batch_does_not_affect_the_verdict(self, tmp_path: Path) -> None:
        assert checked(recorded(tmp_path / "run", [*GOOD, op("put_many", 30, None, parts={})])).reasons == ()

    def test_a_lost_append_to_a_preexisting_value_is_detected(self, tmp_path: Path) -> None:
        rows = [op("append", 0, version=12, value=A), op("append", 10, version=13, value=B)]
        whole = str(Fingerprint.of("str", b"before: ab"))
        for value, judgement in ((whole, Judgement.OK), (B, Judgement.ILLEGAL)):
            read = op("get", 20, version=13, value=value, found=True)
            verdict = checked(recorded(tmp_path / judgement.value, [*rows, read], began="resumed"))
            assert verdict.judgement is judgement

    def test_reads_that_disagree_on_the_order_of_a_delete_are_illegal(self, tmp_path: Path) -> None:
        rows = [op("put", 0, "a", version=1, value=A), op("put", 10, "b", version=2, value=A)]
        rows += [op("delete", 20, "a", found=True, version=3, t_return=90)]
        rows += [op("put", 21, "b", version=4, value=B, t_return=91)]
        one, other = {"a": [1, A], "b": [4, B]}, {"a": [0, None], "b": [2, A]}
        seen = [op("get_many", 22, None, parts=parts, t_return=92, op_id=str(parts)) for parts in (one, other)]
        assert checked(recorded(tmp_path / "run", [*rows, *seen])).judgement is Judgement.ILLEGAL
        assert checked(recorded(tmp_path / "twin", [*rows, seen[1]])).judgement is Judgement.OK

    @pytest.mark.long
    def test_keys_that_were_checked_only_individually_are_named(self, tmp_path: Path) -> None:
        """Two reads of both keys saw one of them missing each, in the one order and in the other. The deletes
        have no numbers."""
        rows = [op("put", 0, "j", version=1, value=A), op("put", 0, "k", version=2, value=A)]
        rows += [op("delete", 10, key, found=True, t_return=20) for key in ("j", "k")]
        one, other = {"j": [0, None], "k": [2, A]}, {"j": [1, A], "k": [0, None]}
        rows += [op("get_many", 11, None, parts=parts, op_id=str(parts)) for parts in (one, other)]
        path = recorded(tmp_path / "run", rows)
        verdict = checked(path)
        assert (verdict.judgement, verdict.judged_alone) == (Judgement.OK, ("j", "k"))
        assert "not fully checked for 2 keys" in invoke(path).stdout
        assert checked(recorded(tmp_path / "apart", rows[:2])).judged_alone == ()

    @pytest.mark.long
    def test_a_store_that_was_there_before_may_have_held_anything(self, tmp_path: Path) -> None:
        read = op("get", 0, version=7, value=A, found=True)
        verdict = checked(recorded(tmp_path / "run", [read, op("put", 10, version=8, value=B)]))
        assert (verdict.judgement, verdict.begins_empty) == (Judgement.OK, False)
        verdict = checked(recorded(tmp_path / "made", [read, op("put", 10, "l", version=1, value=B)]))
        assert (verdict.judgement, verdict.begins_empty) == (Judgement.ILLEGAL, True)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("began", "judgement"),
        [("created", Judgement.ILLEGAL), ("resumed", Judgement.OK), ("running", Judgement.OK), ("", Judgement.OK)],
    )
    @pytest.mark.parametrize("write", [[op("put", 0, "j", status="unknown"), op("put", 10, "j", version=2)], []])
    def test_the_runs_metadata_says_whether_the_store_began_empty(
        self, tmp_path: Path, write: list[Row], began: str, judgement: Judgement
    ) -> None:
        """Where the first write was not acknowledged, or there is none, no number tells it."""
        rows = [*write, op("get", 20, version=17, value=A, found=True), op("delete", 30, found=True)]
        verdict = checked(recorded(tmp_path / "run", rows, began=began))
        assert (verdict.judgement, verdict.begins_empty) == (judgement, began == "created")

    def test_a_key_from_before_the_run_may_have_expired(self, tmp_path: Path) -> None:
        gone = op("get", 20, found=False)
        for first, judgement in (("get", Judgement.UNKNOWN), ("put", Judgement.ILLEGAL)):
            verdict = checked(recorded(tmp_path / first, [op(first, 0, version=7, value=A), gone], began="resumed"))
            assert verdict.judgement is judgement
            assert ("may have expired" in verdict.reasons[-1]) == (first == "get")

    def test_stale_reads_promise_nothing(self, tmp_path: Path) -> None:
        rows = [*GOOD, STALE | {"consistency": "stale", "t_invoke": 30, "t_return": 31, "op_id": "old"}]
        assert checked(recorded(tmp_path / "run", rows)).judgement is Judgement.OK

    def test_no_search_starts_after_the_time_budget_is_spent(self, tmp_path: Path, spent_s: list[float]) -> None:
        rows = [
            row | {"key": f"k{key}", "op_id": f"{row['op_id']} {key}", "version": row.get("version") and 12 + 100 * key}
            for key in range(50)
            for row in ENDLESS
        ]
        verdict = checked(recorded(tmp_path / "run", rows, began="created"))
        assert verdict.judgement is Judgement.UNKNOWN
        assert {key.spent for key in verdict.keys} == {Spent.TIME}
        assert (len(verdict.keys), len(spent_s)) == (50, 1)

    @pytest.mark.parametrize(
        ("last", "module", "step"),
        [
            (GOOD[2], history, "_calls"),  # the fast checker converts the batches
            (GOOD[2], verifier, "appends_as"),
            (STALE, history, "_result"),  # only the full checkers convert the appends
            (STALE, index.AnswersIndex, "take"),
            (STALE, by_version._Order, "_value_after_append"),
            (STALE, by_version._Order, "_check_commit_reads"),
        ],
    )
    @pytest.mark.long
    def test_the_time_budget_bounds_each_phase(
        self, monkeypatch: pytest.MonkeyPatch, last: Row, module: object, step: str
    ) -> None:
        """Each call of `step` takes a second, and the check needs at least twenty."""
        appends = [op("append", 0, "j", version=3 + n, value=A, op_id=f"append {n}") for n in range(20)]
        batches = [op("put_many", 0, None, parts={"l": [23 + n, A]}, op_id=f"batch {n}") for n in range(20)]
        run = run_of([PUT, AGAIN, last, *(row | {"t_return": 99} for row in [*appends, *batches])])
        spent_s, original = [], getattr(module, step)

        def slow(*arguments: Any) -> Any:
            spent_s.append(1.0)
            return original(*arguments)

        monkeypatch.setattr(module, step, slow)
        monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: sum(spent_s)))
        verdict = analysis.check_run(run, time_budget_s=5)
        assert (verdict.judgement, sum(spent_s)) == (Judgement.UNKNOWN, 5)
        assert verdict.reasons == ("the time ran out before a checker reached a verdict: give it more time",)
        expected = Judgement.ILLEGAL if last is STALE else Judgement.OK
        assert analysis.check_run(run, time_budget_s=1000).judgement is expected

    def test_progress_is_reported(self, tmp_path: Path) -> None:
        told: list[tuple[int, int]] = []
        rows = [op("put", number, f"k{number}", version=number + 1) for number in range(3)]
        checked(recorded(tmp_path / "run", rows), progress=lambda done, of: told.append((done, of)))
        assert told == [(3, 3)]  # the fast checker decides all keys at once
        del told[:]
        rows.append(op("delete", 9, "k9", found=True))
        checked(recorded(tmp_path / "more", rows), progress=lambda done, of: told.append((done, of)))
        assert told == [(1, 4), (2, 4), (3, 4), (4, 4)]


class TestIncompleteRuns:
    """A read may have seen a write whose row is missing, so the verdict is UNKNOWN."""

    @pytest.mark.long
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
    def test_missing_rows_give_unknown(self, tmp_path: Path, rows: list[Row], change: Row, reason: str) -> None:
        path = recorded(tmp_path / "run", rows)
        meta = json.loads((path / "meta.json").read_text())
        (path / "meta.json").write_text(json.dumps(meta | change))
        verdict = checked(path)
        assert verdict.judgement is Judgement.UNKNOWN
        assert reason in verdict.reasons[0]

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("bound_ns", "judgement"), [(1, Judgement.ILLEGAL), (4, Judgement.UNKNOWN), (100, Judgement.UNKNOWN)]
    )
    def test_the_verdict_allows_for_clock_uncertainty(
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
            assert (verdict.judgement, verdict.clock_bound_ns) == (expected, bound_ns)
            assert ("the clocks can explain it" in str(verdict.reasons)) == (expected is Judgement.UNKNOWN)

    def test_a_verdict_on_several_machines_names_the_bound_of_their_clocks(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", GOOD)
        meta = json.loads((path / "meta.json").read_text())
        (path / "meta.json").write_text(json.dumps(meta | {"clock_bounds_ns": {"ops": 1_500_000}}))
        result = invoke(path)
        assert result.exit_code == 0
        assert "to 1.50 ms, so a violation that is shorter than 3.00 ms can pass" in result.stdout

    def test_a_killed_client_turns_illegal_into_unknown_but_keeps_ok(self, tmp_path: Path) -> None:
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

    @pytest.mark.long
    @pytest.mark.usefixtures("without_figures")
    def test_the_calls_that_a_gap_may_explain_are_still_shown(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", [*GOOD, LATE])
        meta = json.loads((path / "meta.json").read_text())
        (path / "meta.json").write_text(json.dumps(meta | {"clients_cut_off": 1, "labels_cut_off": ["ann"]}))
        result = invoke(path)
        assert (result.exit_code, "('ann')" in result.stdout, " late " in result.stdout) == (3, True, True)
        CliRunner().invoke(command_line.main, ["report", str(path)])
        assert ">late</td>" in (path / "report.html").read_text()

    def test_a_torn_line_gives_unknown(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", GOOD)
        with (path / "ops.jsonl").open("a") as spool:
            spool.write("{")
        verdict = checked(path)
        assert (verdict.judgement, verdict.reasons) == (
            Judgement.UNKNOWN,
            ("1 lines of ops cannot be read and are left out",),
        )

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("numbers", "judgement"),
        [((1, 2, 3), Judgement.OK), ((1, 2, 4), Judgement.UNKNOWN), ((2, 3, 4), Judgement.UNKNOWN)],
    )
    def test_a_gap_in_the_operation_numbers_gives_unknown(
        self, tmp_path: Path, numbers: Sequence[int], judgement: Judgement
    ) -> None:
        rows = [row | {"op_id": f"a-7-{number}"} for row, number in zip(GOOD, numbers, strict=True)]
        verdict = checked(recorded(tmp_path / "run", [*rows, op("get", 90, "j") | {"op_id": "a-8-1"}]))
        assert verdict.judgement is judgement
        assert verdict.reasons == (("1 operations have no row, of clients that recorded later ones",) * (4 in numbers))

    def test_a_batch_without_recorded_keys_gives_unknown(self, tmp_path: Path) -> None:
        verdict = checked(recorded(tmp_path / "run", [*GOOD, op("put_many", 30, None)]))
        assert (verdict.judgement, len(verdict.reasons)) == (Judgement.UNKNOWN, 1)
        assert "name no keys" in verdict.reasons[0]

    def test_anomalies_that_missing_data_may_explain_take_one_line(self, tmp_path: Path) -> None:
        """As in the demo's run: hundreds of keys were read whose first values lie in such batches."""
        reads = [op("get", 30, key, version=9, value=A, found=True, consistency="linearizable") for key in "abcdef"]
        path = recorded(tmp_path / "run", [*GOOD, op("put_many", 20, None), *reads], began="created")
        result = invoke(path)
        assert result.exit_code == 3
        _, gap, explained, unchecked = result.stdout.partition("\n\n")[0].splitlines()
        assert unchecked == "The check did not cover 1 operation: 1 put_many."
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
            (GOOD, 0, "OK: 3 calls on 1 key are linearizable"),
            ([*GOOD, LATE], 1, "ILLEGAL: 4 calls on 1 key are not linearizable"),
            ([*GOOD, op("put_many", 30, None)], 3, "UNKNOWN: 3 calls on 1 key could not be decided"),
        ],
    )
    def test_the_exit_code_is_the_verdict(self, tmp_path: Path, rows: list[Row], code: int, said: str) -> None:
        path = recorded(tmp_path / "run", rows)
        result = invoke(path)
        assert (result.exit_code, result.stdout.splitlines()[0]) == (code, said)
        document = json.loads(invoke(path, "--format", "json").stdout)
        assert document["judgement"] == said.partition(":")[0].lower()
        assert bool(document["failing"]) is (code == 1)

    @pytest.mark.long
    def test_figures_and_history_are_written_where_they_are_wanted(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", [*GOOD, LATE])
        result = invoke(path, "--figures", tmp_path / "figures", "--export", tmp_path / "history.jsonl")
        assert result.exit_code == 1
        assert (tmp_path / "figures" / "illegal-0.png").read_bytes().startswith(b"\x89PNG")
        assert len((tmp_path / "history.jsonl").read_text().splitlines()) == 4

    @pytest.mark.long
    @pytest.mark.parametrize("option", ["--export", "--figures"])
    def test_a_failed_export_does_not_hide_an_illegal_verdict(self, tmp_path: Path, option: str) -> None:
        path = recorded(tmp_path / "run", [*GOOD, LATE])
        (tmp_path / "a file").touch()
        result = invoke(path, option, tmp_path / "a file" / "below")
        assert (result.exit_code, result.stdout.splitlines()[0]) == (
            1,
            "ILLEGAL: 4 calls on 1 key are not linearizable",
        )
        assert "its output is incomplete" in result.stderr
        assert "Traceback" not in result.output
        result = invoke(recorded(tmp_path / "twin", GOOD), "--export", tmp_path / "a file" / "below")
        assert result.exit_code == 2

    @pytest.mark.long
    @pytest.mark.usefixtures("without_figures")
    def test_the_page_shows_the_calls_that_have_no_order(self, tmp_path: Path) -> None:
        for name, rows, is_shown in (("bad", [*GOOD, LATE], True), ("torn", TORN, True), ("good", GOOD, False)):
            path = recorded(tmp_path / name, rows)
            result = CliRunner().invoke(command_line.main, ["report", str(path)])
            assert result.exit_code == 0, result.output
            page = (path / "report.html").read_text()
            assert ("The calls that have no order" in page) == is_shown
            assert (">late</td>" in page) == (name == "bad")

    @pytest.mark.long
    def test_an_anomaly_across_keys_also_gets_a_figure(self, tmp_path: Path) -> None:
        assert invoke(recorded(tmp_path / "run", TORN), "--figures", tmp_path / "figures").exit_code == 1
        (figure,) = (tmp_path / "figures").iterdir()
        assert figure.read_bytes().startswith(b"\x89PNG")

    def test_a_directory_that_is_not_a_run_exits_with_2(self, tmp_path: Path) -> None:
        result = invoke(tmp_path)
        assert result.exit_code == 2
        assert "is not a run" in result.stderr

    def test_a_check_without_time_is_undecided(self, tmp_path: Path) -> None:
        result = invoke(recorded(tmp_path / "run", GOOD), "--time-budget", 0)
        assert (result.exit_code, result.stdout.splitlines()[0]) == (3, "UNKNOWN: the run could not be decided")

    @pytest.mark.long
    def test_a_search_beyond_the_memory_budget_is_undecided(self, tmp_path: Path) -> None:
        path = recorded(tmp_path / "run", ENDLESS, began="created")
        result = invoke(path, "--memory-budget", 8)
        assert result.exit_code == 3, result.output
        assert "its search kept 8 MB: permit more" in result.stdout
        assert "The key has 24 writes of unknown outcome" in result.stdout
        assert "record the run again with record_values=True" in result.stdout
        with_bytes = [*ENDLESS[:-1], ENDLESS[-1] | {"new_bytes": {"k": (b"z" * 24).hex()}}]
        assert invoke(recorded(tmp_path / "again", with_bytes, began="created"), "--memory-budget", 8).exit_code == 1

    @pytest.mark.parametrize(("bound_ns", "searches"), [(0, 1), (1, 2)])
    def test_the_time_budget_is_of_all_searches_together(
        self, tmp_path: Path, spent_s: list[float], bound_ns: int, searches: int
    ) -> None:
        """Where clocks differ there are two, and each would take all that it is given."""
        run = analysis.load_run(recorded(tmp_path / "run", ENDLESS, began="created"))
        run = replace(run, meta=run.meta | {"clock_bounds_ns": {"ops": bound_ns}})
        assert analysis.check_run(run, time_budget_s=60).judgement is Judgement.UNKNOWN
        assert (len(spent_s), sum(spent_s)) == (searches, 60)

    @pytest.mark.long
    def test_an_illegal_verdict_survives_a_later_memory_error(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The first key is not linearizable, and the search for the second runs out of memory."""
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

    @pytest.mark.long
    @pytest.mark.parametrize("failure", [MemoryError(), RecursionError(), KeyboardInterrupt(), ValueError("a bug")])
    def test_a_crash_before_the_verdict_exits_with_2(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: BaseException
    ) -> None:
        def fail(*_: object, **__: object) -> None:
            raise failure

        monkeypatch.setattr(analysis, "check_run", fail, raising=False)
        assert invoke(recorded(tmp_path / "run", GOOD)).exit_code == 2


def test_run_calls_returns_a_call_for_each_operation() -> None:
    calls = analysis.run_calls(analysis.frame_from_rows("ops", GOOD))
    assert [(call.op, call.key) for call in calls] == [(history.Op.PUT, "k")] * 2 + [(history.Op.GET, "k")]
