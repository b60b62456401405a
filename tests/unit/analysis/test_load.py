"""`load_run` reads a recorded run's directory (JSON lines or Parquet) into pandas frames.

A run that was cut off must still load, and a directory that is not a valid run raises `RunError`.
"""

from __future__ import annotations

import json
import re
import tracemalloc
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raft_actors.analysis import (
    Run,
    check_run,
    close_run,
    detail,
    frame_builder,
    frame_from_rows,
    load_run,
    write_report,
)
from raft_actors.analysis import load as load_module
from raft_actors.analysis.stats.faults import fault_ends
from raft_actors.errors import RunError
from raft_actors.recording.columns import lines_of
from raft_actors.recording.schema import FRAMES, RUN_FORMAT, ColumnType, Row
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.repository.sources import ROOT

FACTS = RunFacts(cluster_size=3)
ROWS: dict[str, list[Row]] = {
    "ops": [
        {"op_id": "1", "client": "c1", "op": "put", "key": "k", "status": "ok", "t_invoke": 10, "t_return": 2_000_010,
         "attempts": 1, "server": 0, "leader": 0, "term": 1, "version": 1, "value_size": 3},
        {"op_id": "2", "client": "c1", "op": "get", "key": "é\n", "status": "not_done", "t_invoke": 20, "t_return": 30,
         "latency_ms": 7.5, "error": "NoQuorum"},
        {"op_id": 3, "client": "c2", "op": "put", "status": "unknown", "t_invoke": 25, "t_return": None},
    ],
    "spans": [{"span_id": "s1", "client": "c1", "op": "job", "marked": True, "status": "ok", "t_invoke": 1,
               "tags": {"id": 17}}],
    "events": [
        {"time": 5, "member": 0, "kind": "leader", "details": {"term": 1, "why": "elected"}},
        {"time": 6, "kind": "state"},
    ],
    "rpcs": [{"method": "append_entries", "src": 0, "dst": 1, "t_sent": 1, "latency_ms": 1, "outcome": "ok"}],
    "faults": [{"fault_id": "f1", "kind": "kill", "target": 0, "t_start": 3, "params": {"signal": 9}}],
    "samples": [{"time": 1, "member": 0, "log_bytes": 4096, "cpu_percent": 1.5}],
    "logs": [{"time": 1, "member": 0, "kind": "appended", "first_index": 1, "last_index": 2, "term": 1}],
    "calls": [{"key": "a", "class_name": "A", "process": "1", "method": "m", "t_start": 1, "outcome": "returned",
               "checkpoint": 2, "write_behind": True}],
    "commits": [{"key": "a", "class_name": "A", "process": "1", "t_start": 2, "bytes": 5, "attributes": {"n": 5},
                 "attribute": "n", "result_bytes": 0, "first_checkpoint": 1, "last_checkpoint": 2, "op_id": "1"}],
}  # fmt: skip


def write(directory: Path, rows: dict[str, list[Row]] = ROWS) -> Path:
    with RunWriter(directory, FACTS) as writer:
        for frame, frame_rows in rows.items():
            for row in frame_rows:
                writer.record(frame, row)
    return directory


OF_START = ["time", "run_uid"]
"""The columns that depend on when a run began."""


def frames_of(run: Run) -> dict[str, pd.DataFrame]:
    return {name: getattr(run, name) for name in FRAMES}


def assert_dtypes(run: Run) -> None:
    for name, frame in FRAMES.items():
        loaded = getattr(run, name)
        assert list(loaded.columns) == [
            *frame.column_names,
            *(["fault"] if frame.name in ("ops", "spans", "rpcs") else []),
            "run_uid",
        ]
        for column in frame.columns:
            expected = "string" if column.kind is ColumnType.DETAILS else column.kind.value
            assert str(loaded[column.name].dtype) == ("Int64" if column.is_member else expected), (name, column.name)
        assert str(loaded["time"].dtype) == "datetime64[ns, UTC]"


