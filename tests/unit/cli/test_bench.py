"""`raft-kv bench`, the load generator, against a fake store: concurrency, latency measurement and replay.

A *closed loop* keeps a fixed number of operations in flight. An *open loop* starts them on a schedule.
"""

from __future__ import annotations

import json
import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, call

import pytest
from click.testing import CliRunner

from raft_actors import analysis, kv
from raft_actors.client.sender import GroupClient
from raft_actors.errors import RunError
from raft_actors.kv.cli import bench_faults, bench_load, bench_ray, bench_results, demo_steps
from raft_actors.kv.cli.bench import _rows
from raft_actors.kv.cli.bench_faults import LeaderKills, Recorded, Sweep
from raft_actors.kv.cli.bench_load import Measured, PlannedCall, play, recorded, send_when_due
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.config import Limits
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import event, fault, op, run_of
from tests.support.client.world import FakeGroup, FakeServers


class Store(dict[str, Any]):
    """A dict with the client methods that the command uses. It answers at once."""

    put_many = dict.update

    def submit_put(self, key: str, value: str) -> Future[Any]:
        return self._done(self.__setitem__(key, value))

    def submit_get(self, key: str) -> Future[Any]:
        return self._done(self[key])

    def submit_append(self, key: str, value: str) -> Future[Any]:
        return self._done(self.__setitem__(key, self[key] + value))

    def submit_delete(self, key: str) -> Future[Any]:
        return self._done(self.pop(key))

    def delete_prefix(self, prefix: str, timeout_s: float | None = None) -> int:
        return len([self.pop(key) for key in list(self) if key.startswith(prefix)])

    def _done(self, result: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_result(result)
        return future


def at_once(number: int) -> Iterator[PlannedCall]:
    return (PlannedCall("put", f"{each}", 1) for each in range(number))


def test_the_number_of_operations_in_flight_is_as_requested() -> None:
    under_way, most, lock = 0, 0, threading.Lock()
    together = threading.Barrier(4, timeout=10)

    def operation() -> None:
        nonlocal under_way, most
        with lock:
            under_way += 1
            most = max(most, under_way)
        together.wait()
        with lock:
            under_way -= 1

    store: Any = Store()
    with ThreadPoolExecutor(8) as threads:
        store.submit_put = lambda key, value: threads.submit(operation)
        played = play(store, at_once(40), 4, seconds=60)
    assert (under_way, most) == (0, 4)
    assert len(played["put"].latencies_ms) == 40


def test_a_store_that_answers_nothing_ends_the_load() -> None:
    begun: list[str] = []

    def rejected(key: str, value: str) -> Future[None]:
        begun.append(key)
        future: Future[None] = Future()
        future.set_exception(kv.NoQuorum("nobody leads", outcome="not_done"))
        return future

    store: Any = Store()
    store.submit_put = rejected
    with pytest.raises(kv.NoQuorum):
        play(store, at_once(100), 1, seconds=60)
    assert begun == ["0"]
    list(send_when_due(store, at_once(100), time.monotonic))
    assert len(begun) == 101, "an experiment sends every call"


@pytest.mark.long
def test_open_loop_latency_counts_from_the_scheduled_time() -> None:
    """About 30 operations are due during a stall of 0.3 s, and all of them must show the delay."""
    store: Any = Store()
    put = store.submit_put

    def stalled(key: str, value: str) -> Future[Any]:
        if key == "5":
            time.sleep(0.3)
        return put(key, value)

    store.submit_put = stalled
    played = play(store, (PlannedCall("put", f"{each}", 1, each / 100) for each in range(60)), 8, seconds=60)
    late = [latency_ms for latency_ms in played["put"].latencies_ms if latency_ms > 50]
    assert len(late) >= 20
    assert max(late) >= 300


class Rows:
    """A recorder that keeps what it gets."""

    enabled = True
    now_ns = staticmethod(time.perf_counter_ns)

    def __init__(self) -> None:
        self.rows: list[dict[str, Any]] = []

    def flush(self) -> None: ...

    def record(self, frame: str, row: dict[str, Any]) -> None:
        self.rows.append(row)


def test_an_open_loop_records_when_an_operation_was_due() -> None:
    servers, rows = FakeServers(FakeGroup(machine=lambda: KVMachine(Limits()))), Rows()
    with kv.Client("test", make_client=lambda: GroupClient("test", servers), record=rows) as store:
        play(store, (PlannedCall("put", f"{each}", 1, each / 100) for each in range(5)), 8, seconds=60)
        play(store, at_once(1), 8, seconds=60)
    *opened, closed = sorted(rows.rows, key=lambda row: row["t_invoke"])
    due = [row["t_intended"] for row in opened]
    assert [later - due[0] for later in due] == pytest.approx([each * 10**7 for each in range(5)], abs=10**6)
    assert all(row["t_intended"] <= row["t_invoke"] for row in opened)
    assert closed["t_intended"] is None


def test_a_replay_uses_its_own_key_prefix(tmp_path: Path) -> None:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
        for number, name in enumerate(("put", "append", "get", "scan", "delete")):
            key = None if name == "scan" else "a"
            row = {"op_id": f"{number}", "client": "c", "op": name, "status": "ok", "key": key}
            writer.record("ops", row | {"t_invoke": 10**9 + number * 10**7, "value_size": 7})
    calls = recorded(tmp_path / "run", "again/")
    assert [(call.operation, call.due_s) for call in calls] == [
        ("put", 0),
        ("append", 0.01),
        ("get", 0.02),
        ("delete", 0.04),
    ]
    store: Any = Store(a="mine")
    began_s = time.monotonic()
    played = play(store, calls[:2], 4, seconds=60)
    assert store == {"a": "mine", "again/a": "x" * 14}
    assert played["append"].began_s - began_s >= 0.01


def test_operations_that_cannot_be_replayed_are_counted_or_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scan = {"op_id": "1", "client": "c", "op": "scan", "status": "ok", "t_invoke": 0}
    for name, rows in (("one", [scan]), ("two", [scan, scan | {"op": "get", "key": "a"}])):
        with RunWriter(tmp_path / name, RunFacts(cluster_size=3)) as writer:
            for row in rows:
                writer.record("ops", dict(row))
    with pytest.raises(RunError, match="nothing to replay"):
        recorded(tmp_path / "one", "again/")
    assert len(recorded(tmp_path / "two", "again/")) == 1
    assert "1 of 2 operations are not replayed" in capsys.readouterr().err


def test_a_replay_first_writes_the_keys_that_the_run_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [("get", "old", None), ("get", "old", 200_000), ("get", "new", None), ("put", "new", 5), ("get", "new", 5)]
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
        for number, (name, key, size) in enumerate(rows):
            row = {"op_id": f"{number}", "client": "c", "op": name, "key": key, "status": "ok", "value_size": size}
            writer.record("ops", row | {"t_invoke": number})
    store, sizes = Store(), list[int]()
    monkeypatch.setattr(store, "submit_get", lambda key: store._done(sizes.append(len(store.get(key, "")))))
    monkeypatch.setattr(Common, "store", lambda _: nullcontext(store))
    result = CliRunner().invoke(cli, ["bench", "--replay", str(tmp_path / "run"), "--format", "json"])
    assert [row["operation"] for row in json.loads(result.stdout)] == ["get", "put"]
    assert (sizes, store) == ([1, 200_000, 200_000, 0, 5], {}), "the first get warms the client up"


def test_a_replay_follows_the_scheduled_times(tmp_path: Path) -> None:
    """An open loop that fell behind shall not fall behind in the same way again."""
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
        for number, began_s in enumerate((5, 9)):
            row = {"op_id": f"{number}", "client": "c", "op": "get", "key": "a", "status": "ok"}
            writer.record("ops", row | {"t_invoke": began_s * 10**9, "t_intended": (5 + number) * 10**9})
    assert [call.due_s for call in recorded(tmp_path / "run", "")] == [0, 1]


def test_a_p99_needs_a_hundred_operations() -> None:
    few, enough = (next(_rows("load", {"put": Measured(0, 1, [1.0] * count)})) for count in (99, 100))
    assert (few["p99_ms"], few["max_ms"], enough["p99_ms"]) == (None, 1, 1)


@pytest.mark.parametrize(
    ("failures_s", "per_s", "p50_ms", "p99_ms"),
    [({299: 5.0}, 100, 10, 10), ({number: 0.01 for number in range(300) if number % 5 > 1}, 40, None, None)],
    ids=["a timeout at the end", "60 % fail"],
)
def test_bench_and_the_analysis_agree_on_rates_and_percentiles(
    failures_s: dict[int, float], per_s: int, p50_ms: int | None, p99_ms: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """300 puts in a row. An answer takes 10 ms, and `failures_s` says how long each failure takes."""
    ops: list[dict[str, Any]] = []
    clock = Mock(**{"monotonic.return_value": 0.0})

    def put(key: str, value: str) -> Future[None]:
        future: Future[None] = Future()
        took_s, has_failed = failures_s.get(len(ops), 0.01), len(ops) in failures_s
        ops.append(op(clock.monotonic(), 1000 * took_s, "unknown" if has_failed else "ok"))
        clock.monotonic.return_value += took_s
        if has_failed:
            raise kv.Timeout("no answer", outcome="unknown")
        future.set_result(None)
        return future

    monkeypatch.setattr(bench_load, "time", clock)
    (row,) = _rows("load", play(Mock(submit_put=put), at_once(300), 1, seconds=60))
    assert (row["per_s"], row["p50_ms"], row["p99_ms"], row["max_ms"]) == (per_s, p50_ms, p99_ms, None)
    table = analysis.summary(run_of(ops), "fault").rename(columns={"rate": "per_s"})
    (same,) = json.loads(table.round({"per_s": 0}).to_json(orient="records", double_precision=6))
    assert row.items() - same.items() == {("load", "load"), ("operation", "put"), ("failed", len(failures_s))}


def test_the_table_of_bench_tells_failures_from_too_few_operations(monkeypatch: pytest.MonkeyPatch) -> None:
    measured = {"get": [1.0] * 4, "put": [1.0] * 3 + [math.inf]}
    results = {name: Mock(latencies_ms=ms, began_s=0, ended_s=1) for name, ms in measured.items()}
    monkeypatch.setattr(Common, "store", lambda _: nullcontext(Store()))
    monkeypatch.setattr("raft_actors.kv.cli.bench.play", lambda *_: results)
    lines = CliRunner().invoke(cli, ["bench", "--workload", "put", "--outstanding", "1"]).stdout.splitlines()
    assert [line.split()[-5:-2] for line in lines[-2:]] == [["1.0", "-", "1.0"], ["1.0", "failed", "failed"]]


def test_bench_measures_puts_and_gets_and_leaves_no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store(kept=1)
    monkeypatch.setattr(Common, "store", lambda _: nullcontext(store))
    words = ["bench", "--seconds", "0.02", "--outstanding", "2", "--format", "json"]
    result = CliRunner().invoke(cli, words, prog_name="raft-kv")
    assert result.exit_code == 0, result.output
    rows = json.loads(result.stdout)
    assert [row["load"] for row in rows] == ["put, closed loop of 2", "get, closed loop of 2"]
    assert all(row["per_s"] > 0 and row["p50_ms"] <= row["max_ms"] for row in rows)
    assert store == {"kept": 1}


@pytest.mark.long
def test_an_open_loop_mixes_reads_and_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Common, "store", lambda _: nullcontext(Store()))
    clock = Mock(now_s=0.0)  # with the real one, a late first call would raise the rate
    clock.monotonic = lambda: clock.now_s
    clock.sleep = lambda seconds: setattr(clock, "now_s", clock.now_s + seconds)
    monkeypatch.setattr(bench_load, "time", clock)
    words = ["bench", "--seconds", "3", "--rate", "300", "--workload", "ycsb-a", "--format", "json"]
    rows = json.loads(CliRunner().invoke(cli, words, prog_name="raft-kv").stdout)
    assert {(row["load"], row["operation"]) for row in rows} == {
        ("ycsb-a, open loop, 300 a second", name) for name in ("get", "put")
    }
    assert sum(row["per_s"] for row in rows) == pytest.approx(300, abs=3)


def test_bench_prints_its_results_after_an_outage_and_says_how_to_clean_up(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store(kept=1)
    monkeypatch.setattr(Common, "store", lambda _: nullcontext(store))
    with monkeypatch.context() as outage:
        for method in ("submit_get", "submit_delete", "delete_prefix"):
            outage.setattr(Store, method, Mock(side_effect=kv.NoQuorum("nobody leads")))
        result = CliRunner().invoke(cli, ["bench", "--seconds", "0.05", "--rate", "100", "--format", "json"])
    assert result.exit_code == 1
    assert [row["operation"] for row in json.loads(result.stdout)] == ["put"]
    advice = result.stderr.split("run: raft-kv ")[1].split()
    assert CliRunner().invoke(cli, advice).exit_code == 0
    assert store == {"kept": 1}


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("bench --drop 0.1 --name default", "--name does not apply"),
        ("--name jobs bench --kill-leader 1", "--name does not apply"),
        ("bench --drop 0.1 --outstanding 4", "--outstanding does not apply"),
        ("bench --drop 0.1 --kill-leader 1", "cannot be combined"),
        ("bench --drop 0.1 --workload put --workload get", "one --workload"),
        ("bench --members 5", "applies only with"),
        ("bench --raft standby_delay_ms=0", "applies only with"),
        ("bench --rate 10,20 --name jobs", "--name does not apply"),
        ("bench --rate 10,20 --kill-leader 1", "takes one --rate"),
        ("bench --simulate --rate 10,20 --drop 0.1", "cannot sweep the rate"),
        ("bench --simulate --rate 10", "cannot measure throughput"),
        *(
            (f"bench --replay . {option}", f"{option.split()[0]} cannot be combined with --replay")
            for option in ("--rate 5", "--seconds 5", "--workload put", "--outstanding 5", "--value-bytes 5")
        ),
        ("bench --simulate --replay .", "cannot measure throughput"),
        ("bench --simulate --drop 0.1 --data-dir here", "--data-dir does not apply"),
        ("bench --simulate --drop 0.1 --name jobs", "--name does not apply"),
        ("bench --simulate --drop 0.1 --outstanding 4", "--outstanding does not apply"),
        *((f"bench {option} 2", "applies only with") for option in ("--seed", "--seeds")),
        *((f"bench --chaos 9 {each} 1", "combined with --chaos") for each in ("--drop", "--kill-leader", "--seeds")),
        ("bench --chaos 9 --members 3,5", "one number of --members"),
        ("bench --drop 0.1 --replay . --rate 5", "--rate cannot be combined with --replay"),
        *((f"bench --drop 0.1 --members {counts}", "numbers from 1 to") for counts in ("0", "3,", "3,99", "1.5")),
        ("bench --chaos 9 --workload get", "a load of its own"),
        ("bench --chaos 9 --rate 10,20", "takes one --rate"),
        ("bench --delay 0 --raft heartbeat=50", "The fields are heartbeat_interval_ms"),
        ("bench --delay 0 --raft heartbeat_interval_ms=500", "at least four times"),
        *((f"bench --delay {delays}", "whole milliseconds") for delays in ("0.5", "-1", "5ms")),
        *((f"bench --rate {rates}", "rates above 0") for rates in ("0", "nan", "10,inf")),
        *((f"bench --drop {shares}", "from 0 to 1") for shares in ("5", "5%", "nan", "0,,1", "-0.1")),
    ],
)
def test_an_option_that_would_do_nothing_is_rejected(words: str, said: str) -> None:
    result = CliRunner().invoke(cli, words.split())
    assert (result.exit_code, said in result.stderr) == (2, True), result.output


