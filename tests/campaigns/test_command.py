"""Tests `python -m tests.campaigns`: it starts each campaign by its name, and fails if the campaign cannot run."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.campaigns.__main__ import CAMPAIGNS, main
from tests.support.campaigns.outcome import ROOT


@pytest.mark.parametrize("name", CAMPAIGNS)
def test_a_campaign_names_only_modules_and_files_that_exist(name: str) -> None:
    module, *arguments = CAMPAIGNS[name].command.split()
    assert find_spec(module)
    assert [each for each in arguments if each.startswith("tests/") and not (ROOT / each).exists()] == []


def test_an_unknown_name_fails_and_lists_the_campaigns(capsys: pytest.CaptureFixture[str]) -> None:
    assert main("chaso") == 2
    assert "\n  chaos " in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("name", ["power-cuts", "full-disks", "netns-chaos"])
def test_a_campaign_that_cannot_run_fails_and_says_why(name: str, tmp_path: Path) -> None:
    without_programs = {**os.environ, "PATH": str(tmp_path)}
    command = [sys.executable, "-m", "tests.campaigns", name]
    ended = subprocess.run(command, cwd=ROOT, env=without_programs, capture_output=True, text=True, check=False)
    assert ended.returncode == 2
    assert f"{name} cannot run here: " in ended.stderr
