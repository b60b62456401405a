"""Lays out tables as text, for the command line, and the result of `kv.status` as text or as HTML.

rich is not used: it takes a hundred times as long for a scan's rows, and a node that prints a status may lack it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from itertools import chain
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raft_actors.cluster.caller.status import MemberStatus

COLUMNS: Final = ("id", "node", "state", "role", "term", "commit_index", "last_applied", "state_bytes")
"""Few enough for a terminal of 100 characters. Errors are long, so they become notes."""


def table_text(columns: Sequence[str], pages: Iterable[Iterable[Sequence[str]]]) -> Iterator[str]:
    """Yields the lines of each page of rows before it reads the next. So the columns may widen from page to page."""
    lines, widths = [columns], [0] * len(columns)
    for rows in chain(pages, [()]):  # an empty table still has its header
        lines += rows
        # `zip` yields, for each column, its width so far and then its cells on this page.
        widths = [max(width, *map(len, texts), 0) for width, *texts in zip(widths, *lines, strict=True)]
        yield "".join("  ".join(map(str.ljust, line, widths, strict=True)).rstrip() + "\n" for line in lines)
        lines = []


class StatusTable:
    """A headline, a table of the members, and `notes`, which are sentences. Those that are None are left out."""

    def __init__(self, headline: str, members: Sequence[MemberStatus], notes: Iterable[str | None]) -> None:
        self._headline = headline
        values = ([getattr(member, column) for column in COLUMNS] for member in members)
        self._rows = [["-" if value is None else str(value) for value in row] for row in values]
        self._notes = list(filter(None, notes))

    def text(self) -> str:
        table = "".join(table_text(COLUMNS, [self._rows])).removesuffix("\n")
        return "\n".join((self._headline, table, *self._notes))

    def html(self) -> str:
        rows = "".join(f"<tr>{_elements('td', row)}</tr>" for row in self._rows)
        table = f"<table><thead><tr>{_elements('th', COLUMNS)}</tr></thead><tbody>{rows}</tbody></table>"
        return _elements("p", [self._headline]) + table + _elements("p", self._notes)


def _elements(tag: str, texts: Iterable[str]) -> str:
    return "".join(f"<{tag}>{escape(text)}</{tag}>" for text in texts)
