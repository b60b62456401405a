"""What the bench makes of its turns, without a rival running: order, medians, ratios, what is missing, resuming."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from tests.benchmarks.rivals import rounds
from tests.benchmarks.rivals.interface import Operations
from tests.benchmarks.rivals.registry import OURS, RIVALS
from tests.benchmarks.rivals.results import COLUMNS, Row, append_rows, markdown, read_rows, table
from tests.benchmarks.rivals.rounds import TurnFailed, in_turn, run_rounds
from tests.benchmarks.rivals.turn import KEYS, Load, _call, _coroutines, _threads, summary

LOAD = Load(what="put", callers=1)


def row(rival: str, round_: int, per_s: float) -> Row:
    return Row(
        round=round_,
        rival=rival,
        what="put",
        callers=1,
        value_bytes=100,
        per_s=per_s,
        p50_ms=1.5,
        p99_ms=9.0,
        cpu_us=100.0 * (round_ + 1),
        versions=f"{rival} 1.0",
    )


def test_each_rival_begins_a_round_and_none_is_left_out() -> None:
    orders = [in_turn(RIVALS, round_) for round_ in range(len(RIVALS))]
    assert {order[0].name for order in orders} == {rival.name for rival in RIVALS}
    assert all(sorted(order, key=RIVALS.index) == list(RIVALS) for order in orders)


def test_the_table_has_medians_and_a_ratio_taken_within_each_round() -> None:
    ours = [row(OURS.name, at, rate) for at, rate in enumerate((10, 100, 30))]
    theirs = [row("etcd", at, rate) for at, rate in enumerate((5, 50, 10))]
    first, second = table([*ours, *theirs])
    assert [first[name] for name in ("", "per second", "lowest to highest")] == [OURS.name, "30", "10 to 100"]
    assert [second[name] for name in ("", "per second", "CPU µs each", "ours / theirs")] == ["etcd", "10", "200", "2"]


def test_a_rival_that_shares_no_round_with_ours_has_no_ratio() -> None:
    assert table([row(OURS.name, 0, 10), row("etcd", 1, 10)])[1]["ours / theirs"] == "-"


def test_a_document_gets_as_many_columns_as_the_head_names() -> None:
    lines = markdown(table([row("etcd", 0, 10)])).splitlines()
    assert {line.count("|") for line in lines} == {len(COLUMNS) + 1}


def test_rows_come_back_from_their_file(tmp_path: Path) -> None:
    path = tmp_path / "new" / "rows.csv"
    assert read_rows(path) == []
    for round_ in range(2):
        append_rows(path, [row("etcd", round_, 12.5)])
    assert read_rows(path) == [row("etcd", 0, 12.5), row("etcd", 1, 12.5)]


def test_a_summary_counts_what_all_processes_used() -> None:
    found = summary([0.001] * 98 + [0.003, 0.005], took_s=2.0, used_s=0.01)
    assert (found.per_s, found.p50_ms, found.p99_ms) == (50.0, 1.0, 3.0)
    assert found.cpu_us == pytest.approx(100.0)


class TestRounds:
    @pytest.fixture(autouse=True)
    def measured(self, monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, str]]:
        """Turns that were measured. Here etcd is not installed, and redis fails."""
        turns: list[tuple[int, str]] = []

        def turn(rival: rounds.Rival, round_: int, seconds: float, loads: object) -> list[Row]:
            turns.append((round_, rival.name))
            if rival.name == "redis":
                raise TurnFailed("no port")
            return [row(rival.name, round_, 1.0)]

        here = [OURS, *(rival for rival in RIVALS if rival.name in ("etcd", "redis"))]
        absent = [replace(rival, program="no-such-program") if rival.name == "etcd" else rival for rival in here]
        present = [rival if rival.name == "etcd" else replace(rival, program=None, library=None) for rival in absent]
        monkeypatch.setattr(rounds, "RIVALS", present)
        monkeypatch.setattr(rounds, "_turn", turn)
        return turns

    def test_what_is_missing_or_fails_is_named_and_the_others_go_on(
        self, tmp_path: Path, measured: list[tuple[int, str]]
    ) -> None:
        missing = run_rounds(2, 1.0, [LOAD], tmp_path / "rows.csv", lambda _: None)
        assert missing == {
            "etcd": "not installed: apt-get install etcd-server && pip install aetcd",
            "redis": "failed in round 1: no port",
        }
        assert measured == [(0, OURS.name), (0, "redis"), (1, OURS.name)]

    def test_a_run_goes_on_where_it_was_interrupted(self, tmp_path: Path, measured: list[tuple[int, str]]) -> None:
        results = tmp_path / "rows.csv"
        append_rows(results, [row(OURS.name, 0, 1.0)])
        run_rounds(2, 1.0, [LOAD], results, lambda _: None)
        assert (0, OURS.name) not in measured
        assert [(each.round, each.rival) for each in read_rows(results)] == [(0, OURS.name), (1, OURS.name)]


class TestLoads:
    """The loops, with callers that answer at once."""

    async def _called(self, number: int) -> None:
        self.numbers.append(number)

    @pytest.fixture(autouse=True)
    def numbers_of_the_test(self) -> None:
        self.numbers: list[int] = []

    def test_coroutines_and_threads_make_each_call_once(self) -> None:
        assert len(asyncio.run(_coroutines(self._called, 7, calls=KEYS))) == KEYS
        assert sorted(self.numbers) == list(range(KEYS))
        self.numbers.clear()
        assert len(asyncio.run(_threads(self.numbers.append, 7, calls=KEYS))) == KEYS
        assert sorted(self.numbers) == list(range(KEYS))

    def test_one_call_of_twenty_in_a_mixed_load_writes(self) -> None:
        operations = Operations(put=lambda key, value: "put", get=lambda key: "get", versions="")
        mixed = [_call(operations, Load(what="95 % get", callers=1), number) for number in range(100)]
        assert (mixed.count("put"), mixed.count("get")) == (5, 95)
