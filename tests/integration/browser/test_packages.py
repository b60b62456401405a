"""The page's files are no Python modules, so only a setting in pyproject.toml puts them into a release."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.support.repository.sources import ROOT

pytestmark = pytest.mark.browser


def test_the_wheel_that_is_built_from_the_sdist_has_each_file_of_the_page(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns(".*", "build", "tests", "benchmarks", "docs", "__pycache__", "*.egg-info")
    sources = shutil.copytree(ROOT, tmp_path / "sources", symlinks=True, ignore=ignored)
    subprocess.run([sys.executable, "-m", "build", "--outdir", tmp_path, sources], check=True)
    (wheel,) = tmp_path.glob("*.whl")
    files = {f"raft_actors/analysis/player/{path.name}" for path in (ROOT / "analysis/player").glob("player.*")}
    with ZipFile(wheel) as archive:
        assert (len(files), files - {*archive.namelist()}) == (3, set())
