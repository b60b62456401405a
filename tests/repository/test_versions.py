"""The versions that the package requires are those that the tests use."""

from __future__ import annotations

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version

from raft_actors.analysis.extra import PANDAS_MIN
from raft_actors.network.ray_internals import TESTED_RAY
from tests.support.repository.sources import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
PINS = dict(re.findall(r"^(\S+)==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))
LINES = [*PROJECT["dependencies"], *(line for extra in PROJECT["optional-dependencies"].values() for line in extra)]
OLDEST = {
    each.name: bound.version for each in map(Requirement, LINES) for bound in each.specifier if bound.operator == ">="
}


def test_the_package_requires_the_python_of_the_version_file() -> None:
    major, minor = (ROOT / ".python-version").read_text().split(".")  # no patch number
    assert SpecifierSet(PROJECT["requires-python"]) == SpecifierSet(f">={major}.{minor},<{major}.{int(minor) + 1}")


@pytest.mark.parametrize(("name", "in_code"), [("ray", TESTED_RAY), ("pandas", PANDAS_MIN)])
def test_the_package_requires_the_tested_release(name: str, in_code: str) -> None:
    assert OLDEST[name] == in_code
    assert Version(PINS[name]).release[:2] == Version(in_code).release
