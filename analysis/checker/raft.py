"""Checks a recorded run for the safety properties of Raft's Figure 3. `check_raft` is the entry point.

A run can lack any row: a member on Ray loses its last rows when it is killed, and the size limit deletes the oldest.
So nothing is concluded from the absence of a row. A violation is a row, or a pair of rows, that no correct cluster
writes, whatever happened in between. For that, each row of `logs` names its cluster, its member's term and whether it
leads, and a new leader lists its log (peer/log_rows.py). Terms and indexes order these facts, and clocks do not.

Two entries are the same if their indexes and terms are. The fifth property of the figure, Log Matching, says so, and a
run cannot check it, because it does not hold the entries' contents.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from itertools import islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound, frame_of, require_run
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.frames import events_of, rows_with
from raft_actors.analysis.run import Run, gaps_of, lost_rows, trimmed_until_ns
from raft_actors.analysis.wording import counted
from raft_actors.common.checks import checked
from raft_actors.recording.schema import LOGS, MESSAGES_SINCE_FORMAT, PARTS_SINCE_FORMAT, RUN_FORMAT

ELECTION_SAFETY: Final = "election safety"
APPEND_ONLY: Final = "leader append-only"
COMPLETENESS: Final = "leader completeness"
STATE_MACHINE_SAFETY: Final = "state machine safety"
PROPERTIES: Final = (ELECTION_SAFETY, APPEND_ONLY, COMPLETENESS, STATE_MACHINE_SAFETY)
VIOLATIONS_MAX: Final = 100
"""The most violations that a verdict lists for one property."""
NONE: Final = -1
"""Stands for a null term or index."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftViolation:
    """One violation of a safety property. As a string, it is its `text`."""

    property: str
    """One of "election safety", "leader append-only", "leader completeness" and "state machine safety"."""
    members: tuple[int, ...]
    """By property: all leaders of the term; the leader; the leader and the committer; the two committers."""
    term: int | None
    """The leader's term; None for state machine safety."""
    index: int | None
    """The log index; None for election safety."""
    at_ns: int
    """When the last of the contradicting rows was recorded, in ns since the run's start."""
    text: str
    """A sentence with all of this."""

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftVerdict:
    """The result of checking a run for Raft's safety properties. It is true only if the judgement is OK."""

    judgement: Judgement
    reasons: tuple[str, ...]
    """Why the judgement is not OK; empty if it is. It begins with the first violation of each property."""
    violations: tuple[RaftViolation, ...] = field(repr=False)
    """By time, and at most 100 of each property. There are some exactly if the judgement is ILLEGAL."""
    properties: Mapping[str, Judgement] = field(repr=False, hash=False)
    """The judgement on each property, by its name."""
    limits: tuple[str, ...] = field(repr=False)
    """A sentence for each part of this run that the verdict does not cover."""

    def __bool__(self) -> bool:
        return bool(self.judgement)

    def document(self) -> dict[str, Any]:
        return {
            "judgement": self.judgement.value,
            "reasons": list(self.reasons),
            "properties": {name: judgement.value for name, judgement in self.properties.items()},
            "violations": [asdict(each) | {"members": list(each.members)} for each in self.violations],
            "limits": list(self.limits),
        }


