"""Tests the parts of the shapes/ benchmark that need no Ray: the order of turns, statistics, far.py and publishing."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import time
from pathlib import Path
from typing import Any

import pytest

from raft_actors.core.types import MemberId
from raft_actors.network.names import server_name
from tests.benchmarks import publish
from tests.benchmarks.against import BASE, HERE
from tests.benchmarks.capacity.tables import target_rows
from tests.benchmarks.durable.actors import DURABLE
from tests.benchmarks.durable.rivals.comparison import CONTENDERS, COUNTER_SHAPES
from tests.benchmarks.durable.table import DURABLE_SHAPES, NOT_SAVED
from tests.benchmarks.entities.comparison import factor_rows, result_rows
from tests.benchmarks.rivals.figure import draw
from tests.benchmarks.shapes import far
from tests.benchmarks.shapes.callers import awaited_loop
from tests.benchmarks.shapes.side import KINDS, PLAIN, STORE, Turn, by_kind, cpu_s, summary
from tests.benchmarks.shapes.table import SHAPES
from tests.benchmarks.shapes.turns import Contender, Run, Size, measure


class Side:
    """A fake side process. Each turn returns its own number."""

    name = "here"

    def __init__(self) -> None:
        self.candidates: list[str] = []

    def send(self, *_: object) -> None:
        pass

    def receive(self) -> None:
        pass

    def call(self, method: str, candidate: str, seconds: float) -> Turn:
        self.candidates.append(candidate)
        return {"number": len(self.candidates)}


def test_contenders_take_turns_forwards_and_backwards_and_a_warm_up_does_not_count() -> None:
    side: Any = Side()
    measured = measure("far-put", {name: Contender(side, name) for name in "ab"}, Size(turns=3), print)
    assert "".join(side.candidates) == "ab" + "ab" + "ba" + "ab"
    assert [turn["number"] for turn in measured["a"]] == [3, 6, 7]


@pytest.mark.parametrize(
    ("part", "unit", "here", "base", "expected"),
    [
        ("waking", "cpu_ms", (1, 2, 9), (2, 1, 18), ("2", "must")),  # the ratio of the medians would be 1
        ("waking", "cpu_ms", (10,), (9,), ("0.9", "must")),
        ("lone", "per_s", (100,), (200,), ("0.5", "MISSED")),
    ],
)
def test_a_factor_of_entities_is_the_median_of_the_turns_and_higher_is_better(
    part: str, unit: str, here: tuple[float, ...], base: tuple[float, ...], expected: tuple[str, str]
) -> None:
    (row,) = factor_rows({part: {HERE: [{unit: x} for x in here], BASE: [{unit: x} for x in base]}})
    assert (row["times better"], row["reached"]) == expected


def test_entities_without_a_base_have_results_and_no_factors() -> None:
    results = {"lone": {HERE: [{"per_s": 50.0}]}}
    assert [row["result"] for row in result_rows(results)] == ["50"]
    assert factor_rows(results) == []


def test_the_kinds_of_processes_share_an_operations_cpu_time() -> None:
    used_s = by_kind({1: "callers", 2: "callers", 3: "rest"}, {1: 1.0, 2: 2.0, 3: 0.0}, {1: 1.01, 2: 2.02, 3: 0.01})
    found = summary([0.001] * 98 + [0.003, 0.005], 2.0, used_s)
    latencies = {"p50_ms": 1, "p99_ms": 3, "slowest_tenth_ms": 1.6}
    expected = latencies | {"per_s": 50, "cpu_us": 400, "callers": 300, "rest": 100}
    assert found == pytest.approx(dict.fromkeys(KINDS, 0) | expected)


def test_the_cpu_time_of_a_process_is_read_by_its_pid() -> None:
    assert time.process_time() <= cpu_s({os.getpid(): None})[os.getpid()] <= time.process_time()


def test_each_coroutine_calls_with_keys_of_its_own() -> None:
    keys: list[str] = []

    async def call(key: str, value: str) -> None:
        keys.append(key)
        await asyncio.sleep(0)

    assert len(asyncio.run(awaited_loop(call, 7, "", until_s=0.0))) == len(set(keys)) == 7
    keys.clear()
    asyncio.run(awaited_loop(call, 7, "", until_s=0.0, is_one_key=True))
    assert (len(keys), len(set(keys))) == (7, 1)


@pytest.mark.parametrize("is_far_server", [False, True])
def test_only_a_far_server_is_out_of_reach(monkeypatch: pytest.MonkeyPatch, is_far_server: bool) -> None:
    assert server_name("far", MemberId(0)).startswith(far.FAR_SERVER)
    monkeypatch.setattr(far, "is_far_server", lambda: is_far_server)
    address = f"\0{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as caller:
        far.bind(listener, address)
        listener.listen()
        assert (caller.connect_ex(address) != 0) == is_far_server


@pytest.mark.parametrize(("quota_bytes", "cpu_ms", "verdict"), [(80, 9, "aim"), (100, 13, "must"), (120, 14, "MISSED")])
def test_more_sessions_and_less_cpu_time_reach_a_target(quota_bytes: int, cpu_ms: int, verdict: str) -> None:
    base = {"sessions": 1, "quota_bytes": 1000, "cpu_ms": 10}
    here = {"sessions": 1, "quota_bytes": quota_bytes, "cpu_ms": cpu_ms}
    rows = target_rows({"service": {"base": [base], "here": [here]}})
    assert [row["reached"] for row in rows] == [verdict, verdict]


def test_a_partial_run_does_not_lend_its_date_to_the_older_results(tmp_path: Path) -> None:
    def conditions_after(shapes: str, conditions: str) -> str:
        saved = tmp_path / "build" / "entities.json"
        Run({shape: {} for shape in shapes.split()}, conditions).write(saved)
        publish.publish_benchmark(saved, tmp_path)
        published = Run.read(tmp_path / saved.name)
        assert published is not None
        return published.conditions

    conditions_after("lone restate", "Monday.")
    for _ in range(2):
        assert conditions_after("restate", "Tuesday.") == "Monday. Measured again: `--shape=restate`. Tuesday."
    assert conditions_after("lone restate", "Friday.") == "Friday."


def test_published_runs_fill_the_documents(tmp_path: Path) -> None:
    measures = {*KINDS, "cpu_us", "bytes", *(target.measure for shape in SHAPES.values() for target in shape.targets)}
    slow, fast = [dict.fromkeys(measures, 2.0)], [dict.fromkeys(measures, 3000.123456)]
    rivals = Run({name: {STORE: fast, PLAIN: slow} for name in SHAPES}, "On a Monday.")
    rivals.write(tmp_path / "rivals.json")
    durable = Run({name: {DURABLE: slow, NOT_SAVED: fast} for name in DURABLE_SHAPES}, "On a Tuesday.")
    durable.write(tmp_path / "durable-actors.json")
    counters = dict.fromkeys(CONTENDERS, fast) | {CONTENDERS[0]: [{"per_s": 1200.0}]}
    Run(dict.fromkeys(COUNTER_SHAPES, counters), "On a Wednesday.").write(tmp_path / "durable-rivals.json")
    sides = {"here": [{"per_s": 5.0}], "Restate": [{"per_s": 10.0}], "empty Ray actor": fast}
    Run({"restate": sides}, "On a Thursday.").write(tmp_path / "entities.json")
    sessions = {"here": [{"sessions": 2, "quota_bytes": 2**20, "cpu_ms": 1}]}
    step = {"took_s": 7, "member_bytes": 2**31, "disk_bytes": 2**30, "host_bytes": 0}
    large = {"steps": {"fill": [step]}}
    for name, results in {"capacity": {"list": sessions}, "large-restart": large, "large-replace": large}.items():
        saved = tmp_path / "build" / f"{name}.json"
        Run(results, "On a Friday.").write(saved)
        publish.publish_benchmark(saved, tmp_path)
    kills = {"elect_ms count": 100, "results_s": 10, "took_s": 20}
    on_ray = kills | {"results_s": 300}
    Run({"kills": {"ray": [on_ray], "simulated": [kills], "seeds": [kills]}}, "On a Saturday.").write(
        tmp_path / "simulation.json"
    )
    loss = {BASE: [{"p99": 400.0, "failed": 0}], HERE: [{"p99": 50.0, "failed": 0}]}
    Run({"loss-5": loss}, "On a Sunday.").write(tmp_path / "bad-networks.json")
    searches = {HERE: [{"cpu_s": 1.0, "runs": 3, "faults": 1}], "corrected": [{"runs": 140.0, "alarms": 0}]}
    Run({"bank": searches, "a crash": searches}, "On a Sunday.").write(tmp_path / "explore.json")
    part = publish.filled("<!-- measured: durable_rivals -->\n<!-- end -->", tmp_path)
    assert "| durable actor, default | 1,200 (1.0×) |" in part
    assert "| DBOS on PostgreSQL | 3,000 (2.5×) |" in part
    readme, choosing, page = (publish.filled(document.read_text(), tmp_path) for document in publish.DOCUMENTS)
    assert "| 16 processes, far: `put`, per second | 3,000 | 2 | - |" in readme
    assert "| counter, write-behind | 2 | 3,000 | - | - |" in choosing
    assert "| 1,000 entities in one host, 64 calls in flight | 5 | 3,000 | - | 10 |" in choosing
    assert "| calls a second with one host | 5 |\n| calls a second of Restate, under the same load | 10 |" in page
    assert "| restart with a counter | 0.5 s |" in page
    assert "| `start` of a new store, s | 3,000 |" in page
    assert "| sessions in 1 GiB: dicts in a list | 2,000 |" in page
    assert page.count("| fill | 7 | 2.00 | 1.00 | - | - |") == 2
    assert "| 100 leader kills | the table and the verdict | 300 | 10 | 30.0 |" in page
    assert "| 5 % loss, 50 operations a second: p99, ms | 400 | 50 | 8.00 |" in page
    assert "On a Monday." in page
    assert "On a Tuesday." in page
    assert "No run is published" not in readme + choosing + page
    draw(rivals.results, tmp_path / "rivals.png")
    assert (tmp_path / "rivals.png").read_bytes().startswith(b"\x89PNG")
