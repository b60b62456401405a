"""Finds the functions that a patch changes. After a refactoring, a patch may still apply, but in the wrong function."""

from __future__ import annotations

import ast
import difflib
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from typing import Final

MODULE: Final = "module"
"""The name for code outside of all classes and functions. Imports do not count."""


def changed_places(before: str, after: str) -> tuple[str, ...]:
    """Names, dotted within the file, of the innermost functions and classes whose lines differ. Sorted."""
    old, new = before.splitlines(), after.splitlines()
    # The matcher's time is quadratic, so it gets only the lines from the first difference to the last.
    head = _common_length(old, new)
    tail = _common_length(old[head:][::-1], new[head:][::-1])
    matcher = difflib.SequenceMatcher(None, old[head : len(old) - tail], new[head : len(new) - tail], autojunk=False)
    places: set[str | None] = set()
    for kind, old_begin, old_end, new_begin, new_end in matcher.get_opcodes():
        if kind != "equal":
            places.update(_places(before)[head:][old_begin:old_end], _places(after)[head:][new_begin:new_end])
    return tuple(sorted(filter(None, places)))


def _common_length(one: list[str], other: list[str]) -> int:
    """The number of equal lines at the start of both lists."""
    return len(list(takewhile(bool, map(str.__eq__, one, other, strict=False))))


@cache  # many patches change the same file
def _places(source: str) -> list[str | None]:
    """The place of each line; None for imports and empty lines."""
    lines = source.splitlines()
    places: list[str | None] = [MODULE] * len(lines)
    for first, last, name in _spans(ast.parse(source), ""):
        places[first - 1 : last] = [name] * (last - first + 1)
    return [place if line.strip() else None for line, place in zip(lines, places, strict=True)]


def _spans(node: ast.AST, prefix: str) -> Iterator[tuple[int, int, str | None]]:
    """First line, last line and place of each definition and import, outer ones first."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            name = f"{prefix}{child.name}"
            yield min(each.lineno for each in (child, *child.decorator_list)), child.end_lineno or child.lineno, name
            yield from _spans(child, f"{name}.")
        elif isinstance(child, ast.Import | ast.ImportFrom):
            yield child.lineno, child.end_lineno or child.lineno, None
        elif not isinstance(child, ast.expr):
            yield from _spans(child, prefix)