@checked()
def check_raft(run: Run) -> RaftVerdict:
    """Checks a run's `events` and `logs` for the safety properties of the Raft paper's Figure 3.

    - Election safety: a term has at most one leader.
    - Leader append-only: a leader never drops its entries. Compaction does not count, and neither does the step that
      deposes it.
    - Leader completeness: a leader has every entry that was committed in an earlier term.
    - State machine safety: no two members commit different entries at one index.

    Missing rows never cause a violation. A property is UNKNOWN if the run has no rows for it, or has counted rows as
    lost. The rows before and after a restore or a recovery are checked separately.

    Args:
        run: A run, from `load_run`, or a simulation's `run` at any time.

    Returns:
        The verdict, with the members, the term or index, and the time of each violation.

    Raises:
        ConfigError: `run` is not a run, or its frames lack columns.
    """
    frame_of(require_run(run), "logs", *(column.name for column in LOGS.columns))
    frame_of(run, "events", "t_event", "member", "kind", "details")
    # A simulation writes all its rows before it is read, even if it has not ended.
    gaps = list((lost_rows if run.meta.get("simulated") else gaps_of)(run, ("events", "logs")))
    is_in_order = not (gaps or clock_bound(run, "logs"))  # the correction of a clock can reorder a member's rows
    is_older = _is_older(run)
    rows = _log_rows(run)
    elected = _elected(run, rows)
    found = _search(rows, elected, is_inferred=is_older, is_in_order=is_in_order)

    violations, doubts = [], {}
    restart_ns = _first_restart_ns(run, has_gaps=bool(gaps))
    for each, needs_events in found:
        if is_older and each.property in (APPEND_ONLY, COMPLETENESS) and not is_in_order:
            doubts[each.property] = f"something looks wrong, but rows may be missing or out of order: {each}"
        elif (needs_events or is_older) and each.at_ns >= restart_ns:
            doubts[each.property] = f"something looks wrong, but a restore of the store may explain it: {each}"
        else:
            violations.append(each)
    return _verdict(violations, doubts | _unchecked(run, rows, elected), gaps, tuple(_limits(run, rows, elected)))


def _verdict(
    violations: list[RaftViolation], doubts: Mapping[str, str], gaps: list[str], limits: tuple[str, ...]
) -> RaftVerdict:
    """`violations` are in order of time, and `doubts` are by property."""
    by_property = {name: [each for each in violations if each.property == name] for name in PROPERTIES}
    properties = {
        name: Judgement.ILLEGAL if found else Judgement.UNKNOWN if gaps or name in doubts else Judgement.OK
        for name, found in by_property.items()
    }
    listed = [each for found in by_property.values() for each in found[:VIOLATIONS_MAX]]
    firsts = sorted((found[0] for found in by_property.values() if found), key=attrgetter("at_ns"))
    open_doubts = dict.fromkeys(doubt for name, doubt in doubts.items() if not by_property[name])
    return RaftVerdict(
        judgement=Judgement.ILLEGAL if violations else Judgement.UNKNOWN if gaps or doubts else Judgement.OK,
        reasons=(*map(str, firsts), *gaps, *open_doubts),
        violations=tuple(sorted(listed, key=attrgetter("at_ns"))),
        properties=properties,
        limits=limits,
    )


# -- the facts ---------------------------------------------------------------------------------------------------------


class _Rows(NamedTuple):
    """Rows of `logs` in order of time, as an array for each column. pandas would take most of a small run's time."""

    at_ns: Any
    cluster: Any
    member: Any
    first: Any
    last: Any
    term: Any
    current_term: Any
    leader_term: Any
    """`current_term` if the member leads, and otherwise `NONE`."""
    committed: Any
    """The last of the row's entries that its member knew to be committed; `NONE` if it says nothing about that."""
    is_listing: Any
    is_appended: Any
    is_truncated: Any

    def where(self, selection: Any) -> _Rows:
        return _Rows(*(column[selection] for column in self))


class _Leadership(NamedTuple):
    """A member was seen to lead a term."""

    at_ns: int
    term: int
    member: int


def _is_older(run: Run) -> bool:
    """Whether the rows of `logs` lack the columns `current_term`, `is_leader` and `cluster`."""
    return bool(run.meta.get("format", RUN_FORMAT) < MESSAGES_SINCE_FORMAT)


def _log_rows(run: Run) -> _Rows:
    logs = run.logs

    def numbers(name: str) -> Any:
        return logs[name].to_numpy("int64", na_value=NONE)

    at_ns, member, first, last = map(numbers, ("t_change", "member", "first_index", "last_index"))
    term, is_listing = numbers("term"), rows_with(logs, "kind", "listed")
    committed = np.where(rows_with(logs, "kind", "committed"), last, NONE)
    # Rows of the kind "held" follow their listing, and have its time. One step can list the log twice.
    commit_index = numbers("commit_index")
    listed: dict[tuple[int, int], int] = {}
    for row in np.flatnonzero(rows_with(logs, "kind", "listed", "held")):
        if is_listing[row]:
            listed[member[row], at_ns[row]] = commit_index[row]
        else:
            committed[row] = min(last[row], listed.get((member[row], at_ns[row]), NONE))
    committed[(committed < first) | (term == NONE)] = NONE
    if _is_older(run):
        current_term = leader_term = _inferred_leader_terms(member, term, numbers("decided_by") != NONE)
    else:
        current_term = numbers("current_term")
        leader_term = np.where(logs["is_leader"].to_numpy(bool, na_value=False), current_term, NONE)
    return _Rows(
        at_ns=at_ns,
        cluster=pd.factorize(logs["cluster"])[0],
        member=member,
        first=first,
        last=last,
        term=term,
        current_term=current_term,
        leader_term=leader_term,
        committed=committed,
        is_listing=is_listing,
        is_appended=rows_with(logs, "kind", "appended"),
        is_truncated=rows_with(logs, "kind", "truncated"),
    )


