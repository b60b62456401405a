"""Tells what happened in a run, a sentence for each event. The replay lists these, and steps from one to the next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

import pandas as pd

from raft_actors.analysis.checker.raft import RaftViolation
from raft_actors.analysis.frames import events_of
from raft_actors.analysis.player.faults import ShownFault
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.roles import ABSENT, RolePeriod

BALLOTS: Final = {"PreVote": "pre-vote", "RequestVote": "vote"}
STANDINGS: Final = {
    "down": "is down",
    "paused": "is paused",
    "learner": "is a learner, which does not vote",
    "not a member": "is not in the group",
}
"""What to say when a member enters a state that is not a role."""


class Sentence(NamedTuple):
    at_ns: int
    topic: str
    """One of "fault", "role", "reply", "log" and "violation"."""
    text: str


def of_faults(faults: Iterable[ShownFault]) -> Iterator[Sentence]:
    """Faults that begin or end in the same microsecond share a sentence."""
    together: defaultdict[tuple[int, str], list[tuple[int, str]]] = defaultdict(list)
    for start, end, name, _ in faults:
        together[start // 1000, "Injected"].append((start, name))
        if end > start:
            together[end // 1000, "Ended"].append((end, name))
    for (_, verb), changes in together.items():
        times_ns, names = zip(*changes, strict=True)
        yield Sentence(min(times_ns), "fault", f"{verb}: {'; '.join(names)}.")


def of_states(member: int, spans: Sequence[RolePeriod]) -> Iterator[Sentence]:
    """Tells the changes of a member's state for which it records no role."""
    for before, span in pairwise(spans):
        if span.state in STANDINGS and span.state != before.state:
            yield Sentence(span.begin, "role", f"Member {member} {STANDINGS[span.state]}.")
        elif before.state in ABSENT and span.state != before.state:
            deed = "starts again, with only what is on its disk" if before.state == "down" else "runs again"
            yield Sentence(span.begin, "role", f"Member {member} {deed}.")


def of_roles(run: Run) -> Iterator[Sentence]:
    for at_ns, member, details in events_of(run, "role"):
        yield Sentence(at_ns, "role", f"Member {member} {_change_of_role(details)}.")


def _change_of_role(details: Mapping[str, Any]) -> str:
    role, term, leader, why = map(details.get, ("role", "term", "leader", "why"))
    reason = f" ({why})" if why else ""
    match role:
        case "leader":
            return f"is elected leader of term {term}"
        case "candidate" if why == "a majority would vote for us":
            return f"has enough pre-votes, and is a candidate for term {term}"
        case "candidate":
            return f"is a candidate for term {term}{reason}"
        case "pre_candidate":
            return f"asks for pre-votes{reason}"
        case _ if leader is not None:
            return f"follows member {leader} in term {term}"
        case _ if why == f"term {term}":
            return f"learns of term {term}, and waits for its leader"
        case _:
            return f"is a follower without a leader in term {term}{reason}"


def of_replies(messages: pd.DataFrame) -> Iterator[Sentence]:
    """Tells each answer to a request for a vote, and each other rejection."""
    columns = ["t_sent", "kind", "src", "dst", "accepted"]
    for at_ns, kind, src, dst, accepted in messages[columns].dropna().itertuples(index=False):
        if kind in BALLOTS:
            verb = "grants" if accepted else "refuses"
            yield Sentence(at_ns, "reply", f"Member {src} {verb} member {dst} its {BALLOTS[kind]}.")
        elif not accepted:
            yield Sentence(at_ns, "reply", f"Member {src} rejects the {kind} of member {dst}.")


def of_logs(rows: pd.DataFrame) -> Iterator[Sentence]:
    """Tells the rows of `run.logs`, except for syncs and listings."""
    columns = ["t_change", "member", "kind", "first_index", "last_index", "term"]
    for at_ns, member, kind, first, last, term in rows[columns].astype(object).itertuples(index=False):
        match kind:
            case "appended":
                deed = f"appends {_entries(first, last)} of term {term}"
            case "committed":
                deed = f"raises its commit index to {last}"
            case "truncated":
                deed = f"drops {_entries(first, last)}"
            case "compacted":
                deed = f"has a snapshot up to entry {last}"
            case _:
                continue
        yield Sentence(at_ns, "log", f"Member {member} {deed}.")


def of_violation(violation: RaftViolation) -> Sentence:
    return Sentence(violation.at_ns, "violation", f"{violation.text[0].upper()}{violation.text[1:]}.")


def _entries(first: int, last: int) -> str:
    return f"entry {first}" if first == last else f"entries {first} to {last}"
