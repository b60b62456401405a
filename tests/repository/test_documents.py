"""The links, files, tests and commands that the Markdown documents name exist.

The code examples of the documents run in tests/integration/cluster/test_examples.py.
"""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from benchmarks import publish
from tests.repository.documents import DOCUMENTS, ROOT, missing_commands, missing_links, missing_tests, resolves
from tests.support.repository.blocks import (
    CHAT_MODULE,
    DOCS,
    DURABLE_PAGE,
    ENTITIES_PAGE,
    FAULTS_PAGE,
    GUIDE,
    PROGRAMS,
    TOUR,
)
from tests.support.repository.sources import FOLDERS

FILE = re.compile(r"`((?:tests|benchmarks|docs|raft_actors|kv|analysis)/[\w./-]*\w)`")
CODE_CHARACTERS_MAX = 120
"""What the built site shows of a line in a window of 1,280 pixels (docs/site/style.css)."""
CELL_WORDS_MAX = 39
"""A table holds values. A longer text belongs in a section, to which the cell links."""
FORBIDDEN = {
    "a machine's path": re.compile(r"(?<![\w.~])/(?:work|home|root|tmp|var|mnt|opt|Users)/"),
    "a registry's host": re.compile(
        r"(?:pypi|pythonhosted|npmjs|crates\.io|docker\.io|ghcr\.io|proxy\.golang|artifactory|index-url)"
    ),
}


def ids(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def missing_files(document: Path) -> list[str]:
    return [file for file in FILE.findall(document.read_text()) if not (ROOT / file).exists()]


def long_cells(text: str) -> list[str]:
    rows = re.findall(r"^ *\|.*", text, re.MULTILINE)
    cells = [cell.strip() for row in rows for cell in re.split(r"(?<!\\)\|", row)]
    return [cell for cell in cells if len(cell.split()) > CELL_WORDS_MAX]


@pytest.mark.parametrize("document", DOCUMENTS, ids=ids)
class TestEveryDocument:
    def test_relative_links_resolve(self, document: Path) -> None:
        assert not missing_links(document)

    def test_named_tests_exist(self, document: Path) -> None:
        assert not missing_tests(document)

    def test_named_files_exist(self, document: Path) -> None:
        assert not missing_files(document)

    def test_named_commands_exist(self, document: Path) -> None:
        assert not missing_commands(document)

    def test_the_text_has_no_machine_paths_or_download_addresses(self, document: Path) -> None:
        text = document.read_text()
        assert not {what: found.group() for what, pattern in FORBIDDEN.items() if (found := pattern.search(text))}

    def test_each_line_of_code_fits_a_laptops_screen(self, document: Path) -> None:
        """Only a program's output may be longer, and wraps as in a terminal."""
        blocks = re.findall(r"^ *```(\w*)\n(.*?)^ *```", document.read_text(), re.MULTILINE | re.DOTALL)
        lines = [line for kind, code in blocks if kind not in ("text", "json") for line in code.splitlines()]
        assert not [line for line in lines if len(line) > CODE_CHARACTERS_MAX]


def test_no_text_advises_installing_our_name_from_an_index() -> None:
    """Anyone may register that name. A requirement that begins with it, such as one with an extra, would fetch it."""
    by_name = re.compile(r"raft[-_]actors(?:\[|[=>~]=)|(?:pip install|uv add)[^`\n#]*[ '\"]raft[-_]actors\b")
    code = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    examples = [path for path in (ROOT / "docs" / "examples").iterdir() if path.is_file()]
    assert not [ids(path) for path in (*DOCUMENTS, *code, *examples) if by_name.search(path.read_text())]


def test_the_product_and_the_examples_name_only_pages_and_headings_that_exist() -> None:
    code = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    others = [*DOCS.glob("examples/**/*.py"), *DOCS.glob("examples/*.yaml"), *DOCS.glob("monitoring/*")]
    text = "\n".join(path.read_text() for path in (*code, *others))
    links = set(re.findall(r"(?<![\w/])docs/[\w./-]*\w(?:#[\w-]+)?", text))
    assert "docs/guide/analysis.md#columns" in links
    assert not [link for link in links if not resolves(link, ROOT / "README.md")]


@pytest.mark.parametrize("page", GUIDE, ids=ids)
def test_a_guide_page_has_only_the_kinds_of_code_block_that_the_tests_run(page: Path) -> None:
    experiments = {"sh", "output"} if page == FAULTS_PAGE else set()
    assert set(re.findall(r"^```(\w+)", page.read_text(), re.MULTILINE)) <= {"python", "text", *experiments}


@pytest.mark.parametrize("folder", ["guide", "operations", "reference", "addons"])
def test_the_table_cells_of_the_guides_and_the_reference_are_short(folder: str) -> None:
    pages = (DOCS / folder).rglob("*.md")
    assert not {ids(page): cells for page in pages if (cells := long_cells(page.read_text()))}


def test_each_complete_program_is_short_and_is_linked() -> None:
    pages = DURABLE_PAGE.read_text() + ENTITIES_PAGE.read_text()
    for program in PROGRAMS:
        files, lines_max = ([program, CHAT_MODULE], 195) if program.name == "chat.py" else ([program], 80)
        assert sum(len(file.read_text().splitlines()) for file in files) < lines_max, program.name
        assert all(f"[{file.name}](../examples/{file.name})" in pages for file in files)


@pytest.mark.parametrize("document", publish.DOCUMENTS, ids=ids)
def test_benchmark_tables_match_the_published_results(document: Path) -> None:
    text = document.read_text()
    assert text == publish.filled(text, publish.PUBLISHED), "run `make results`"


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ("self._held.append(message)", "self._held.add(message)", "an older version of push: run `make fix`"),
        ("outbox.py push -->", "outbox.py pushed -->", "has 0 functions of that name"),
    ],
)
def test_a_stale_quote_of_the_tour_is_reported(old: str, new: str, complaint: str, tmp_path: Path) -> None:
    quotes, page = runpy.run_path(str(DOCS / "site" / "quotes.py")), tmp_path / "tour.md"
    page.write_text(TOUR.read_text().replace(old, new))
    with pytest.raises(SystemExit, match=complaint):
        quotes["check"](page)
    if "make fix" in complaint:
        quotes["write"](page)
        assert page.read_text() == TOUR.read_text()


