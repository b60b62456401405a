"""MkDocs hooks: fill in the generated parts, give each linked source file a page, and make the search work from disk.

The documents link to files of the repository, so that they can be read without the site too.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
GENERATED = ROOT / "build" / "generated"
LINK = re.compile(r"(?<=\]\()(?![a-z]+:|#)([^)#\s]+)(?=[^)\s]*\))")
CODE = re.compile(r"`[^`\n]*`")
"""Code in a table: the usual hosts need its bars escaped, and MkDocs would show the backslash."""
PROGRAM = re.compile(r"^\[(\w+\.py)\]\(\S+\)$", re.MULTILINE)
"""A line that is only a link to a program of docs/examples. The site shows the program below the link."""
EXECUTED = "<!-- executed -->"
"""Marks a page that notebook.py executes. The site shows the page with its outputs."""
SERVED = {".md", ".png", ".svg", ".csv", ".json"}
"""Files of these kinds in docs/ are linked as they are."""
SEARCH_FROM_DISK = """if (location.protocol === "file:") {{
  const script = URL.createObjectURL(new Blob([{source}], {{type: "text/javascript"}}));
  window.Worker = class extends Worker {{ constructor() {{ super(script); }} }};
}}
"""
"""The theme's only web worker runs the search. A browser starts no worker from a file, but starts one from a text."""

sources: dict[str, Path] = {}
"""The file or folder behind each added page."""


def uri_of(path: Path) -> str:
    if not path.is_relative_to(DOCS):
        return f"source/{path.relative_to(ROOT)}.md"
    if path.is_dir():
        return f"{path.relative_to(DOCS)}/index.md"
    return f"{path.relative_to(DOCS)}" if path.suffix in SERVED else f"source/{path.relative_to(ROOT)}.md"


def target_of(link: str, source: Path) -> Path:
    return Path(os.path.normpath((source if source.is_dir() else source.parent) / link))


def listing_of(path: Path) -> str:
    return f"````{path.suffix[1:]}\n{path.read_text()}\n````\n"


def markdown_of(path: Path) -> str:
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        files = sorted(each for each in path.iterdir() if each.is_file())
        return title + "".join(f"- [{each.name}]({each.name})\n" for each in files)
    if path.suffix == ".ipynb":
        return (GENERATED / f"{path.stem}.md").read_text()  # notebook.py has executed it
    return path.read_text() if path.suffix == ".md" else title + listing_of(path)


def has_links(path: Path) -> bool:
    return path.is_dir() or path.suffix == ".md"


def on_files(files: Files, config: MkDocsConfig) -> None:
    sources.clear()
    unread = [DOCS / each.src_uri for each in files.documentation_pages()]
    while unread:
        source = unread.pop()
        for link in LINK.findall(markdown_of(source)):
            target = target_of(link, source)
            if target.exists() and (uri := uri_of(target)) not in files.src_uris:
                sources[uri] = target
                files.append(
                    File.generated(config, uri, content=markdown_of(target), inclusion=InclusionLevel.NOT_IN_NAV)
                )
                if has_links(target):
                    unread.append(target)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    uri = page.file.src_uri
    source = sources.get(uri, DOCS / uri)
    if uri in sources:
        page.meta["search"] = {"exclude": True}
    if EXECUTED in markdown:
        markdown = (GENERATED / source.name).read_text()
    if has_links(source):
        markdown = CODE.sub(lambda code: code[0].replace("\\|", "|"), markdown)
        markdown = LINK.sub(
            lambda link: os.path.relpath(uri_of(target_of(link[0], source)), Path(uri).parent), markdown
        )
        markdown = PROGRAM.sub(lambda link: f"{link[0]}\n\n{listing_of(DOCS / 'examples' / link[1])}", markdown)
    return re.sub(
        r"^<!-- generated: (\S+) -->$", lambda name: (GENERATED / f"{name[1]}.md").read_text(), markdown, flags=re.M
    )


def on_post_build(config: MkDocsConfig) -> None:
    """A page that was opened from disk may load scripts, but no other files. So the search's worker and its index
    become scripts. The theme's plugin `offline` does the same with a script from the internet."""
    site = Path(config.site_dir)
    (worker,) = site.glob("assets/javascripts/workers/search.*.min.js")
    (site / "search/from-disk.js").write_text(SEARCH_FROM_DISK.format(source=json.dumps(worker.read_text())))
    (site / "search/search_index.js").write_text(f"var __index = {(site / 'search/search_index.json').read_text()}")