@pytest.mark.parametrize("words", ["--timeout 2 bench {}", "bench --timeout 2 {}"])
def test_the_recorded_command_repeats_the_experiment_and_names_no_place(
    words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench_ray, "run_on_ray", run_experiment := Mock(return_value=0))
    experiment = "--workload put --rate 10,20.5 --drop 0,0.1 --raft standby_delay_ms=0"
    result = CliRunner().invoke(cli, words.format(f"{experiment} --address head:1 --record-dir mine").split())
    assert result.exit_code == 0, result.output
    assert run_experiment.call_args.args[1].command == f"raft-kv bench --timeout 2 {experiment}"


def test_a_sweep_outwaits_the_lost_calls_of_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_ray, "run_on_ray", run_experiment := Mock(return_value=0))
    assert CliRunner().invoke(cli, ["bench", "--drop", "0.1,0"]).exit_code == 0
    _, setup, sweep = run_experiment.call_args.args
    assert (setup.workload, setup.address, sweep) == ("ycsb-a", None, Sweep([50], [], [0.1, 0], 20))
    done = Mock(step=lambda *_, **__: nullcontext(), say=str, **{"send_when_due.return_value": []})
    for name in ("wait_until_whole", "_warm_up", "send_when_due"):
        monkeypatch.setattr(bench_faults, name, getattr(done, name))
    sweep.run(setup, done, done.connect)
    step, close = (
        ["wait_until_whole", "connect", "_warm_up", "inject.drop", "send_when_due", "inject.heal"],
        "connect().close",
    )
    assert [name for name, _, _ in done.mock_calls] == [*step, "sleep", close, *step, close]
    assert done.inject.drop.call_args_list == [call(request=0.1, reply=0.1), call(request=0, reply=0)]
    assert done.sleep.call_args.args[0] > 4


