"""Tests how a campaign tracks its finished units, decides whether to resume a saved run, and writes its results."""

from __future__ import annotations

import csv
import random
from itertools import islice
from pathlib import Path

import pytest

from tests.support.campaigns.outcome import Finding, UnitResult
from tests.support.campaigns.results import publish_campaign, replace_rows, row_of, write_findings, write_row
from tests.support.campaigns.state import RunState, code_digest, load_or_start


def state(started: str = "then", **parameters: int) -> RunState:
    return RunState(started=started, parameters=parameters, code="abc")


def load(path: Path, *, code: str = "abc", units: int | None = 10, **parameters: int) -> tuple[RunState, str]:
    return load_or_start(path, now="now", parameters=parameters, code=code, units=units)


class TestUnits:
    def test_ranges_are_the_set_of_units_whatever_the_order(self) -> None:
        for seed in range(50):
            rng = random.Random(seed)
            run, done = state(), set(rng.sample(range(30), rng.randrange(31)))
            for unit in rng.sample(sorted(done), len(done)):
                run.add(unit, UnitResult())
            assert run.units_done == run.items == len(done)
            assert list(run.units_left(30)) == [unit for unit in range(30) if unit not in done]
            assert list(islice(run.units_left(None), 40)) == [unit for unit in range(99) if unit not in done][:40]
            assert all(low <= high for low, high in run.ranges)
            assert all(low[1] + 1 < high[0] for low, high in zip(run.ranges, run.ranges[1:], strict=False))

    def test_a_unit_is_not_done_twice(self) -> None:
        run = state()
        run.add(3, UnitResult())
        with pytest.raises(AssertionError, match="twice"):
            run.add(3, UnitResult())


class TestResuming:
    def test_a_saved_run_is_resumed(self, tmp_path: Path) -> None:
        run = state(size=1)
        run.add(4, UnitResult(done=7, counters={"x": 2}, findings=(Finding(rule="r", text="t"),), rows=({"a": 1},)))
        run.save(tmp_path / "s.json")
        found, why = load(tmp_path / "s.json", size=1)
        assert found == run
        assert found.counters["y"] == 0, "counters count"
        assert why == "going on: 1 units were done before"
        assert [path.name for path in tmp_path.iterdir()] == ["s.json"]

    def test_without_a_state_file_a_new_run_starts_silently(self, tmp_path: Path) -> None:
        assert load(tmp_path / "s.json") == (RunState(started="now", parameters={}, code="abc"), "")

    @pytest.mark.parametrize(
        ("change", "why"),
        [
            ({"size": 2}, "other parameters (size)"),
            ({"size": 1, "more": 1}, "other parameters (more)"),
            ({"size": 1, "code": "new"}, "the code has changed"),
            ({"size": 1, "units": 4}, "the run before was larger"),
        ],
    )
    def test_a_changed_setup_restarts_the_run_and_says_why(
        self, tmp_path: Path, change: dict[str, int], why: str
    ) -> None:
        run = state(size=1)
        run.add(4, UnitResult())
        run.save(tmp_path / "s.json")
        found, reason = load(tmp_path / "s.json", **change)  # type: ignore[arg-type]
        assert (found.units_done, found.started) == (0, "now")
        assert why in reason
        assert reason.endswith("starting again")

    @pytest.mark.parametrize("text", ["", "{", "[]", "{}", '{"ranges": 3}'])
    def test_unreadable_state_file_restarts_the_campaign(self, tmp_path: Path, text: str) -> None:
        (tmp_path / "s.json").write_text(text)
        found, why = load(tmp_path / "s.json")
        assert found.units_done == 0
        assert "cannot be read" in why

    def test_the_code_digest_covers_the_names_and_contents_of_source_files(self, tmp_path: Path) -> None:
        (tmp_path / "a").mkdir()
        seen = []
        for change in ("x = 1", "x = 2"):
            (tmp_path / "a" / "one.py").write_text(change)
            seen.append(code_digest(["a"], tmp_path))
        (tmp_path / "a" / "one.py").rename(tmp_path / "a" / "two.py")
        seen.append(code_digest(["a"], tmp_path))
        (tmp_path / "a" / "x.pyc").write_text("not a source")
        assert code_digest(["a"], tmp_path) == seen[-1]
        assert len(set(seen)) == 3


class TestResults:
    def test_a_row_replaces_that_of_the_same_run_only(self, tmp_path: Path) -> None:
        path = tmp_path / "docs" / "x.csv"
        for started, units in (("a", 1), ("b", 1), ("b", 2)):
            run = state(started)
            for unit in range(units):
                run.add(unit, UnitResult(counters={"n": 1}))
            write_row(path, row_of(run, noun="seeds", end="complete", planned=None, workers=2))
        with path.open(newline="") as file:
            found = list(csv.DictReader(file))
        assert [(row["started"], row["units"], row["counters"]) for row in found] == [
            ("a", "1", '{"n": 1}'),
            ("b", "2", '{"n": 2}'),
        ]

    def test_publishing_replaces_the_published_run_and_its_tables(self, tmp_path: Path) -> None:
        def save(folder: Path, started: str, planned: int = 0) -> None:
            write_row(folder / "x.csv", row_of(state(started), noun="seeds", end="", planned=planned, workers=1))
            replace_rows(folder / "x-segments.csv", [{"run": started, "n": n} for n in (0, 1)], run_column="run")

        build, docs = tmp_path / "build", tmp_path / "docs"
        for folder, started in ((docs, "old"), (build, "trial"), (build, "new")):
            save(folder, started)
        (build / "x-caught.csv").write_text("of new")
        for _ in range(2):
            publish_campaign(build / "x.csv", docs)
        assert [line.split(",")[0] for line in (docs / "x.csv").read_text().splitlines()] == ["started", "new"]
        assert (docs / "x-segments.csv").read_text().split() == ["run,n", "new,0", "new,1"]
        assert (docs / "x-caught.csv").read_text() == "of new"
        (build / "x-caught.csv").write_text("of a trial")
        write_row(build / "x.csv", row_of(state("unfinished"), noun="seeds", end="", planned=1, workers=1))
        publish_campaign(build / "x.csv", docs)
        assert not (docs / "x-segments.csv").exists()
        assert (docs / "x-caught.csv").read_text() == "of new"
        with pytest.raises(ValueError, match="does not list runs"):
            publish_campaign(build / "x-segments.csv", docs)

    def test_findings_of_other_runs_stay(self, tmp_path: Path) -> None:
        path = tmp_path / "x.jsonl"
        write_findings(path, state("none"))
        assert not path.exists()
        for started in ("a", "b", "b"):
            run = state(started)
            run.add(0, UnitResult(findings=(Finding(rule=started, text="t"),)))
            write_findings(path, run)
        assert [line.split('"run": "')[1][0] for line in path.read_text().splitlines()] == ["a", "b"]