class TestTheseTests:
    """The checks above report a faulty document."""

    def test_missing_links_tests_files_and_commands_are_reported(self, tmp_path: Path) -> None:
        document = tmp_path / "x.md"
        document.write_text(
            "# A b, c\n[good](#a-b-c) [no file](nowhere.md) [no anchor](#nothing) [web](https://example.org)\n"
            "`tests/repository/nothing.py` `tests/repository/test_documents.py::TestTheseTests::test_nothing`\n"
            "`tests/repository/test_documents.py::TestTheseTests` `raft_actors/nothing.py` `make nothing` `make test`\n"
            "```sh\nraft-kv --name x status\nraft-kv --name x nothing  # what for\n```\n`raft-analysis summary RUN`\n"
            "`make campaign NAME=chaos` `make bench NAME=chaos`\n"
        )
        assert missing_links(document) == ["nowhere.md", "#nothing"]
        assert missing_tests(document) == [
            "tests/repository/nothing.py",
            "tests/repository/test_documents.py::TestTheseTests::test_nothing",
        ]
        assert missing_files(document) == ["tests/repository/nothing.py", "raft_actors/nothing.py"]
        assert missing_commands(document) == ["make nothing", "raft-kv nothing", "make bench NAME=chaos"]

    def test_a_long_cell_is_reported_and_a_long_row_or_paragraph_is_not(self) -> None:
        longest = " ".join(["word"] * CELL_WORDS_MAX)
        text = f"{longest} more\n\n| {longest} | {longest} |\n| short | {longest} a\\|b |\n"
        assert long_cells(text) == [f"{longest} a\\|b"]

    @pytest.mark.parametrize("text", ["see /" + "home/me/x", "from py" + "pi.org"])
    def test_forbidden_text_is_reported(self, text: str) -> None:
        assert any(pattern.search(text) for pattern in FORBIDDEN.values())

    def test_similar_harmless_text_is_accepted(self) -> None:
        text = "`~/.raft_actors`, the data directory's /group/0"
        assert not any(pattern.search(text) for pattern in FORBIDDEN.values())