def test_a_step_whose_length_was_announced_prints_no_reminder(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def remind_at_once(remind: Any, **_: Any) -> Any:
        remind()
        return nullcontext()

    monkeypatch.setattr(demo_steps, "repeating", remind_at_once)
    for name in ("wait_until_whole", "_warm_up", "send_when_due"):
        monkeypatch.setattr(bench_faults, name, MagicMock())
    Sweep([50], [], [0], 20).run(MagicMock(), Mock(step=bench_results.step), Mock())
    printed = capsys.readouterr().err
    assert "Still waiting for a whole store" in printed
    assert "Still sending" not in printed


@pytest.mark.long
@pytest.mark.parametrize(
    ("op_ids", "ineffective", "exit_code"),
    [((1, 2), None, 0), ((1, 3), None, 3), ((1, 2), "f1 had no effect", 1)],
    ids=["linearizable", "a missing row leaves the check undecided", "a fault without effect"],
)
def test_the_exit_code_of_an_experiment_follows_its_results(
    op_ids: tuple[int, ...],
    ineffective: str | None,
    exit_code: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1)) as writer:
        for number in op_ids:
            row = {"op_id": f"c-7-{number}", "client": "c", "op": "get", "key": "a", "status": "ok", "found": False}
            writer.record("ops", row | {"t_invoke": 10 * number, "t_return": 10 * number + 5})
    monkeypatch.setattr(bench_ray, "ray_for", lambda *_: nullcontext())
    monkeypatch.setattr(bench_ray, "record_on_ray", Mock(return_value=Recorded(tmp_path / "run", True, ineffective)))
    monkeypatch.setattr(analysis, "write_report", Mock())
    result = CliRunner().invoke(cli, ["bench", "--drop", "0"])
    assert result.exit_code == exit_code, result.output
    assert "p50_ms" in result.stdout
    assert ("f1 had no effect" in result.stderr) == (ineffective is not None)


@pytest.mark.long
def test_the_results_of_kills_name_each_disturbed_gap() -> None:
    ops = [op(1.9, 900), op(3, 5), op(5.9, 900), op(7, 5)]
    stall = event(6.5, 0, "stall", process="peer", ms=400, cpu_ms=0)
    table, warnings = LeaderKills(2, 50).results(run_of(ops, faults=[fault(2, 2.01), fault(6, 6.01)], events=[stall]))
    assert table.set_index("measure")["disturbed"]["gap_ms"] == 1
    assert warnings == ["Warning, kill 2 (disturbed): the peer of member 0 stalled for 400 ms at 6.1 s."]