def _inferred_leader_terms(members: Any, terms: Any, is_decided: Any) -> Any:
    """Returns the term that each row's member leads in a run of format 15 to 17, as far as the rows prove it.

    Only a leader's commit has `decided_by`, and it ends with an entry of the leader's term, which is the highest in
    the member's rows so far. The member has led from its first row with that term until its last such commit.
    """
    leader_terms = np.full(len(members), NONE)
    for member in np.unique(members):
        own = np.flatnonzero(members == member)
        highest = np.maximum.accumulate(terms[own])
        last_commits = dict(zip(highest[is_decided[own]].tolist(), np.flatnonzero(is_decided[own]), strict=True))
        for term, position in last_commits.items():
            leader_terms[own[highest.searchsorted(term) : position + 1]] = term
    return leader_terms


def _elected(run: Run, rows: _Rows) -> list[_Leadership]:
    """Returns the elections in `events`. An event names no cluster, so a run of several has only those in `logs`."""
    if len(np.unique(rows.cluster)) > 1:
        return []
    return [
        _Leadership(at_ns, details["term"], member)
        for at_ns, member, details in events_of(run, "leader")
        if member is not None and isinstance(details.get("term"), int)
    ]


def _first_restart_ns(run: Run, *, has_gaps: bool) -> float:
    """Returns the time before which the store was certainly not restored: a restore starts new processes."""
    if run.meta.get("simulated"):
        return np.inf
    if has_gaps or trimmed_until_ns(run, "events") is not None:
        return -np.inf
    return min((each.at_ns for each in events_of(run, "state") if each.at_ns > 0), default=np.inf)


def _offices(rows: _Rows) -> Iterator[_Rows]:
    """Yields the rows of each member for each term that it has led, by term."""
    led = rows.where(rows.leader_term != NONE)
    led = led.where(np.lexsort((led.member, led.leader_term)))
    starts = np.flatnonzero((np.diff(led.leader_term, prepend=NONE) != 0) | (np.diff(led.member, prepend=NONE) != 0))
    for start, end in zip(starts, [*starts[1:], len(led.member)], strict=False):
        yield led.where(slice(start, end))


def _leadership(office: _Rows) -> _Leadership:
    return _Leadership(int(office.at_ns[0]), int(office.leader_term[0]), int(office.member[0]))


# -- the properties ----------------------------------------------------------------------------------------------------


def _search(
    rows: _Rows, elected: list[_Leadership], *, is_inferred: bool, is_in_order: bool
) -> list[tuple[RaftViolation, bool]]:
    """Returns the violations by time, each with whether only `events` show it."""
    found = []
    for cluster in np.unique(rows.cluster) if len(rows.cluster) else [NONE]:
        history = rows.where(rows.cluster == cluster)
        offices = list(_offices(history))
        in_logs = [] if is_inferred else [_leadership(office) for office in offices]
        proven_terms = {each.term for each in _second_leaders(in_logs)}
        found += [(each, each.term not in proven_terms) for each in _second_leaders([*in_logs, *elected])]
        dropped = (each for office in offices for each in _dropped_entries(office, is_in_order=is_in_order))
        incomplete = islice(_incomplete_leaders(history, offices), VIOLATIONS_MAX)  # each takes a pass over the commits
        found += [(each, False) for each in (*dropped, *incomplete, *_different_commits(history))]
    return sorted(found, key=lambda pair: pair[0].at_ns)


