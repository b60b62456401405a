"""docs/internals/promises.md quotes its documents exactly, names what shows each promise, and leaves out no "yes" of
ours.

Never:  whether a named test shows its promise; a reviewer reads that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from ray.experimental import internal_kv

from tests.benchmarks import publish
from tests.support.repository.documents import DOCUMENTS, ROOT, TEST, missing_commands, missing_tests

PAGE = ROOT / "docs" / "internals" / "promises.md"
SECTION = re.compile(r"^## ", re.MULTILINE)
QUOTED = re.compile(r"^Quoted from \[[^\]]*\]\(([^)#]+)\)", re.MULTILINE)
ROW = re.compile(r'^\| "(.+)" \| (.*) \|$', re.MULTILINE)
TABLE = re.compile(r"(?:^\|.*\n?)+", re.MULTILINE)
SOURCE = re.compile(r"`make [a-z-]+|\]\((?:https://|\.\./)")
"""What may stand for a test: a measurement, a file of ours, or another system's documentation."""
OURS = ("this store", "raft-actors")
"""Headings of our column in a table that compares systems."""


class Promise(NamedTuple):
    document: Path
    quotation: str
    shown_by: str


def on_one_line(text: str) -> str:
    return " ".join(text.split())


def promises(page: Path) -> Iterator[Promise]:
    for section in SECTION.split(page.read_text())[1:]:
        (document,) = QUOTED.findall(section)
        for quotation, shown_by in ROW.findall(section):
            yield Promise((page.parent / document).resolve(), quotation.replace(r"\|", "|"), shown_by)


def misquoted(page: Path) -> list[str]:
    return [each.quotation for each in promises(page) if each.quotation not in on_one_line(each.document.read_text())]


def unshown(page: Path) -> list[str]:
    """Quotations whose row names neither a test, as more than a file, nor a source."""
    return [
        each.quotation
        for each in promises(page)
        if not any(name for _, name, _ in TEST.findall(each.shown_by)) and not SOURCE.search(each.shown_by)
    ]


def tables(document: Path) -> Iterator[list[list[str]]]:
    for found in TABLE.findall(document.read_text()):
        yield [[cell.strip() for cell in line.split("|")[1:-1]] for line in found.splitlines()]


def yeses(document: Path) -> Iterator[str]:
    """Each cell of our column that says "yes", behind its row's first cell."""
    for head, *rows in tables(document):
        for column in (head.index(name) for name in OURS if name in head):
            yield from (
                f"{row[0]} | {row[column]}" for row in rows if re.search(r"\byes\b", row[column], re.IGNORECASE)
            )


def untested_yeses(page: Path, documents: list[Path]) -> list[str]:
    tested = {(each.document, each.quotation) for each in promises(page) if TEST.search(each.shown_by)}
    return [yes for document in documents for yes in yeses(document) if (document, yes) not in tested]


class TestThePage:
    def test_every_line_of_its_tables_is_read(self) -> None:
        assert len(list(promises(PAGE))) == sum(len(each) - 2 for each in tables(PAGE)) > 0

    def test_each_quotation_is_in_its_document(self) -> None:
        assert not misquoted(PAGE)

    def test_each_promise_names_what_shows_it_and_that_exists(self) -> None:
        assert not unshown(PAGE) + missing_tests(PAGE) + missing_commands(PAGE)

    def test_each_yes_of_ours_in_a_comparison_has_a_test(self) -> None:
        assert list(yeses(ROOT / "docs" / "reference" / "guarantees.md"))
        assert not list(untested_yeses(PAGE, DOCUMENTS))

    def test_planted_faults_are_found(self, tmp_path: Path) -> None:
        document, page = tmp_path.resolve() / "a.md", tmp_path / "page.md"
        document.write_text(
            "It is\nfast.\n\n| | this store | etcd |\n|---|---|---|\n| a | yes | no |\n| b | yes, soon | no |\n"
            "| c | no | yes |\n"
        )
        page.write_text(
            "# Page\n## A\nQuoted from [a](a.md).\n"
            '| "It is fast." | `make bench` |\n'
            '| "It is safe." | `tests/repository/test_promises.py::TestThePage::test_gone` |\n'
            '| "a \\| yes" | `tests/repository/test_promises.py` |\n'
        )
        assert misquoted(page) == ["It is safe."]
        assert missing_tests(page) == ["tests/repository/test_promises.py::TestThePage::test_gone"]
        assert unshown(page) == ["a | yes"]
        assert untested_yeses(page, [document]) == ["b | yes, soon"]


@pytest.mark.parametrize("document", publish.DOCUMENTS, ids=lambda path: path.name)
def test_the_measured_tables_are_those_of_the_published_runs(document: Path) -> None:
    """`python -m tests.benchmarks publish` writes them again."""
    text = document.read_text()
    assert publish.PART.search(text)
    assert text == publish.filled(text, publish.PUBLISHED)


def test_rays_own_store_has_five_operations() -> None:
    """The comparison says "no" to all else. A Ray that has more needs another table."""
    operations = {name.removeprefix("_internal_kv_") for name in vars(internal_kv) if name.startswith("_internal_kv_")}
    assert operations - {"reset", "initialized"} == {"get", "put", "exists", "del", "list"}
