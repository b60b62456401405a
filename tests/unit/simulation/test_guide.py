"""The README's experiment and docs/guide/simulation.md print what they say, and the guide's test finds both bugs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.repository.blocks import DOCS, README, each_block

pytestmark = pytest.mark.long

PAGE = DOCS / "guide" / "simulation.md"
FIRST, LOAD, SETTINGS, WRONG_FUNCTIONS, TEST, RIGHT_FUNCTIONS, DELAYS = each_block(PAGE, "python")
*EARLIER_OUTPUTS, PYTEST_OUTPUT, LAST_OUTPUT = each_block(PAGE, "text")


def failures(code: str) -> list[str]:
    """Runs the page's test with all its parameters. Returns a line for each failure, as pytest prints it."""
    module: dict[str, Any] = {}
    exec(code, module)
    test = module["test_each_entry_is_logged_once"]
    parameters = dict(mark.args for mark in test.pytestmark)
    lines = []
    for log in parameters["log"]:
        for seed in parameters["seed"]:
            try:
                test(log, seed)
            except AssertionError as failure:
                lines.append(f"FAILED test_log.py::{test.__name__}[{log.__name__}-{seed}] - AssertionError: {failure}")
    return lines


def test_the_readme_begins_with_an_experiment_that_prints_what_it_says(capsys: pytest.CaptureFixture[str]) -> None:
    exec(each_block(README, "python")[0], {})
    assert capsys.readouterr().out == each_block(README, "text")[0]


def test_the_programs_print_what_the_page_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    exec(FIRST + LOAD + SETTINGS + DELAYS, {})
    printed = [line.rstrip() for line in capsys.readouterr().out.splitlines()]
    assert printed == "".join([*EARLIER_OUTPUTS, LAST_OUTPUT]).splitlines()


def test_the_test_names_seeds_for_both_bugs() -> None:
    found = failures(WRONG_FUNCTIONS + TEST)
    shown = [line for line in PYTEST_OUTPUT.splitlines() if line.startswith("FAILED")]
    assert set(shown) <= set(found)
    assert {line.rpartition(" has ")[2] for line in shown} == {"logged an entry twice", "lost an entry"}
    assert f"{len(found)} failed, {40 - len(found)} passed" in PYTEST_OUTPUT


def test_the_corrected_programs_pass() -> None:
    assert failures(WRONG_FUNCTIONS + RIGHT_FUNCTIONS + TEST) == []
