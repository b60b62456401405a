"""Rebuilds a member's log from its rows of `run.logs`, for `plot_logs` and for the replay.

A row of the kind "listed" describes the whole log, and each later row changes it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Final, NamedTuple

import pandas as pd

TERMS_MAX: Final = 100
"""A member lists the entries of only its last 100 terms, so no more are known at every moment."""
_LISTED: Final = ["first_index", "last_index", "synced_index", "commit_index"]


@dataclass(frozen=True, slots=True)
class MemberLog:
    """A member's log at one moment. The entries before `first_index` are in a snapshot."""

    first_index: int
    last_index: int
    synced_index: int
    commit_index: int
    terms: tuple[tuple[int, int], ...] = ()
    """The first index of each term's entries, and that term, in the order of the log."""

    def term_at(self, index: int) -> int | None:
        count = bisect_right(self.terms, index, key=itemgetter(0))
        return self.terms[count - 1][1] if count else None

    def after(self, kind: str, first: int, last: int, term: int) -> MemberLog:
        """Returns the log after a row of `run.logs`."""
        match kind:
            case "held" | "appended":
                terms = self.terms[: bisect_left(self.terms, first, key=itemgetter(0))]
                if not terms or terms[-1][1] != term:
                    terms = (*terms, (first, term))[-TERMS_MAX:]
                return replace(self, last_index=last, terms=terms)
            case "truncated":
                return replace(self, last_index=first - 1, synced_index=min(self.synced_index, first - 1))
            case "synced":
                return replace(self, synced_index=last)
            case "committed":
                return replace(self, commit_index=last)
            case "compacted":
                return replace(self, first_index=last + 1)
            case _:
                return self  # a listing without its indexes


class LogVersion(NamedTuple):
    """A member's log from one moment on, in ns since the run's start."""

    at_ns: int
    log: MemberLog


def log_versions(rows: pd.DataFrame, start_ns: int, end_ns: int) -> Iterator[LogVersion]:
    """Yields one member's log after each of its rows, up to `end_ns`.

    It starts from the last complete listing of the log at or before `start_ns`, or else from the first listing.
    """
    rows = rows[rows["t_change"] <= end_ns]
    listings = rows[rows["kind"] == "listed"].dropna(subset=_LISTED)
    if listings.empty:
        return
    begin = listings.index[max(0, (listings["t_change"] <= start_ns).sum() - 1)]
    listed = {
        number: MemberLog(int(first), int(last), int(synced), int(commit))
        for number, first, last, synced, commit in listings[_LISTED].itertuples()
    }
    log = listed[begin]
    changes = rows.loc[begin:, ["t_change", "kind", "first_index", "last_index", "term"]].astype(object)
    for number, at_ns, *change in changes.itertuples():
        log = listed.get(number) or log.after(*change)
        yield LogVersion(at_ns, log)


def log_at(rows: pd.DataFrame, at_ns: int) -> MemberLog | None:
    """Returns one member's log at this moment; None if its rows have no listing until then."""
    versions = list(log_versions(rows, at_ns, at_ns))
    return versions[-1].log if versions else None
