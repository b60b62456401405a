"""The GitHub workflows call only commands that exist, and CI fails with any of its steps."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import yaml

from tests.repository.documents import commands_of
from tests.support.repository.sources import ROOT


def read(name: str) -> str:
    return (ROOT / name).read_text()


def test_the_workflow_calls_only_the_ci_script_and_existing_make_targets() -> None:
    jobs = yaml.safe_load(read(".github/workflows/ci.yml"))["jobs"].values()
    commands = {step["run"] for job in jobs for step in job["steps"] if "run" in step}
    assert commands - {f"make {target}" for target in commands_of("make")} == {".ci/run"}


def test_the_scheduled_workflow_runs_each_part_of_the_release_check_and_the_newest_ray() -> None:
    jobs = yaml.safe_load(read(".github/workflows/scheduled.yml"))["jobs"]
    (parts,) = re.findall(r"^PARTS +:= (.*)", read("Makefile"), re.MULTILINE)
    assert jobs["release-check"]["strategy"]["matrix"]["part"] == parts.split()
    newest = jobs["newest-ray"]["steps"][-1]["run"].removeprefix("make ")
    assert {*parts.split(), newest} <= commands_of("make")


def test_a_failed_step_fails_ci_and_each_step_has_its_time(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("exit:\n\t@exit $(CODE)\n")
    command = ["bash", ROOT / ".ci/steps", "exit CODE=1", "exit CODE=0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert re.findall(r"(\w+) in +\d+ s: make exit CODE=(\d)", done.stdout) == [("FAILED", "1"), ("passed", "0")]


def test_ci_runs_the_readmes_test_command_and_fails_with_any_of_its_steps(tmp_path: Path) -> None:
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / "make").write_text('#!/bin/sh\nshift\necho "$*" >> steps\ntest "$*" != "$FAILING"\n')
    (tmp_path / "make").chmod(0o755)

    def exit_code(failing: str) -> int:
        environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHON": "python3", "FAILING": failing}
        return subprocess.run([tmp_path / ".ci/run"], env=environment, capture_output=True, check=False).returncode

    assert exit_code(failing="") == 0
    steps = (tmp_path / "steps").read_text().splitlines()
    targets = {step.split()[0] for step in steps}
    assert {"lint", "docs", "test", "test-rest", "part-cpu-only", "part-long-on-ray", "test-replay"} <= targets
    assert [step for step in steps if exit_code(failing=step) == 0] == []
