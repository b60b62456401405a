"""The GitHub workflow, the pre-commit hooks and the index of findings agree with the rest of the repository."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import yaml

from tests.support.repository.documents import commands_of
from tests.support.repository.sources import ROOT


def read(name: str) -> str:
    return (ROOT / name).read_text()


def pythons_by_command() -> dict[str, list[str]]:
    """Each command of the workflow, and the Python versions that it runs on."""
    found = {}
    for job in yaml.safe_load(read(".github/workflows/ci.yml"))["jobs"].values():
        (version,) = (step["with"]["python-version"] for step in job["steps"] if "setup-python" in step.get("uses", ""))
        versions = job["strategy"]["matrix"]["python"] if version == "${{ matrix.python }}" else [version]
        found |= {step["run"]: versions for step in job["steps"] if "run" in step}
    return found


class TestTheWorkflow:
    def test_calls_only_the_ci_script_and_existing_make_targets(self) -> None:
        targets = re.findall(r"^([a-z-]+):", read("Makefile"), re.MULTILINE)
        assert set(pythons_by_command()) <= {".ci/run", *(f"make {target}" for target in targets)}

    def test_verifies_each_supported_python_and_tests_on_one(self) -> None:
        classifiers = tomllib.loads(read("pyproject.toml"))["project"]["classifiers"]
        supported = re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))
        pythons = pythons_by_command()
        assert pythons["make verify"] == supported
        assert pythons[".ci/run"] in [[version] for version in supported]
        assert pythons["make test"] in [[version] for version in supported]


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
    assert {"lint", "docs", "test-store-alone", "test", "test-rest", "part-cpu-only"} <= {
        step.split()[0] for step in steps
    }
    assert [step for step in steps if exit_code(failing=step) == 0] == []


def test_the_constraints_hold_only_versions() -> None:
    lines = read("constraints.txt").splitlines()
    assert [line for line in lines if not re.fullmatch(r"#[^/]*|[\w.-]+==[\w.]+", line)] == []


def test_the_hooks_run_the_ruff_that_make_installs() -> None:
    config: dict[str, Any] = yaml.safe_load(read(".pre-commit-config.yaml"))
    commands = [shlex.split(hook["entry"])[:2] for repo in config["repos"] for hook in repo["hooks"]]
    assert commands == [[".venv/bin/ruff", "check"], [".venv/bin/ruff", "format"]]


def test_each_finding_has_one_line_in_the_index() -> None:
    listed = re.findall(r"^- \[[^]]+\]\(([^)]+)\): \S", read("findings/README.md"), re.MULTILINE)
    assert sorted(listed) == sorted(path.name for path in (ROOT / "findings").glob("*.sh"))
