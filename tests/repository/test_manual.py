"""The manual keeps its shape. `make docs` checks the built site: its links, and an entry for every public name."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.repository.blocks import DOCS, GUIDE, blocks

README = DOCS.parent / "README.md"


def test_the_readme_opens_with_a_durable_actor() -> None:
    first_screen = "\n".join(README.read_text().splitlines()[:25])
    assert all(each in first_screen for each in ("@ray.remote", "@kv.durable"))


def test_documents_lie_in_folders_by_reader() -> None:
    assert {page.name for page in DOCS.glob("*.md")} == {
        "index.md",
        "quickstart.md",
        "concepts.md",
        "tutorial.md",
        "performance.md",
    }
    assert not list((DOCS / "results").glob("*.jsonl"))


@pytest.mark.parametrize("page", GUIDE, ids=lambda page: page.name)
class TestAGuidePage:
    def test_begins_with_an_introduction(self, page: Path) -> None:
        """A paragraph of prose follows the title, not a heading, a list, a table or code."""
        assert page.read_text().split("\n\n")[1][0].isalpha()

    def test_has_only_blocks_that_the_tests_run(self, page: Path) -> None:
        assert set(re.findall(r"^```(\w+)", page.read_text(), re.MULTILINE)) <= {"python", "text"}
        compile(blocks(page, "python"), page.name, "exec")

    @pytest.mark.parametrize("term", ["lease", "fence", "peer", "keeper"])
    def test_explains_a_term_where_it_first_uses_it(self, page: Path, term: str) -> None:
        """The page's title aside; a term is in italics where it is explained."""
        first = re.search(rf"\*?\b{term}s?\b\*?", page.read_text().partition("\n")[2])
        assert first is None or first[0] == f"*{term}*"
