"""Conventions for the tests: unit tests mirror the product's folders, import no other test, and join their threads."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.repository.sources import FOLDERS, ROOT, parse

TESTS = ROOT / "tests"


def packages_in(folder: Path) -> set[str]:
    return {path.parent.name for path in folder.glob("*/*.py")}


def test_unit_test_folders_mirror_the_product() -> None:
    product = set().union(*(packages_in(ROOT / folder) for folder in FOLDERS))
    assert packages_in(TESTS / "unit") - product == set()
    assert packages_in(ROOT / "raft_actors") - packages_in(TESTS / "unit") == set()


@pytest.mark.long
def test_no_file_imports_from_a_test_module() -> None:
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in TESTS.rglob("*.py")}
    may_name_one = re.compile(r"[ .(](?<!def )test_")  # to parse all files would take seconds
    files = (parse(path, text) for path, text in texts.items() if may_name_one.search(text))
    imports = [(file.path, found.name) for file in files for found in file.imports if found.name.startswith("tests.")]
    assert len(imports) > 100
    assert [(path, name) for path, name in imports if ".test_" in name] == []


def test_no_unit_test_starts_a_thread_that_it_cannot_join() -> None:
    """Such a thread would race with the test's end, and its exception would fail whichever test runs then."""
    unnamed = re.compile(r"\b(Thread|Timer)\((?!.*daemon=True).*\)\.start\(\)")
    assert [path.name for path in (TESTS / "unit").rglob("*.py") if unnamed.search(path.read_text())] == []
