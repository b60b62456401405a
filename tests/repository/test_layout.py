"""Conventions for the tests: unit tests mirror the product's folders, import no other test, and join their threads."""

from __future__ import annotations

import re
from configparser import ConfigParser
from pathlib import Path

import pytest

from tests.support.repository.sources import FOLDERS, ROOT, parse

TESTS = ROOT / "tests"
FILES = [*TESTS.rglob("*.py"), *(ROOT / "benchmarks").rglob("*.py")]


def packages_in(folder: Path) -> set[str]:
    """Leaves out a package that has only an `__init__.py`, which exports the names of another."""
    return {path.relative_to(folder).parts[0] for path in folder.glob("*/**/*.py") if path.name != "__init__.py"}


def test_unit_test_folders_mirror_the_product() -> None:
    product = set().union(*(packages_in(ROOT / folder) for folder in FOLDERS))
    assert packages_in(TESTS / "unit") - product == set()
    assert packages_in(ROOT / "raft_actors") - packages_in(TESTS / "unit") == set()
    assert packages_in(TESTS / "unit" / "addons") == packages_in(ROOT / "raft_actors" / "addons")


def test_the_import_contract_covers_every_file() -> None:
    contracts = ConfigParser()
    contracts.read(TESTS / ".importlinter")
    names = contracts["importlinter:contract:test-layers"]["layers"].replace("|", " ").split()
    layers = {ROOT.joinpath(*name.split(".")) for name in names}
    assert [path for path in FILES if layers.isdisjoint(path.parents)] == [TESTS / "__init__.py"]

    folders = {folder for path in FILES for folder in path.parents if ROOT in folder.parents}
    assert [folder for folder in folders if not (folder / "__init__.py").exists()] == []


@pytest.mark.long
def test_no_file_imports_from_a_test_module() -> None:
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in FILES}
    may_name_one = re.compile(r"[ .(](?<!def )test_")  # to parse all files would take seconds
    files = (parse(path, text) for path, text in texts.items() if may_name_one.search(text))
    ours = ("tests.", "benchmarks.")
    imports = [(file.path, found.name) for file in files for found in file.imports if found.name.startswith(ours)]
    assert len(imports) > 100
    assert [(path, name) for path, name in imports if ".test_" in name] == []


def test_no_unit_test_starts_a_thread_that_it_cannot_join() -> None:
    """Such a thread would race with the test's end, and its exception would fail whichever test runs then."""
    unnamed = re.compile(r"\b(Thread|Timer)\((?!.*daemon=True).*\)\.start\(\)")
    assert [path.name for path in (TESTS / "unit").rglob("*.py") if unnamed.search(path.read_text())] == []