def _violation(
    name: str, what: str, at_ns: int, *members: int, term: int | None = None, index: int | None = None
) -> RaftViolation:
    text = f"{name} is violated at {at_ns / 1e9:,.3f} s: {what}"
    return RaftViolation(property=name, members=members, term=term, index=index, at_ns=at_ns, text=text)


def _second_leaders(leaderships: list[_Leadership]) -> Iterator[RaftViolation]:
    """ "At most one leader can be elected in a given term" (Raft Figure 3)."""
    by_term: dict[int, dict[int, int]] = {}
    for at_ns, term, member in sorted(leaderships):
        by_term.setdefault(term, {}).setdefault(member, at_ns)
    for term, since_ns in by_term.items():
        if len(since_ns) > 1:
            *others, last = since_ns
            what = f"members {', '.join(map(str, others))} and {last} led term {term}"
            yield _violation(ELECTION_SAFETY, what, list(since_ns.values())[1], *since_ns, term=term)


def _dropped_entries(office: _Rows, *, is_in_order: bool) -> Iterator[RaftViolation]:
    """ "A leader never overwrites or deletes entries in its log" (Raft Figure 3). Yields the first drop, if any."""
    # The index from which on a row's member did not have the entries that it had before.
    new_from = np.where(office.is_listing, office.last + 1, office.first)
    is_drop = office.is_truncated.copy()
    if is_in_order:
        reached = np.maximum.accumulate(np.where(office.is_listing | office.is_appended, office.last, 0))
        is_drop[1:] |= (office.is_listing | office.is_appended)[1:] & (new_from[1:] <= reached[:-1])
    for row in np.flatnonzero(is_drop)[:1]:
        _, term, member = _leadership(office)
        index = int(new_from[row])
        what = f"member {member} dropped its entries from index {index:,} on, while it led term {term}"
        yield _violation(APPEND_ONLY, what, int(office.at_ns[row]), member, term=term, index=index)


def _incomplete_leaders(rows: _Rows, offices: list[_Rows]) -> Iterator[RaftViolation]:
    """ "If a log entry is committed in a given term, then that entry will be present in the logs of the leaders for all
    higher-numbered terms" (Raft Figure 3).

    The committer's term counts, and neither the entry's term nor the time: with delayed votes, a correct leader of term
    2 can take office after term 3 has committed. By Log Matching, a log with the highest such entry has them all.
    """
    commits = rows.where((rows.committed != NONE) & (rows.current_term != NONE))
    by_term = commits.where(np.argsort(commits.current_term, kind="stable"))
    highest = _highest_so_far(by_term.committed)
    for office in offices:
        leader = _leadership(office)
        count = by_term.current_term.searchsorted(leader.term)
        if not count or not _shows_lack(office, by_term.where(highest[count - 1])).any():
            continue
        commit = _first_lacked(office, commits.where(commits.current_term < leader.term))
        member, index = int(commit.member), int(commit.committed)
        what = (
            f"member {leader.member} led term {leader.term} without the entry of term {commit.term} at index "
            f"{index:,}, which member {member} committed in term {commit.current_term}"
        )
        at_ns = int(max(office.at_ns[_shows_lack(office, commit).argmax()], commit.at_ns))
        yield _violation(COMPLETENESS, what, at_ns, leader.member, member, term=leader.term, index=index)


def _first_lacked(office: _Rows, commits: _Rows) -> _Rows:
    """Returns the earliest of these commits that the leader lacks. It lacks one with the highest index."""
    rising = np.unique(_highest_so_far(commits.committed))
    position = bisect_left(rising, True, key=lambda row: bool(_shows_lack(office, commits.where(row)).any()))
    if position < len(rising):
        return commits.where(rising[position])
    # Members have committed different entries at the highest index.
    rivals = (commits.where(row) for row in np.flatnonzero(commits.committed == commits.committed.max()))
    return next(each for each in rivals if _shows_lack(office, each).any())


def _shows_lack(office: _Rows, commit: _Rows) -> Any:
    """Returns, for each of the leader's rows, whether it proves that the leader lacks the last entry of `commit`.

    An entry that the leader has compacted into its snapshot never counts as lacking.
    """
    ends_before = office.is_listing & (office.last < commit.committed)
    has_another = (office.term != NONE) & (office.term != commit.term) & (office.last >= commit.committed)
    is_own = office.term == office.leader_term  # no entry of an earlier term follows
    return ends_before | ((office.first <= commit.committed) & (has_another | is_own))


