"""`raft-kv bench`, the load generator, against a fake store: concurrency, latency measurement and replay.

A *closed loop* keeps a fixed number of operations in flight. An *open loop* starts them on a schedule.
"""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock, call

import pytest
from click.testing import CliRunner

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.errors import RunError
from raft_actors.kv.cli import bench, bench_faults
from raft_actors.kv.cli.bench import _rows
from raft_actors.kv.cli.bench_faults import DropSweep
from raft_actors.kv.cli.bench_load import PlannedCall, Played, play, recorded
from raft_actors.kv.cli.main import cli
from raft_actors.kv.cli.options import Common
from raft_actors.kv.config import Limits
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.writer import RunFacts, RunWriter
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
    assert len(played.latencies_ms["put"]) == 40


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
    assert play(store, at_once(100), 1, seconds=60, may_give_up=False).failed == {"put": 100}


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
    late = [latency_ms for latency_ms in played.latencies_ms["put"] if latency_ms > 50]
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
        for number, op in enumerate(("put", "append", "get", "scan", "delete")):
            row = {"op_id": f"{number}", "client": "c", "op": op, "status": "ok", "key": None if op == "scan" else "a"}
            writer.record("ops", row | {"t_invoke": 10**9 + number * 10**7, "value_size": 7})
    calls = recorded(tmp_path / "run", "again/")
    assert [(call.operation, call.due_s) for call in calls] == [
        ("put", 0),
        ("append", 0.01),
        ("get", 0.02),
        ("delete", 0.04),
    ]
    store: Any = Store(a="mine")
    played = play(store, calls[:2], 4, seconds=60)
    assert store == {"a": "mine", "again/a": "x" * 14}
    assert played.took_s >= 0.01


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


def test_a_replay_follows_the_scheduled_times(tmp_path: Path) -> None:
    """An open loop that fell behind shall not fall behind in the same way again."""
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
        for number, began_s in enumerate((5, 9)):
            row = {"op_id": f"{number}", "client": "c", "op": "get", "key": "a", "status": "ok"}
            writer.record("ops", row | {"t_invoke": began_s * 10**9, "t_intended": (5 + number) * 10**9})
    assert [call.due_s for call in recorded(tmp_path / "run", "")] == [0, 1]


def test_a_p99_needs_a_hundred_operations() -> None:
    few, enough = (next(_rows("load", Played({"put": [1.0] * count}, Counter(), 1.0))) for count in (99, 100))
    assert (few["p99_ms"], few["max_ms"], enough["p99_ms"]) == (None, 1, 1)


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
    words = ["bench", "--seconds", "0.3", "--rate", "300", "--workload", "ycsb-a", "--format", "json"]
    rows = json.loads(CliRunner().invoke(cli, words, prog_name="raft-kv").stdout)
    assert {(row["load"], row["operation"]) for row in rows} == {
        ("ycsb-a, open loop, 300 a second", name) for name in ("get", "put")
    }
    assert 150 <= sum(row["per_s"] for row in rows) <= 310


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
        *((f"bench --drop {shares}", "from 0 to 1") for shares in ("5", "5%", "nan", "0,,1", "-0.1")),
    ],
)
def test_an_option_that_would_do_nothing_is_rejected(words: str, said: str) -> None:
    result = CliRunner().invoke(cli, words.split())
    assert (result.exit_code, said in result.stderr) == (2, True), result.output


def test_a_sweep_adds_no_fault_for_0_and_outwaits_the_lost_calls_of_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "run_experiment", run_experiment := Mock(return_value=0))
    assert CliRunner().invoke(cli, ["bench", "--drop", "0.1,0"]).exit_code == 0
    _, setup, sweep = run_experiment.call_args.args
    assert (setup.workload, setup.rate, setup.address, sweep) == ("ycsb-a", 50, None, DropSweep([0.1, 0], 20))
    done = Mock()
    for name in ("wait_until_whole", "play", "time"):
        monkeypatch.setattr(bench_faults, name, getattr(done, name))
    sweep.run(setup, done, done)
    steps = ["wait_until_whole", "drop", "play", "heal", "time.sleep", "wait_until_whole", "play"]
    assert [name for name, _, _ in done.mock_calls] == steps
    assert done.drop.call_args == call(request=0.1, reply=0.1)
    assert done.time.sleep.call_args.args[0] > 4
