"""`RunWriter` writes a recorded run to a directory: `meta.json`, and one JSON Lines file for each frame (table).

The tests cover the files, their permissions, the clock that stamps rows, and that a failure to record never disturbs
the recorded program.
"""

from __future__ import annotations

import json
import pickle
import random
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from raft_actors.common.system import boot_id
from raft_actors.errors import DaemonFailed, RunError
from raft_actors.recording.columns import lines_of
from raft_actors.recording.recorder import NullRecorder, Recorder, RunClock, compare
from raft_actors.recording.schema import Row
from raft_actors.recording.spool import Spool, segment_files
from raft_actors.recording.writer import RunFacts, RunWriter, new_run_directory
from tests.support import error_cases

FACTS = RunFacts(cluster_size=3, nodes=("a", "b"), versions={"ray": "2.60.0"})
EVENT: Row = {"time": 1, "member": 0, "kind": "leader", "details": {"term": 1}}


def rows_in(path: Path) -> list[Row]:
    found = []
    for line in path.read_text().splitlines():
        columns = json.loads(line)
        found += [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
    return found


def meta(run: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((run / "meta.json").read_text())
    return found


class TestARunIsWritten:
    def test_rows_become_lines_of_their_frame_in_their_order(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS) as writer:
            writer.record("events", EVENT)
            for time_ns in (2, 3, 4):
                writer.record("events", EVENT | {"time": time_ns})
        assert [row["time"] for row in rows_in(tmp_path / "run" / "events.jsonl")] == [1, 2, 3, 4]
        assert meta(tmp_path / "run")["rows"] == {"events": 4}

    def test_rows_reach_the_disk_while_the_run_lasts_timing_sensitive(self, tmp_path: Path) -> None:
        writer = RunWriter(tmp_path / "run", FACTS, flush_interval_s=0.001)
        writer.record("events", EVENT)
        path, waiting = tmp_path / "run" / "events.jsonl", threading.Event()
        for _ in range(1000):
            if path.exists() and path.stat().st_size:
                break
            waiting.wait(0.005)
        assert rows_in(path) == [EVENT]
        writer.close()

    def test_meta_json_is_written_at_the_start_and_completed_at_close(self, tmp_path: Path) -> None:
        writer = RunWriter(tmp_path / "run", FACTS)
        opening = meta(tmp_path / "run")
        assert opening["closed"] is False
        assert (opening["cluster_size"], opening["nodes"]) == (3, ["a", "b"])
        assert opening["cpu_count"] >= 1
        assert opening["versions"].keys() == {"raft_actors", "python", "ray"}
        writer.close()
        closing = meta(tmp_path / "run")
        assert closing == opening | {
            "closed": True,
            "t_end": closing["t_end"],
            "rows": {},
            "dropped": {},
            "malformed": {},
            "first_malformed": None,
            "clock_bounds_ns": {},
            "clients_cut_off": 0,
            "labels_cut_off": [],
        }
        assert closing["t_end"] >= 0

    def test_only_the_owner_may_read_the_files(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS) as writer:
            writer.record("events", EVENT)
        assert (tmp_path / "run").stat().st_mode & 0o777 == 0o700
        for path in (tmp_path / "run").iterdir():
            assert path.stat().st_mode & 0o777 == 0o600, path

    def test_a_nonempty_directory_or_a_file_is_rejected(self, tmp_path: Path) -> None:
        RunWriter(tmp_path / "run", FACTS).close()
        before = sorted((path, path.read_bytes()) for path in (tmp_path / "run").iterdir())
        with pytest.raises(RunError, match="directory of its own"):
            RunWriter(tmp_path / "run", FACTS)
        assert sorted((path, path.read_bytes()) for path in (tmp_path / "run").iterdir()) == before
        (tmp_path / "file").touch()
        with error_cases.RUN_EXISTS.raises():
            RunWriter(tmp_path / "file", FACTS)

    def test_an_empty_directory_is_accepted(self, tmp_path: Path) -> None:
        tmp_path.chmod(0o755)
        RunWriter(tmp_path, FACTS).close()
        assert tmp_path.stat().st_mode & 0o777 == 0o700

    def test_a_run_is_named_by_time_and_name(self, tmp_path: Path) -> None:
        stamp, _, name = new_run_directory(tmp_path, "demo-1").name.partition("-")
        assert name == "demo-1"
        assert len(stamp) == len("20260102T030405Z")
        for bad in ("", ".hidden", "a/b", "x" * 65):
            with error_cases.INVALID_NAME.raises():
                new_run_directory(tmp_path, bad)


class TestRecordingNeverDisturbsTheProgram:
    def test_malformed_rows_are_counted_and_the_first_is_explained(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS) as writer:
            writer.record("events", {"kind": "leader"})
            writer.record("events", EVENT | {"details": {"set": {1, 2}}})
            writer.record("nonsense", EVENT)
            writer.record("events", EVENT)
        found = meta(tmp_path / "run")
        assert found["malformed"] == {"events": 2, "nonsense": 1}
        assert found["first_malformed"] == "events: column 'time' is missing"
        assert found["rows"] == {"events": 1}

    def test_rows_beyond_the_buffer_are_dropped_and_counted(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS, buffer_rows_max=4, flush_interval_s=60) as writer:
            for _ in range(100):
                writer.record("events", EVENT)
        found = meta(tmp_path / "run")
        assert found["rows"]["events"] + found["dropped"]["events"] == 100
        assert 1 <= found["rows"]["events"] <= 4

    def test_all_frames_share_the_size_limit_and_lose_their_oldest_rows(self, tmp_path: Path) -> None:
        with RunWriter(run := tmp_path / "run", FACTS, bytes_max=8000) as writer:
            writer._files.write([("events", lines_of("events", [EVENT]))], writer.now_ns())
            assert "deleted" not in writer.describe()
            for at in range(200):
                rpc = {"method": "m", "src": "c", "dst": "0", "t_sent": at, "outcome": "ok"}
                batches = {"rpcs": [rpc], "samples": [{"time": at, "member": 0}]}
                writer._files.write(
                    [(frame, lines_of(frame, rows)) for frame, rows in batches.items()], writer.now_ns()
                )
                assert sum(path.stat().st_size for path in run.glob("*.jsonl")) <= 8000
            assert "were deleted" in writer.describe()
            assert meta(run)["trimmed"].keys() == {"rpcs", "samples"}, "a killed recorder must leave this behind"
            writer._files.write([("events", lines_of("events", [EVENT] * 100))], writer.now_ns())
        found = meta(run)
        kept = [row["t_sent"] for path in segment_files(run, "rpcs") for row in rows_in(path)]
        assert kept == list(range(found["trimmed"]["rpcs"]["rows"], 200))
        assert len(kept) == found["rows"]["rpcs"] > 50
        assert (found["rows"]["events"], found["dropped"]) == (1, {"events": 100})

    def test_rows_after_close_are_dropped_silently(self, tmp_path: Path) -> None:
        writer = RunWriter(tmp_path / "run", FACTS)
        writer.close()
        writer.record("events", EVENT)
        writer.close()
        assert writer.dropped() == {"events": 1}
        assert meta(tmp_path / "run")["closed"] is True

    def test_a_failing_disk_is_reported_at_the_end_and_only_there(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def full(*_: object) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(Spool, "append", full)
        writer = RunWriter(tmp_path / "run", FACTS)
        writer.record("events", EVENT)
        for _ in range(2):
            with pytest.raises(DaemonFailed, match="No space left"):
                writer.close()
        writer.record("events", EVENT)
        assert meta(tmp_path / "run")["closed"] is False
        assert "has failed ([Errno 28] No space left" in writer.describe()

    def test_a_thread_that_does_not_end_in_time_is_named(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        disk = threading.Event()
        monkeypatch.setattr(Spool, "append", lambda *_: disk.wait(10))
        writer = RunWriter(tmp_path / "run", FACTS)
        writer.record("events", EVENT)
        with pytest.raises(DaemonFailed, match="run-writer:run did not end within"):
            writer.close(timeout_s=0.01)
        disk.set()
        writer.close()
        assert meta(tmp_path / "run")["closed"] is True

    def test_many_threads_lose_nothing(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS, flush_interval_s=0.001) as writer:

            def work(member: int) -> None:
                for moment in range(100):
                    writer.record("events", {"time": moment, "member": member, "kind": "term"})

            threads = [threading.Thread(target=work, args=(member,)) for member in range(4)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(10)
        rows = rows_in(tmp_path / "run" / "events.jsonl")
        assert [[r["time"] for r in rows if r["member"] == member] for member in range(4)] == [list(range(100))] * 4


class TestRecordingIsOffUnlessAskedFor:
    def test_the_null_recorder_takes_everything_and_says_that_it_is_off(self) -> None:
        recorder: Recorder = NullRecorder()
        recorder.record("nonsense", {"x": 1})
        assert not recorder.enabled
        assert recorder.now_ns() == 0

    def test_a_run_writer_is_a_recorder(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS) as writer:
            recorder: Recorder = writer
            assert recorder.enabled


class TestOneClockPerHost:
    def test_another_process_of_the_host_reads_the_same_clock(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS) as writer:
            clock = pickle.loads(pickle.dumps(writer.clock))
            first, second, third = writer.now_ns(), clock.now_ns(), writer.now_ns()
        assert 0 <= first <= second <= third

    def test_another_host_goes_by_utc(self) -> None:
        here = RunClock.start()
        elsewhere = RunClock(utc_start_ns=here.utc_start_ns, monotonic_start_ns=-(10**18), boot_id="another machine")
        assert (
            elsewhere.now_ns()
            < 10**12
            < RunClock(utc_start_ns=here.utc_start_ns, monotonic_start_ns=-(10**18), boot_id=here.boot_id).now_ns()
        )

    def test_setting_the_wall_clock_does_not_affect_timestamps(self, monkeypatch: pytest.MonkeyPatch) -> None:
        elsewhere = RunClock(utc_start_ns=time.time_ns(), monotonic_start_ns=0, boot_id="another machine")
        before = elsewhere.now_ns()
        monkeypatch.setattr(time, "time_ns", lambda: 0)
        assert before <= elsewhere.now_ns()

    def test_meta_json_has_the_clock_uncertainty_of_other_hosts(self, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", FACTS) as writer:
            writer.note_clock("events", boot_id())
            for bound_ns in (30, 50, 40):
                writer.note_clock("ops", "another machine", bound_ns)
        assert meta(tmp_path / "run")["clock_bounds_ns"] == {"ops": 50}

    @pytest.mark.parametrize("ahead_ms", [-40, 0, 3])
    def test_clock_comparison_uses_the_fastest_round_trip(self, ahead_ms: int) -> None:
        dice, now_ns = random.Random(ahead_ms), 0

        def pass_time(most_us: int) -> int:
            nonlocal now_ns
            now_ns += 1000 * dice.randint(100, most_us)
            return now_ns

        def theirs() -> int:
            told = pass_time(5_000) + ahead_ms * 1_000_000
            pass_time(5_000)
            return told

        for _ in range(100):
            ahead_ns, bound_ns = compare(lambda: now_ns, theirs)
            assert abs(ahead_ns - ahead_ms * 1_000_000) <= bound_ns < 5_000_000

    def test_a_shifted_clock_belongs_to_the_same_run(self) -> None:
        here = RunClock.start()
        assert here.shifted(5).is_of(here)
        assert not RunClock(utc_start_ns=0, monotonic_start_ns=1, boot_id=here.boot_id).is_of(here)
        assert not here.is_of(None)
        elsewhere = RunClock(utc_start_ns=time.time_ns(), monotonic_start_ns=0, boot_id="another machine")
        assert 10**12 <= elsewhere.shifted(10**12).now_ns() < 2 * 10**12

    def test_stamping_a_row_opens_no_file(self, monkeypatch: pytest.MonkeyPatch) -> None:
        here = RunClock.start()
        monkeypatch.setattr(Path, "read_text", lambda *_, **__: pytest.fail("twice per operation"))
        assert here.now_ns() >= 0
