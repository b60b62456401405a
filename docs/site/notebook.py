"""Executes the manual's notebook and "Raft by experiment" in a real kernel, and writes their pages of the site.

An error in a cell fails the build. So the assertions of "Raft by experiment" test its numbers.

python docs/site/notebook.py FOLDER
"""

from __future__ import annotations

import re
import sys
import tempfile
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from traitlets.config import Config

DOCS = Path(__file__).resolve().parents[1]
SOURCES = (DOCS / "examples" / "reading_a_run.ipynb", DOCS / "raft-by-experiment.md")
TIMEOUT_S = 900
"""For the kernel's start, and for each cell. CI builds the manual at a low priority."""
DRAWS = re.compile(r"(plot\w*|resources)\(")
"""A cell that calls such a function must show exactly one figure."""


def notebook_of(source: Path) -> nbformat.NotebookNode:
    """Reads a notebook, or makes one of a Markdown page, with a cell for each block of Python."""
    if source.suffix == ".ipynb":
        return nbformat.read(source, as_version=4)
    parts = re.split(r"^```python\n(.*?)\n```$", source.read_text(), flags=re.DOTALL | re.MULTILINE)
    makers = cycle((nbformat.v4.new_markdown_cell, nbformat.v4.new_code_cell))
    return nbformat.v4.new_notebook(cells=[make(part) for make, part in zip(makers, parts, strict=False)])


def executed(source: Path) -> nbformat.NotebookNode:
    notebook = notebook_of(source)
    with tempfile.TemporaryDirectory() as folder:
        sockets = Config({"KernelManager": {"transport": "ipc", "ip": f"{folder}/kernel"}})  # and no open port
        client = NotebookClient(notebook, config=sockets, timeout=TIMEOUT_S, startup_timeout=TIMEOUT_S)
        return client.execute(cwd=source.parent)


def page_of(source: Path) -> Iterator[str]:
    for cell in executed(source).cells:
        if cell.cell_type == "markdown":
            yield cell.source
            continue
        figure_count = sum("image/png" in output.get("data", ()) for output in cell.outputs)
        if figure_count != bool(DRAWS.search(cell.source)):
            sys.exit(f"This cell of {source.name} shows {figure_count} figures:\n{cell.source}")
        yield f"```python\n{cell.source}\n```"
        yield from map(markdown_of, cell.outputs)
    if source.suffix == ".ipynb":
        yield f"[Download this notebook](../../../examples/{source.name})"


def markdown_of(output: nbformat.NotebookNode) -> str:
    if output.get("name") == "stderr":  # such as Ray's advice on notebooks, with the paths of this machine
        return ""
    data = output.get("data") or {"text/plain": output.text}
    if "image/png" in data:
        return f'<img alt="The figure of the code above" src="data:image/png;base64,{data["image/png"].strip()}">'
    if "text/html" in data:  # the theme styles only a table without a class
        return re.sub(r'<style.*?</style>| (border|class|style)="[^"]*"', "", data["text/html"], flags=re.DOTALL)
    if data["text/plain"].startswith("<Axes"):  # what a `plot_` call returns, beside its figure
        return ""
    return f"```text\n{data['text/plain']}\n```"


if __name__ == "__main__":
    for each in SOURCES:
        Path(sys.argv[1], f"{each.stem}.md").write_text("\n\n".join(page_of(each)))
