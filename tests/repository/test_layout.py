"""Tests lie by their kind, and share their helpers through `tests/support`."""

from __future__ import annotations

from pathlib import Path

from tests.support.repository.sources import FOLDERS, ROOT, parse

TESTS = ROOT / "tests"
KINDS = {"unit", "integration", "simulation", "campaigns", "benchmarks", "repository", "support"}


def packages_in(folder: Path) -> set[str]:
    return {path.parent.name for path in folder.glob("*/*.py")}


def test_there_are_seven_kinds() -> None:
    assert packages_in(TESTS) == KINDS


def test_unit_tests_lie_under_the_name_of_the_folder_that_they_test() -> None:
    product = set().union(*(packages_in(ROOT / folder) for folder in FOLDERS))
    assert packages_in(TESTS / "unit") - product == set()
    assert packages_in(ROOT / "raft_actors") - packages_in(TESTS / "unit") == set()


def test_no_file_imports_from_a_test_module() -> None:
    files = (parse(str(path.relative_to(ROOT)), path.read_text()) for path in TESTS.rglob("*.py"))
    imports = [(file.path, found.name) for file in files for found in file.imports if found.name.startswith("tests.")]
    assert len(imports) > 100
    assert [(path, name) for path, name in imports if ".test_" in name] == []
