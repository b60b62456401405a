"""The simulations of the tour and the guide print what they say, and find their bugs."""

from __future__ import annotations

import ast
import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raft_actors
from raft_actors.simulation.explore import shrinking, story
from raft_actors.simulation.explore.report import _in_words
from raft_actors.simulation.explore.trial import Trial
from tests.support.repository.blocks import DOCS, EXPERIMENTS, TOUR, blocks, each_block
from tests.support.simulation.no_real_ray import allow_ray_init

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]

SIMULATION = DOCS / "guide" / "simulation.md"
FINDING_BUGS = DOCS / "guide" / "finding-bugs.md"
PAYMENT, WRONG_TILL, RIGHT_TILL, EMAIL = each_block(FINDING_BUGS, "python")
PAYMENT_FAILURE, TILL_FAILURE = each_block(FINDING_BUGS, "text")
LOG, WORKERS, BANK, LOG_FAILURE = (
    (DOCS / "examples" / "bugs" / name).read_text()
    for name in ("test_log.py", "test_workers.py", "test_bank.py", "test_log.txt")
)


@pytest.fixture(autouse=True)
def _no_real_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_ray_init(monkeypatch)


def module_of(code: str) -> dict[str, Any]:
    module: dict[str, Any] = {"__name__": "test_log"}
    exec(code, module)
    return module


def test_the_tours_experiment_prints_what_it_says(capsys: pytest.CaptureFixture[str]) -> None:
    exec(each_block(TOUR, "python")[0], {})
    assert capsys.readouterr().out == each_block(TOUR, "text")[0]


@pytest.mark.long
def test_the_double_payment_is_found_with_the_lines_that_the_page_shows() -> None:
    with pytest.raises(raft_actors.Counterexample) as raised:
        exec(compile(PAYMENT, "pay.py", "exec"), {"__name__": "pay"})
    assert set(PAYMENT_FAILURE.splitlines()) <= set(map(str.strip, str(raised.value).splitlines()))


def test_the_programs_print_what_the_page_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    exec(blocks(SIMULATION, "python"), {})
    printed = [line.rstrip() for line in capsys.readouterr().out.splitlines()]
    assert printed == blocks(SIMULATION, "text").splitlines()


@pytest.mark.slow(except_cases=2)
@pytest.mark.parametrize(
    ("test", "said"),
    [
        ("test_till", r"in one_payment "),
        ("test_email", "is sent twice"),
        ("test_retries", "is logged twice"),
        ("test_lock", "is lost"),
        ("test_workers", "a job is lost"),
        ("test_bank", "snapshot and restore|^AssertionError"),
    ],
)
def test_each_bug_is_found(test: str, said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shrinking, "RUNS_MAX", 0)
    monkeypatch.setattr(raft_actors, "explore", partial(raft_actors.explore, check_determinism=False), raising=False)
    with pytest.raises(raft_actors.Counterexample, match=f"(?m){said}"):
        module_of(WRONG_TILL + EMAIL + LOG + WORKERS + BANK)[test]()


@pytest.mark.parametrize("output", [TILL_FAILURE, LOG_FAILURE], ids=["till", "log"])
def test_the_page_describes_its_faults_in_the_words_of_a_failure(output: str) -> None:
    """Which faults remain, and whether the page's seed still fails, changes with the timing of any message."""
    faults = ast.literal_eval(output.partition("sim.faults.play(")[2].rpartition("])")[0] + "]")
    assert "\n  ".join(["The faults:", *map(_in_words, faults)]) in output


@pytest.mark.parametrize(
    ("code", "output"),
    [(WRONG_TILL, TILL_FAILURE), (LOG, LOG_FAILURE)],
    ids=["till", "log"],
)
def test_the_pages_faults_give_the_story_that_it_shows(code: str, output: str) -> None:
    module: dict[str, Any] = {"__name__": "test_log"}
    exec(compile(code, re.findall(r"test_\w+\.py", output)[0], "exec"), module)
    faults = ast.literal_eval(output.partition("sim.faults.play(")[2].rpartition("])")[0] + "]")
    scenario = module[output.rsplit(maxsplit=1)[-1].removesuffix("(sim)")]
    _, steps = story.run_and_log_calls(Trial(scenario=scenario, seed=0, options={}, faults=faults), None)
    assert re.sub(r"[\d. ]+", " ", story.text_of(steps)) in re.sub(r"[\d. ]+", " ", output), "apart from the numbers"


def test_the_corrected_programs_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        raft_actors, "explore", partial(raft_actors.explore, runs=5, check_determinism=False), raising=False
    )
    email = EMAIL.replace("@ray.remote", "@ray.remote(max_retries=0)").replace(
        "sim.task(main)", "sim.task(main, at_most_once=True)"
    )
    module = module_of(WRONG_TILL + RIGHT_TILL + email + LOG + WORKERS + BANK)
    for test in ("till", "email", "corrected_retries", "corrected_lock", "corrected_workers", "corrected_bank"):
        module[f"test_{test}"]()


def test_faster_heartbeats_do_not_clearly_shorten_the_outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    table = module_of((EXPERIMENTS / "heartbeats.py").read_text())["table"]
    gaps = table.groupby("heartbeat_ms")["gap_ms"]
    assert gaps.min().max() < gaps.max().min(), "the ranges overlap"
    assert list(table["elections"]) == [2] * 10
