"""Markers decide a test's tier, and CI runs each of its tiers exactly once."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.repository.sources import ROOT
from tests.support.tiers import LANES, Place, place_of, possible_places, pytest_ignore_collect

MAKEFILE = (ROOT / "Makefile").read_text()


def test_the_parts_of_test_and_test_rest_run_each_lane_of_their_tiers_once() -> None:
    parts = re.findall(r"^part\.(\S+) += .* --tier=(\S+) --lane=(\S+)", MAKEFILE, re.MULTILINE)
    places = [place for _, tiers, lanes in parts for place in itertools.product(tiers.split(","), lanes.split(","))]
    assert sorted(places) == sorted(itertools.product(["quick", "default", "long"], LANES))

    (of_test,) = re.findall(r"^test:.*\n.*run-parts,(.*)\)", MAKEFILE, re.MULTILINE)
    (of_test_rest,) = re.findall(r"^REST := .*,(.*)\)", MAKEFILE, re.MULTILINE)
    assert of_test.split() + of_test_rest.replace("part-", "").split() == [name for name, _, _ in parts]


@pytest.mark.parametrize(
    ("markers", "place"),
    [
        ([], Place("default", "main")),
        (["quick", "cluster"], Place("quick", "cluster")),
        (["quick", "long"], Place("long", "main")),
        (["slow", "long", "cluster", "cpu_only"], Place("slow", "cluster")),
    ],
)
def test_the_last_tier_among_the_markers_counts(markers: list[str], place: Place) -> None:
    assert place_of(Path(__file__), markers) == place


def test_a_files_text_shows_where_its_tests_can_be(tmp_path: Path) -> None:
    file = tmp_path / "test_example.py"
    file.write_text("pytestmark = [\n    pytest.mark.quick,\n]\n@pytest.mark.long\ndef test_one(): ...\n")
    assert possible_places(file) == possible_places(tmp_path) == {Place("quick", "main"), Place("long", "main")}


@pytest.mark.long
def test_a_marker_that_the_text_hides_is_an_error_instead_of_a_lost_test(tmp_path: Path) -> None:
    (tmp_path / "test_hidden.py").write_text("import pytest\n@getattr(pytest.mark, 'quick')\ndef test_one(): ...\n")
    options = ["--disable-plugin-autoload", "-p", "tests.support.tiers", "--tier=default", f"--rootdir={tmp_path}"]
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_hidden.py::test_one is in the tier quick" in ended.stderr


SAMPLED = """
import pytest

@pytest.mark.slow(except_cases=3)
@pytest.mark.parametrize("number", range(5))
def test_one(number): ...
"""


@pytest.mark.long
@pytest.mark.parametrize(("tier", "cases"), [("default", "024"), ("slow", "13")])
def test_each_case_of_a_partly_slow_test_is_in_one_tier(tmp_path: Path, tier: str, cases: str) -> None:
    (tmp_path / "test_sampled.py").write_text(SAMPLED)
    options = ["--disable-plugin-autoload", "-p", "tests.support.tiers", f"--tier={tier}", f"--rootdir={tmp_path}"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, str(tmp_path)]
    listed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert re.findall(r"test_one\[(\d)\]", listed) == list(cases)


def test_the_tests_of_installed_packages_are_not_read(tmp_path: Path) -> None:
    (tmp_path / "test_foreign.py").write_bytes("# für".encode("latin-1"))
    config = Mock(getoption={"tier": ["quick"], "lane": None}.get)
    assert pytest_ignore_collect(tmp_path, config) is None