class TestARunRoundTrips:
    def test_values_arrive_as_recorded_and_null_stays_null(self, tmp_path: Path) -> None:
        run = load_run(write(tmp_path / "run"))
        assert_dtypes(run)
        assert run.meta["complete"] is True
        assert run.meta["lines_unreadable"] == {}
        assert list(run.ops["op_id"]) == ["1", "2", "3"]
        assert list(run.ops["status"]) == ["ok", "not_done", "unknown"]
        assert run.ops["key"].isna().tolist() == [False, False, True]
        assert run.ops["key"][1] == "é\n"
        assert run.ops["t_return"].isna().tolist() == [False, False, True]
        assert run.ops["leader"][0] == run.events["member"][0] == run.rpcs["src"][0] == 0

    def test_latency_is_computed_where_a_row_leaves_it_out(self, tmp_path: Path) -> None:
        latency_ms = load_run(write(tmp_path / "run")).ops["latency_ms"]
        assert latency_ms[0] == 2.0
        assert latency_ms[1] == 7.5
        assert pd.isna(latency_ms[2])

    def test_time_is_the_moment_in_utc_to_the_nanosecond(self, tmp_path: Path) -> None:
        run = load_run(write(tmp_path / "run"))
        for name, frame in FRAMES.items():
            loaded = getattr(run, name)
            assert loaded["time"][0].value == run.meta["utc_start_ns"] + loaded[frame.clock][0], name

    @pytest.mark.long
    def test_each_frame_is_sorted_by_its_own_clock_whoever_wrote_first(self, tmp_path: Path) -> None:
        """Processes deliver rows in any order. On unsorted rows `rolling` raises, and `diff` is silently wrong."""
        late: dict[str, list[Row]] = {}
        for name, rows in ROWS.items():
            clock = "time" if "time" in rows[0] else FRAMES[name].clock
            moments = [3_000_000_000, 1_000_000_000, 2_000_000_000, 1_000_000_000]
            late[name] = [rows[0] | {clock: moment} for moment in moments]
        late["ops"] = [row | {"op_id": str(n), "t_return": None} for n, row in enumerate(late["ops"])]
        late["faults"] = [row | {"fault_id": str(n)} for n, row in enumerate(late["faults"])]
        late["spans"] = [row | {"span_id": str(n)} for n, row in enumerate(late["spans"])]
        write(tmp_path / "run", late)
        for _ in range(2):  # JSON lines, then parquet
            run = load_run(tmp_path / "run")
            for name, frame in frames_of(run).items():
                assert list(frame[FRAMES[name].clock] // 1_000_000_000) == [1, 1, 2, 3], name
                assert list(frame.index) == [0, 1, 2, 3]
                assert frame["time"].is_monotonic_increasing
            assert list(run.ops["op_id"]) == ["1", "3", "2", "0"], "rows of one moment stay as they were written"
            assert list(run.ops.rolling("1s", on="time")["t_invoke"].count()) == [1, 2, 1, 1]
            close_run(tmp_path / "run")

    def test_details_keep_their_names_and_types(self, tmp_path: Path) -> None:
        run = load_run(write(tmp_path / "run"))
        assert list(detail(run.events, "term")) == [1, None]
        assert list(detail(run.faults, "signal", column="params")) == [9]

    @pytest.mark.long
    def test_parquet_and_json_lines_load_the_same(self, tmp_path: Path) -> None:
        before = load_run(write(tmp_path / "run"))
        assert close_run(tmp_path / "run") is True
        assert sorted(path.name for path in (tmp_path / "run").iterdir()) == sorted(
            [*(f"{name}.parquet" for name in FRAMES), "meta.json"]
        )
        assert all(path.stat().st_mode & 0o777 == 0o600 for path in (tmp_path / "run").iterdir())
        after = load_run(tmp_path / "run")
        assert_dtypes(after)
        assert after.meta == before.meta
        for name, frame in frames_of(after).items():
            pd.testing.assert_frame_equal(frame, frames_of(before)[name])
        assert close_run(tmp_path / "run") is True

    def test_parquet_is_compressed_and_has_no_encoding_that_fastparquet_misreads(self, tmp_path: Path) -> None:
        close_run(write(tmp_path))
        group = pq.read_metadata(tmp_path / "ops.parquet").row_group(0)
        for column in map(group.column, range(group.num_columns)):
            assert column.compression == "ZSTD"
            assert set(column.encodings) <= {"PLAIN", "RLE", "RLE_DICTIONARY"}

    def test_a_run_without_rows_has_empty_frames_of_the_right_types(self, tmp_path: Path) -> None:
        run = load_run(write(tmp_path / "run", {}))
        assert_dtypes(run)
        assert all(frame.empty for frame in frames_of(run).values())
        assert run.meta["complete"] is True
        assert close_run(tmp_path / "run") is True
        assert_dtypes(load_run(tmp_path / "run"))


def test_a_notebook_shows_a_small_table(tmp_path: Path) -> None:
    shown = load_run(write(tmp_path / "<run>"))._repr_html_()
    assert "&lt;run&gt;: 3 members" in shown
    assert re.findall(r"<td>(\w+)</td>\s*<td>(\d+)</td>", shown) == [
        *(("ops", "3"), ("spans", "1"), ("events", "2"), ("faults", "1"), ("samples", "1"), ("rpcs", "1")),
        ("logs", "1"),
        ("calls", "1"),
        ("commits", "1"),
    ]


class TestOnlySomeColumns:
    @pytest.mark.long
    @pytest.mark.parametrize("parquet", [False, True])
    def test_the_requested_and_the_essential_columns_are_loaded(self, tmp_path: Path, parquet: bool) -> None:
        path = write(tmp_path / "run", {name: ROWS[name] for name in ("ops", "events", "faults")})
        assert not parquet or close_run(path)
        some, whole = load_run(path, ops=["key"]), load_run(path)
        always = ["t_intended", "t_invoke", "t_return", "latency_ms", "server", "term", "error", "consistency", "time"]
        assert list(some.ops.columns) == ["client", "op", "key", "status", *always, "fault", "run_uid"]
        assert some.ops.astype({"client": str}).equals(whole.ops[some.ops.columns].astype({"client": str}))
        assert some.meta == whole.meta
        assert "3 rows" in repr(some)

    def test_an_unknown_column_is_named(self, tmp_path: Path) -> None:
        with pytest.raises(ValueError, match=r"ops has no columns \['latency'\]"):
            load_run(write(tmp_path / "run"), ops=["latency"])


def test_a_run_keeps_its_uid_while_it_grows(tmp_path: Path) -> None:
    with RunWriter(tmp_path / "run", FACTS) as writer:
        early = load_run(tmp_path / "run")
        writer.record("ops", ROWS["ops"][0])
    late = load_run(tmp_path / "run")
    own = frame_from_rows("ops", ROWS["ops"], utc_start_ns=late.meta["utc_start_ns"])
    assert [*early.ops["run_uid"].cat.categories] == [*late.ops["run_uid"]] == [*own["run_uid"].unique()]


def test_the_order_in_which_rows_were_written_changes_nothing(tmp_path: Path) -> None:
    rows = [ROWS["ops"][0] | {"t_invoke": at, "t_return": at + 9, "op_id": f"{at}"} for at in range(40)]
    runs = [load_run(write(tmp_path / name, {"ops": some})) for name, some in (("a", rows), ("b", rows[::-1]))]
    one, other = (run.ops.drop(columns=OF_START) for run in runs)
    assert one.equals(other)


class TestPieces:
    """A frame's rows are converted to arrays a piece at a time."""

    def written(self, path: Path, lines: Iterable[list[Row]]) -> Path:
        (write(path, {}) / "ops.jsonl").write_bytes(b"".join(lines_of("ops", rows).data for rows in lines))
        return path

    @pytest.mark.parametrize("piece_rows", [1, 2, 3])
    def test_the_size_of_a_piece_changes_nothing(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, piece_rows: int
    ) -> None:
        """Later pieces bring a name that sorts first, a number as text, a new column, and a time that was there."""
        put, get, unknown = ROWS["ops"]
        late = put | {
            "op_id": "late",
            "client": "a",
            "key": 7,
            "server": "0",
            "parts": {"k": [1, None]},
            "found": False,
        }
        rows = [get, put, unknown, late, put | {"op_id": "last", "key": "7", "t_intended": 2**62 + 1, "latency_ms": 1}]
        whole = frame_from_rows("ops", rows).drop(columns=OF_START)
        monkeypatch.setattr(frame_builder, "PIECE_ROWS", piece_rows)
        ops = load_run(self.written(tmp_path / "run", ([row] for row in rows))).ops
        pd.testing.assert_frame_equal(ops.drop(columns=[*OF_START, "fault"]), whole)
        assert list(ops["op_id"]) == ["1", "late", "last", "2", "3"]
        assert list(ops["key"].cat.categories) == ["7", "k", "é\n"]
        assert (list(ops["server"][:3]), ops["t_intended"][2]) == ([0, 0, 0], 2**62 + 1)

    def test_a_wrong_value_in_a_later_piece_is_named_with_its_line(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(frame_builder, "PIECE_ROWS", 1)
        spool = self.written(tmp_path / "run", [ROWS["ops"][:1]] * 2) / "ops.jsonl"
        spool.write_bytes(spool.read_bytes() + lines_of("ops", ROWS["ops"][:1]).data.replace(b":[3]", b":[true]"))
        with pytest.raises(RunError, match=r"ops\.jsonl, line 3: column 'value_size' \(Int64\) cannot hold True"):
            load_run(spool.parent)

    def test_reading_keeps_no_object_for_each_cell(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """The long names would take 2 MB as objects. The whole frame takes a fifth of that."""
        monkeypatch.setattr(frame_builder, "PIECE_ROWS", 200)
        row = ROWS["ops"][0] | {"client": "c" * 500, "key": "k" * 500}
        spool = self.written(tmp_path / "run", [[row] * 100] * 20) / "ops.jsonl"
        arrow_bytes = pa.total_allocated_bytes()  # tracemalloc does not see them
        tracemalloc.start()
        try:
            rows, _ = load_module._read_lines([spool], FRAMES["ops"])
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert rows.row_count == 2000
        assert peak_bytes + pa.total_allocated_bytes() - arrow_bytes < 1_500_000


class TestARunThatWasCutOffStillLoads:
    def test_an_unclosed_run_loads_as_incomplete(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run")
        meta = json.loads((run_path / "meta.json").read_text())
        del meta["rows"], meta["t_end"], meta["dropped"], meta["malformed"]
        (run_path / "meta.json").write_text(json.dumps(meta | {"closed": False}))
        run = load_run(run_path)
        assert run.meta["complete"] is False
        assert len(run.ops) == 3
        with pytest.raises(RunError, match="still being written or was cut off"):
            close_run(run_path)

    @pytest.mark.long
    def test_a_truncated_file_keeps_every_whole_line(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run", {"events": ROWS["events"]})
        spool = run_path / "events.jsonl"
        spool.write_bytes(b"".join(lines_of("events", [row]).data for row in ROWS["events"]))
        data = spool.read_bytes()
        end = data.index(b"\n")
        # Each kind of cut, in both lines. The next test cuts at every byte, without the cost of building frames.
        for length in (0, 1, end - 1, end, end + 1, end + 2, len(data) - 2, len(data) - 1):
            spool.write_bytes(data[:length])
            whole = data[: length + 1].count(b"\n")  # a line that lacks nothing but its end is whole
            torn = length > 0 and data[length - 1] != ord("\n") and data[length] != ord("\n")
            run = load_run(run_path)
            assert len(run.events) == whole
            assert run.meta["lines_unreadable"] == ({"events": 1} if torn else {})
            assert run.meta["complete"] is (whole == 2)

    def test_read_lines_counts_the_rows_before_a_truncation(self, tmp_path: Path) -> None:
        spool = write(tmp_path / "run", {"ops": ROWS["ops"][1:]}) / "ops.jsonl"
        data = spool.read_bytes()
        for length in range(len(data)):
            spool.write_bytes(data[:length])
            rows, unreadable_count = load_module._read_lines([spool], FRAMES["ops"])
            assert rows.row_count == 2 * data[: length + 1].count(b"\n")
            assert unreadable_count == (0 < length < len(data) - 1)

    @pytest.mark.long
    @pytest.mark.usefixtures("without_pixels")
    def test_a_closed_run_whose_rows_are_gone_is_not_complete(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run")
        (run_path / "ops.jsonl").unlink()
        run = load_run(run_path)
        assert run.meta["complete"] is False
        assert run.ops.empty
        assert run.gaps == ["3 rows of ops were written, 0 are here"]
        write_report(run, check_run(run), run_path / "report.html")
        page = (run_path / "report.html").read_text()
        assert page.count("3 rows of ops were written, 0 are here") == 1
        assert "answers is not known: rows are missing" in page

    @pytest.mark.long
    def test_a_frame_with_unreadable_lines_is_not_converted(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run")
        with (run_path / "ops.jsonl").open("ab") as spool:
            spool.write(b'{"op_id": \xff\n')
        assert close_run(run_path) is False
        run = load_run(run_path)
        assert (run_path / "ops.jsonl").exists()
        assert run.meta["lines_unreadable"] == {"ops": 1}
        assert len(run.ops) == 3

    @pytest.mark.long
    def test_a_conversion_that_was_cut_off_is_finished_by_the_next(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run")
        spool = (run_path / "ops.jsonl").read_bytes()
        close_run(run_path)
        (run_path / "ops.jsonl").write_bytes(spool)
        (run_path / "events.parquet.new").write_bytes(b"half")
        assert len(load_run(run_path).ops) == 3
        assert close_run(run_path) is True
        assert load_run(run_path).meta["complete"] is True

    @pytest.mark.long
    @pytest.mark.parametrize("is_parquet", [False, True])
    def test_a_run_of_release_1_1_0_loads_without_verdicts(self, tmp_path: Path, is_parquet: bool) -> None:
        run_path = write(tmp_path / "run")
        expected = load_run(run_path).ops
        meta = json.loads((run_path / "meta.json").read_text())
        del meta["trimmed"]
        (run_path / "meta.json").write_text(json.dumps(meta | {"format": 11}))
        if is_parquet:
            close_run(run_path)
            pd.read_parquet(run_path / "ops.parquet").drop(columns="verdict").to_parquet(run_path / "ops.parquet")
        pd.testing.assert_frame_equal(load_run(run_path).ops, expected)
        assert load_run(run_path).meta["complete"]


class TestParquetFiles:
    def test_pandas_reads_the_files_of_different_runs_as_one_table(self, tmp_path: Path) -> None:
        """One run has 1 key and no answer, and the other has 200 keys."""
        put, _, unknown = ROWS["ops"]
        runs = {"a": [unknown | {"key": "k"}], "b": [put | {"key": f"k{number}"} for number in range(200)]}
        assert all(close_run(write(tmp_path / name, {"ops": rows})) for name, rows in runs.items())
        a, b = (str(tmp_path / name / "ops.parquet") for name in runs)
        both = pd.read_parquet([a, b])
        assert (both["key"].nunique(), both["t_return"].dtype) == (201, "Int64")
        assert pq.read_schema(a).equals(pq.read_schema(b), check_metadata=True)
        assert pq.read_table(a)["latency_ms"].to_pylist() == [None], "null, and not NaN"

    def test_row_groups_with_different_names_give_the_same_writable_frame(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("raft_actors.analysis.parquet.GROUP_ROWS", 1)
        before = load_run(write(tmp_path, {"ops": ROWS["ops"]})).ops
        assert close_run(tmp_path)
        after = load_run(tmp_path).ops
        pd.testing.assert_frame_equal(after, before)
        for ops in (before, after):
            for name in ops:
                ops.loc[2, name] = ops.loc[0, name]
            assert ops.loc[2].equals(ops.loc[0])

    def test_a_run_that_release_2_3_has_closed_loads_like_its_rows(self, tmp_path: Path) -> None:
        """That release wrote `ROWS`, without `logs` and `spans`. Its files have categorical columns, and fewer."""
        with ZipFile(ROOT / "tests/support/analysis/run-closed-by-2.3.0.zip") as archive:
            archive.extractall(tmp_path / "old")
        old, new = load_run(tmp_path / "old"), load_run(write(tmp_path / "new", ROWS | {"logs": [], "spans": []}))
        assert (old.meta["versions"]["raft_actors"], old.meta["complete"]) == ("2.3.0", True)
        for name, frame in frames_of(old).items():
            pd.testing.assert_frame_equal(frame.drop(columns=OF_START), getattr(new, name).drop(columns=OF_START))


class TestWhatIsNoRunIsRejected:
    def test_no_directory(self, tmp_path: Path) -> None:
        with pytest.raises(RunError, match="there is no directory"):
            load_run(tmp_path / "nowhere")

    def test_a_folder_of_runs_is_not_closed_but_names_its_newest_run(self, tmp_path: Path) -> None:
        for name in ("20270102T000000Z-lab", "20270101T000000Z-lab"):
            RunWriter(tmp_path / name, RunFacts(cluster_size=3)).close()
        with pytest.raises(RunError, match=r"such as .*20270102T000000Z-lab$") as raised:
            close_run(tmp_path)
        assert close_run(str(raised.value).partition("such as ")[2])

    @pytest.mark.parametrize("content", [None, "{}", "[]", '{"format": "1"}'])
    def test_a_foreign_directory(self, tmp_path: Path, content: str | None) -> None:
        if content is not None:
            (tmp_path / "meta.json").write_text(content)
        with pytest.raises(RunError, match="is not a run"):
            load_run(tmp_path)

    @pytest.mark.parametrize(
        ("change", "text"),
        [
            ({"format": RUN_FORMAT + 1}, "update raft-actors"),
            ({"format": 9}, "from before raft-actors 1.0.0"),
            ({"utc_start_ns": "now"}, "utc_start_ns must be int"),
            ({"closed": None}, "closed must be bool"),
            ({"rows": 3}, "rows must be dict"),
            ({"t_end": "late"}, "t_end must be int"),
            ({"versions": "x"}, "versions must be dict"),
        ],
    )
    def test_a_meta_that_cannot_be_used(self, tmp_path: Path, change: dict[str, Any], text: str) -> None:
        meta_file = write(tmp_path / "run", {}) / "meta.json"
        meta_file.write_text(json.dumps(json.loads(meta_file.read_text()) | change))
        with pytest.raises(RunError, match=text):
            load_run(tmp_path / "run")

    def test_a_meta_that_is_not_json(self, tmp_path: Path) -> None:
        (tmp_path / "meta.json").write_text("{")
        with pytest.raises(RunError, match="is not JSON"):
            load_run(tmp_path)


class TestFramesAreCheckedWhenLoaded:
    def test_a_line_that_lacks_a_column_is_named_with_its_place(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run")
        with (run_path / "ops.jsonl").open("a") as spool:
            spool.write('{"op_id":["4"],"client":["c1"],"op":["put"],"status":["ok"]}\n')
        with pytest.raises(RunError, match=r"ops\.jsonl, line 2: column 't_invoke' is missing"):
            load_run(run_path)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("change", "text"),
        [
            (lambda ops: ops.drop(columns=["t_return", "term"]), r"lacks the columns \['t_return', 'term'\]"),
            (lambda ops: ops.assign(t_invoke="soon"), "t_invoke: values that are not of type int64"),
            (
                lambda ops: ops.assign(status="fail"),
                r"status: values that are not of type category \(only ok, not_done, unknown\)",
            ),
            (lambda ops: ops.assign(client=None), "client: rows without a value"),
            (lambda ops: ops.assign(t_return=1), "returned before it was invoked"),
        ],
    )
    def test_a_parquet_file_that_is_not_of_the_schema_is_named(self, tmp_path: Path, change: Any, text: str) -> None:
        run_path = write(tmp_path / "run", {"ops": ROWS["ops"]})
        close_run(run_path)
        path = run_path / "ops.parquet"
        change(pd.read_parquet(path)).to_parquet(path)
        with pytest.raises(RunError, match=text):
            load_run(run_path)

    @pytest.mark.parametrize(
        ("columns", "text"),
        [
            ([["a", "b", "c"]] * 2, "has two columns with the same name"),
            ([[1.0, float("nan"), 2.0]], "op_id: rows without a value"),
            ([pa.array([b"a", b"b", b"\xff"]).view(pa.string())], "op_id: values that are not of type string"),
        ],
    )
    def test_a_parquet_file_that_pandas_would_not_write_is_named(self, tmp_path: Path, columns: Any, text: str) -> None:
        close_run(write(tmp_path, {"ops": ROWS["ops"]}))
        table = pq.read_table(tmp_path / "ops.parquet").drop_columns("op_id")
        for values in columns:
            table = table.append_column("op_id", pa.array(values))
        pq.write_table(table, tmp_path / "ops.parquet")
        with pytest.raises(RunError, match=text):
            load_run(tmp_path)

    def test_a_parquet_file_that_is_cut_off_is_named(self, tmp_path: Path) -> None:
        run_path = write(tmp_path / "run", {"ops": ROWS["ops"]})
        close_run(run_path)
        path = run_path / "ops.parquet"
        path.write_bytes(path.read_bytes()[:-10])
        with pytest.raises(RunError, match=r"ops\.parquet cannot be read"):
            load_run(run_path)

    def test_rows_made_by_hand_are_checked_like_those_of_a_file(self) -> None:
        with pytest.raises(RunError, match="ops, row 1: column 'op_id' is missing"):
            frame_from_rows("ops", [{}])


@pytest.mark.parametrize("as_parquet", [False, True])
def test_each_fault_has_only_its_newest_row(tmp_path: Path, as_parquet: bool) -> None:
    versions = [("f1", None), ("f2", None), ("f2", None), ("f1", 9), ("f1", None)]
    rows: list[Row] = [
        {"fault_id": fault_id, "kind": "drop", "t_start": 3, "t_end": t_end, "params": {"number": number}}
        for number, (fault_id, t_end) in enumerate(versions)
    ]
    path = write(tmp_path / "run", {"faults": rows})
    assert not as_parquet or close_run(path)
    run = load_run(path)
    assert dict(detail(run.faults, "number")) == {0: 2, 1: 3}
    assert (run.meta["complete"], run.gaps) == (True, [])


def test_a_kill_without_an_end_in_an_earlier_format_is_not_in_force(tmp_path: Path) -> None:
    meta = write(tmp_path / "run") / "meta.json"
    meta.write_text(json.dumps(json.loads(meta.read_text()) | {"format": 12}))
    assert fault_ends(load_run(meta.parent).faults).tolist() == [3]
