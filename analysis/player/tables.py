"""Derives the tables that the replay's page holds, for one window of a run.

A table is `{"columns": [...], "rows": [[...], ...]}`, sorted by its first column. Times are whole microseconds since
the run's start, because a simulation records simultaneous changes 1 ns apart. A row of a member's `states`, `terms` or
`logs` holds from its time until the next row.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any

import pandas as pd

from raft_actors.analysis.checker.raft import RaftViolation
from raft_actors.analysis.frames import events_of
from raft_actors.analysis.player import story
from raft_actors.analysis.player.faults import ShownFault, faults_between
from raft_actors.analysis.player.window import ReplayWindow
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.stats.logs import log_versions
from raft_actors.analysis.stats.messages import messages
from raft_actors.analysis.stats.replication import elections
from raft_actors.analysis.stats.roles import RolePeriod, spans_of

type Cells = Sequence[Any]
type PageTable = dict[str, list[Any]]


class _Numbering[T: Hashable](dict[T, int]):
    """Numbers values in the order of their first use, so that the page has a value once, and rows have its number."""

    def __missing__(self, value: T) -> int:
        self[value] = len(self)
        return self[value]


def tables_of(run: Run, window: ReplayWindow, violations: Sequence[RaftViolation]) -> dict[str, Any]:
    """Returns everything that player.js draws."""
    start, end = window.start, window.end // 1000 * 1000 + 999  # the whole last microsecond
    sent = messages(run, start, end)
    members = _members(run, end, sent)
    spans = {member: spans_of(run, member, end_ns(run) + 1) for member in members}
    faults = list(faults_between(run, members, start, end))
    violations = [each for each in violations if start <= each.at_ns <= end]
    log_terms, shapes = _Numbering[tuple[tuple[int, int], ...]](), _Numbering[tuple[str, bool, tuple[str, ...]]]()

    def track(columns: str, rows: Iterable[Cells]) -> PageTable:
        return _table(columns, _changes(rows, start, end))

    of_members = [
        {
            "id": member,
            "states": track("at state", ((span.begin, span.state) for span in spans[member])),
            "terms": track("at term leader why", _terms(run, member)),
            "logs": track("at first last synced commit terms", _logs(run, member, start, end, log_terms)),
        }
        for member in members
    ]
    sentences = _sentences(run.logs[run.logs["t_change"].between(start, end)], run, spans, faults, sent, violations)
    return {
        "start": start // 1000,
        "end": end // 1000,
        "opening": window.opening // 1000,
        "members": of_members,
        "logTerms": list(log_terms),
        "messages": _table("at end src dst shape fate estimated accepted values", _messages(sent, shapes)),
        "shapes": [{"kind": kind, "isReply": is_reply, "names": names} for kind, is_reply, names in shapes],
        "faults": _table(
            "at end name cuts", ((each.start, min(each.end, end + 1) // 1000, each.name, each.cuts) for each in faults)
        ),
        "elections": _table("at term leaders", (row for row in _elections(run) if start <= row[0] <= end)),
        "violations": _table(
            "at members index text",
            ((each.at_ns, each.members, each.index, story.of_violation(each).text) for each in violations),
        ),
        "events": _table("at topic text", (each for each in sentences if start <= each.at_ns <= end)),
    }


def _table(columns: str, rows: Iterable[Cells]) -> PageTable:
    """The first cell of each row is a time in ns."""
    cells = [[at_ns // 1000, *rest] for at_ns, *rest in rows]
    return {"columns": columns.split(), "rows": sorted(cells, key=itemgetter(0))}


def _changes(rows: Iterable[Cells], start: int, end: int) -> Iterator[Cells]:
    """Of rows in order of time, yields the one that holds at the window's start, and then each that changes a cell."""
    previous = None
    for _, together in groupby((row for row in rows if row[0] <= end), lambda row: max(row[0], start) // 1000):
        *_, row = together
        if row[1:] != previous:
            yield row
        previous = row[1:]


def _members(run: Run, end: int, sent: pd.DataFrame) -> list[int]:
    started = run.events.loc[run.events["t_event"] <= end, "member"].dropna()
    return sorted(map(int, {*started.unique(), *run.logs["member"].unique(), *sent["src"], *sent["dst"]}))


def _terms(run: Run, member: int) -> Iterator[Cells]:
    """A member keeps its term through a restart, but not its leader."""
    term = None
    for at_ns, who, details in sorted([*events_of(run, "state"), *events_of(run, "role")], key=itemgetter(0)):
        if who == member:
            term = details.get("term", term)
            yield at_ns, term, details.get("leader"), details.get("why")


def _logs(run: Run, member: int, start: int, end: int, log_terms: _Numbering[Any]) -> Iterator[Cells]:
    versions = log_versions(run.logs[run.logs["member"] == member], start, end)
    for at_ns, log in _changes(versions, start, end):  # so that the terms of other versions get no number
        yield at_ns, log.first_index, log.last_index, log.synced_index, log.commit_index, log_terms[log.terms]


def _messages(sent: pd.DataFrame, shapes: _Numbering[Any]) -> Iterator[Cells]:
    for each in sent.to_dict("records"):
        shape = shapes[each["kind"], each["is_reply"], tuple(each["fields"])]
        accepted = None if pd.isna(each["accepted"]) else int(each["accepted"])
        route = each["t_sent"], each["t_end"] // 1000, each["src"], each["dst"]
        yield *route, shape, each["fate"], int(each["is_estimated"]), accepted, list(each["fields"].values())


def _elections(run: Run) -> Iterator[Cells]:
    for term, rows in groupby(elections(run).to_dict("records"), itemgetter("term")):
        campaigns = list(rows)
        leaders = [each["leader"] for each in campaigns if pd.notna(each["leader"])]
        yield min(each["t_start"] for each in campaigns), term, leaders


def _sentences(
    logs: pd.DataFrame,
    run: Run,
    spans: dict[int, list[RolePeriod]],
    faults: Sequence[ShownFault],
    sent: pd.DataFrame,
    violations: Sequence[RaftViolation],
) -> Iterator[story.Sentence]:
    """Yields causes before their effects, which is the order of sentences that have the same time."""
    yield from story.of_faults(faults)
    for member, of_member in spans.items():
        yield from story.of_states(member, of_member)
    yield from story.of_roles(run)
    yield from story.of_replies(sent)
    yield from story.of_logs(logs)
    yield from map(story.of_violation, violations)
