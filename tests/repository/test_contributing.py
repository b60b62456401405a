"""The GitHub workflow, the pre-commit hooks and the index of findings agree with the rest of the repository."""

from __future__ import annotations

import re
import shlex
import tomllib
from typing import Any

import yaml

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
    def test_calls_only_existing_make_targets(self) -> None:
        targets = re.findall(r"^([a-z-]+):", read("Makefile"), re.MULTILINE)
        assert set(pythons_by_command()) <= {f"make {target}" for target in targets}

    def test_verifies_each_supported_python_and_tests_on_one(self) -> None:
        classifiers = tomllib.loads(read("pyproject.toml"))["project"]["classifiers"]
        supported = re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))
        pythons = pythons_by_command()
        assert pythons["make verify"] == supported
        assert pythons["make test"] in [[version] for version in supported]


def test_the_hooks_run_the_ruff_that_make_installs() -> None:
    config: dict[str, Any] = yaml.safe_load(read(".pre-commit-config.yaml"))
    commands = [shlex.split(hook["entry"])[:2] for repo in config["repos"] for hook in repo["hooks"]]
    assert commands == [[".venv/bin/ruff", "check"], [".venv/bin/ruff", "format"]]


def test_each_finding_has_one_line_in_the_index() -> None:
    listed = re.findall(r"^- \[[^]]+\]\(([^)]+)\): \S", read("findings/README.md"), re.MULTILINE)
    assert sorted(listed) == sorted(path.name for path in (ROOT / "findings").glob("*.sh"))