def _highest_so_far(values: Any) -> Any:
    """Returns, for each position, the first position of the highest value up to there."""
    is_higher = np.diff(np.maximum.accumulate(values), prepend=NONE) > 0
    return np.maximum.accumulate(np.where(is_higher, np.arange(len(values)), 0))


def _different_commits(rows: _Rows) -> Iterator[RaftViolation]:
    """ "If a server has applied a log entry at a given index to its state machine, no other server will ever apply a
    different log entry for the same index" (Raft Figure 3). A member applies what it has committed.

    In order of first indexes, each range is compared with the earlier range that reaches furthest. If any two ranges
    disagree, so does such a pair. Yields the earliest pair for each two terms.
    """
    commits = rows.where(rows.committed != NONE)
    commits = commits.where(np.argsort(commits.first, kind="stable"))
    furthest = _highest_so_far(commits.committed)[:-1]
    overlaps = commits.first[1:] <= commits.committed[furthest]
    disagree = np.flatnonzero(overlaps & (commits.term[1:] != commits.term[furthest]))
    ones, others = furthest[disagree], disagree + 1
    seen = set()
    for pair in np.argsort(np.maximum(commits.at_ns[ones], commits.at_ns[others]), kind="stable"):
        early, late = sorted((ones[pair], others[pair]), key=lambda row: commits.at_ns[row])
        if (terms := frozenset((commits.term[early], commits.term[late]))) in seen:
            continue
        seen.add(terms)
        index, members = int(commits.first[others[pair]]), (int(commits.member[early]), int(commits.member[late]))
        what = (
            f"member {members[0]} committed an entry of term {commits.term[early]} at index {index:,}, and member "
            f"{members[1]} one of term {commits.term[late]}"
        )
        yield _violation(STATE_MACHINE_SAFETY, what, int(commits.at_ns[late]), *members, index=index)


# -- what was not checked ----------------------------------------------------------------------------------------------


def _unchecked(run: Run, rows: _Rows, elected: list[_Leadership]) -> dict[str, str]:
    """Returns, for each property that the run has no rows for, the reason."""
    is_led, is_committed = rows.leader_term != NONE, rows.committed != NONE
    needs = {
        ELECTION_SAFETY: (bool(elected) or (is_led.any() and not _is_older(run)), "a leader"),
        APPEND_ONLY: (is_led.any(), "a leader's log"),
        COMPLETENESS: (is_led.any() and is_committed.any(), "a leader's log, or none of a commit"),
        STATE_MACHINE_SAFETY: (is_committed.any(), "a commit"),
    }
    reasons = {
        name: f"{name} was not checked: the run has no row of {what}"
        for name, (has_rows, what) in needs.items()
        if not has_rows
    }
    if run.meta.get("format", RUN_FORMAT) < PARTS_SINCE_FORMAT:
        why = "only election safety can be checked: release 2.3 and earlier did not record the members' logs"
        reasons |= dict.fromkeys(reasons.keys() - {ELECTION_SAFETY}, why)
    return reasons


def _limits(run: Run, rows: _Rows, elected: list[_Leadership]) -> Iterator[str]:
    for frame in ("events", "logs"):
        if (until_ns := trimmed_until_ns(run, frame)) is not None:
            yield f"The check of {frame} begins at {until_ns / 1e9:,.1f} s: the older rows were deleted."
    with_logs = set(np.unique(rows.leader_term).tolist())
    if len(rows.member) and (terms := {each.term for each in elected if each.at_ns >= 0} - with_logs):
        yield f"The leader's log was not checked in {counted(len(terms), 'term')}, for which it has no rows."
    if (count := len(np.unique(rows.cluster))) > 1:
        yield f"The store was restored or recovered, so its {count} clusters were checked separately."
    may_have_deaths = len(run.faults) > 0 or any(each.at_ns > 0 for each in events_of(run, "state"))
    if may_have_deaths and not run.meta.get("simulated"):
        yield "The last half second of a member that was killed may have no rows, and is then not checked."
