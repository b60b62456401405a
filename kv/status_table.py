"""Lays out the result of `kv.status`: a headline, a table of the members, and notes. As text, or as HTML."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from raft_actors.cluster.caller.lifecycle import each_reason_once
from raft_actors.cluster.caller.status import MemberStatus

COLUMNS: Final = ("id", "node", "state", "role", "term", "commit_index", "last_applied", "state_bytes")
"""Few enough for a terminal of 100 characters. Errors are long, so they become notes."""


class StatusTable:
    """`notes` are sentences about the whole store. Those that are None are left out."""

    def __init__(self, headline: str, members: Sequence[MemberStatus], notes: Iterable[str | None]) -> None:
        self._headline = headline
        values = ([getattr(member, column) for column in COLUMNS] for member in members)
        self._rows = [["-" if value is None else str(value) for value in row] for row in values]
        errors = each_reason_once({member.id: member.error for member in members if member.error})
        self._notes = list(filter(None, (errors, *(member.warning for member in members), *notes)))

    def text(self) -> str:
        widths = [max(map(len, column)) for column in zip(COLUMNS, *self._rows, strict=True)]
        lines = ("  ".join(map(str.ljust, row, widths)).rstrip() for row in (COLUMNS, *self._rows))
        return "\n".join((self._headline, *lines, *self._notes))

    def html(self) -> str:
        rows = "".join(f"<tr>{_elements('td', row)}</tr>" for row in self._rows)
        table = f"<table><thead><tr>{_elements('th', COLUMNS)}</tr></thead><tbody>{rows}</tbody></table>"
        return _elements("p", [self._headline]) + table + _elements("p", self._notes)


def _elements(tag: str, texts: Iterable[str]) -> str:
    return "".join(f"<{tag}>{escape(text)}</{tag}>" for text in texts)
