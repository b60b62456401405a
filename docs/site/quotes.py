"""Keeps the code that docs/tour.md quotes equal to the source.

python docs/site/quotes.py write    renews the quotes (`make fix`)
python docs/site/quotes.py check    fails if a quote is stale (`make lint`)

A quote is a line `<!-- quote: FILE FUNCTION -->`. A link to the file follows, and the function without its docstring.
"""

from __future__ import annotations

import ast
import re
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOUR = ROOT / "docs" / "tour.md"
QUOTE = re.compile(r"<!-- quote: (?P<path>\S+) (?P<name>\w+) -->\n(?:\[[^\n]*\n\n```py\n.*?\n```\n)?", re.DOTALL)


def source_of(path: str, name: str) -> str:
    """Returns the one function of this name in the file, or exits."""
    text = (ROOT / path).read_text() if (ROOT / path).is_file() else ""
    functions = [each for each in ast.walk(ast.parse(text)) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
    named = [each for each in functions if each.name == name]
    if len(named) != 1:
        sys.exit(f"docs/tour.md quotes `{name}`, but {path} has {len(named)} functions of that name: correct the page")
    [function] = named
    lines = text.splitlines()[: function.end_lineno]
    if ast.get_docstring(function):
        docstring_at = function.body[0].lineno - 1
        del lines[docstring_at : function.body[0].end_lineno]
        if lines[docstring_at : docstring_at + 1] == [""]:  # the formatter's blank line before a nested function
            del lines[docstring_at]
    first_line = min(each.lineno for each in (function, *function.decorator_list))
    return textwrap.dedent("\n".join(lines[first_line - 1 :]))


def renewed(quote: re.Match[str]) -> str:
    path, name = quote["path"], quote["name"]
    return f"<!-- quote: {path} {name} -->\n[{path}](../{path})\n\n```py\n{source_of(path, name)}\n```\n"


def write(page: Path) -> None:
    page.write_text(QUOTE.sub(renewed, page.read_text()))


def check(page: Path) -> None:
    if stale := [quote["name"] for quote in QUOTE.finditer(page.read_text()) if quote[0] != renewed(quote)]:
        sys.exit(
            f"docs/tour.md quotes an older version of {', '.join(stale)}: "
            "run `make fix`, and check that the text around each quote still holds"
        )


if __name__ == "__main__":
    {"write": write, "check": check}[sys.argv[1]](TOUR)
