"""Tests the parts of the shapes/ benchmark that need no Ray: the order of turns, statistics, far.py and publishing."""

from __future__ import annotations

import asyncio
import os
import pickle
import secrets
import socket
import time
from typing import Any

import pytest

from benchmarks.addons.capacity.tables import target_rows
from benchmarks.addons.entities.comparison import factor_rows, result_rows
from benchmarks.shapes import far
from benchmarks.shapes.callers import awaited_loop
from benchmarks.shapes.side import KINDS, Turn, by_kind, cpu_s, summary
from benchmarks.shapes.turns import Contender, Size, measure
from raft_actors.core.types import MemberId
from raft_actors.network.names import server_name
from raft_actors.sockets.handshakes import LocalAddress, ServerAddress
from tests.support.checkouts import BASE, HERE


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
    monkeypatch.setattr(ServerAddress, "__getnewargs__", ServerAddress.__getnewargs__)  # restored afterwards
    address = f"\0{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as caller:
        far.bind(listener, address)
        listener.listen()
        assert (caller.connect_ex(address) != 0) == is_far_server
    reported = pickle.loads(pickle.dumps(ServerAddress("node", "host", LocalAddress.draw(), None)))
    assert (reported.seen_from("node", "host").local is None) == is_far_server


@pytest.mark.parametrize(("quota_bytes", "cpu_ms", "verdict"), [(80, 9, "aim"), (100, 13, "must"), (120, 14, "MISSED")])
def test_more_sessions_and_less_cpu_time_reach_a_target(quota_bytes: int, cpu_ms: int, verdict: str) -> None:
    base = {"sessions": 1, "quota_bytes": 1000, "cpu_ms": 10}
    here = {"sessions": 1, "quota_bytes": quota_bytes, "cpu_ms": cpu_ms}
    rows = target_rows({"service": {"base": [base], "here": [here]}})
    assert [row["reached"] for row in rows] == [verdict, verdict]
