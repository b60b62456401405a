"""Reconstructs each member's timeline from a recorded run: when it was leader, follower, down, paused and so on.

analysis/plots/figures.py draws these spans. For `explain`, this file also finds the times without a leader.

Roles come from the member's own events. But a member that is killed or paused records no event, so "down" and "paused"
come from the injected faults. After a death that was not injected, the member is down from its last event or sample.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Any, Final, NamedTuple

import numpy as np

from raft_actors.analysis.frames import detail, events_of
from raft_actors.analysis.run import Run, cached, trimmed_until_ns
from raft_actors.analysis.stats.faults import KILLS, hits_peer, new_leaders
from raft_actors.analysis.stats.gaps import NEVER, end_of
from raft_actors.analysis.stats.member_changes import VACANT, removal_after, slot_changes
from raft_actors.analysis.stats.replication import TOGETHER_NS
from raft_actors.recording.member_rows import SAMPLE_INTERVAL_S

ABSENT: Final = ("down", "paused")
SILENT_NS: Final = 3_000_000_000
"""Each member is sampled twice a second, less often while another one does not answer. A longer silence is absence."""


class RolePeriod(NamedTuple):
    """A time in one state; ns since the run's start."""

    begin: int
    end: int
    state: str
    """A role, "learner", "not a member", or one of `ABSENT`."""
    term: int | None = None


@cached
def spans_of(run: Run, member: int, t_end: int) -> list[RolePeriod]:
    """Returns the member's states in order, from its first event until `t_end`."""
    faults = run.faults[(run.faults["target"] == member) & hits_peer(run.faults)]
    kills = faults.loc[faults["kind"].isin(KILLS), "t_start"].tolist()
    changes = [*_changes(run, member, kills), (t_end, "", None)]
    plain = [RolePeriod(begin, end, state, term) for (begin, state, term), (end, _, _) in pairwise(changes)]
    spans = [span for span in plain if span.begin < span.end]
    changed = [each for each in slot_changes(run) if each.slot == member]
    standings = [(0, each.was) for each in changed[:1]] + [(each.at_ns, each.now) for each in changed]
    for (begin, standing), (end, _) in pairwise([*standings, (t_end, None)]):
        if standing != "voter":
            _overlay(spans, RolePeriod(begin, end, "not a member" if standing in VACANT else "learner"))
        if standing == "learner":  # it is down only after a kill, and not while it waits to be invited
            for killed in (each for each in plain if each.begin in kills and begin <= each.begin < end):
                _overlay(spans, killed._replace(end=min(killed.end, end)))
    pauses = faults[faults["kind"] == "pause"]
    for begin, end in zip(pauses["t_start"], pauses["t_end"].fillna(t_end), strict=True):
        _overlay(spans, RolePeriod(begin, removal_after(run, member, begin, end), "paused"))
    return spans


def _overlay(spans: list[RolePeriod], new: RolePeriod) -> None:
    """Cuts the time of `new` out of the spans that it meets, and puts `new` in its place."""
    begin, end = new.begin, new.end
    met = slice(bisect_right(spans, begin, key=attrgetter("end")), bisect_left(spans, end, key=attrgetter("begin")))
    before = [span._replace(end=begin) for span in spans[met][:1]]
    after = [span._replace(begin=end) for span in spans[met][-1:]]
    spans[met] = [span for span in (*before, new, *after) if span.begin < span.end]


def leaderless_spans(run: Run) -> tuple[Any, Any]:
    """Returns the begins and the ends of the times in which `events` and `samples` show no living leader.

    Its election and each sample until it steps down are a leader's *signs of life*. It is missing from a sign to the
    next if that is another election, if another member was sampled twice in between, or after a long silence.
    """
    sampled_ns, sampled = run.samples["t_sample"].to_numpy("int64"), run.samples["member"].to_numpy("int64")
    elected_ns, winners = new_leaders(run)
    if not len(sampled_ns) or trimmed_until_ns(run, "events") is not None:
        return np.empty(0), np.empty(0)
    changes = [each for kind in ("role", "state") for each in events_of(run, kind)]
    signs = [sampled_ns[:1], elected_ns[elected_ns > sampled_ns[0]]]
    for member in np.unique(winners):
        # The member leads if the latest election is its own, and is later than its latest loss of a role.
        lost_ns = np.sort([-NEVER, *(at for at, who, of in changes if who == member and of.get("role") != "leader")])
        own_ns = sampled_ns[(sampled == member) & (sampled_ns > elected_ns[0])]
        latest = elected_ns.searchsorted(own_ns) - 1
        is_in_office = elected_ns[latest] >= lost_ns[lost_ns.searchsorted(own_ns) - 1]
        signs.append(own_ns[(winners[latest] == member) & is_in_office])
    begins_ns = np.unique(np.concatenate(signs))
    ends_ns = np.append(begins_ns[1:], max(begins_ns[-1], end_of(run.ops).max()))
    is_missing = np.isin(ends_ns, elected_ns) | (ends_ns - begins_ns > SILENT_NS)
    for times_ns in (sampled_ns[sampled == member] for member in np.unique(sampled)):
        is_missing |= times_ns.searchsorted(ends_ns - TOGETHER_NS) - times_ns.searchsorted(begins_ns + TOGETHER_NS) > 1
    is_missing[-1] |= ends_ns[-1] - begins_ns[-1] > 2e9 * SAMPLE_INTERVAL_S  # no later sign proves that it lived
    return begins_ns[is_missing], ends_ns[is_missing]


def _changes(run: Run, member: int, kills: list[int]) -> Iterator[tuple[int, str, int | None]]:
    """Yields (time, `RolePeriod.state`, term) for each change in the member's timeline, in order.

    It reads the member's events and the injected `kills` as rows in order of time. A row has either a new state of the
    peer, or a new role and term:

        row                           the member is from then on
        the peer is "running"         "follower". If it was up already, it is first "down" from when it was last seen
        a kill, another peer state    "down"
        a role                        in that role. But after a kill, roles are ignored until the next peer state
    """
    events = run.events[(run.events["member"] == member) & run.events["kind"].isin(["role", "state"])]
    sampled = run.samples.loc[run.samples["member"] == member, "t_sample"]
    rows = zip(events["t_event"], *(detail(events, name) for name in ("state", "role", "term")), strict=True)
    is_up = False  # whether the timeline so far ends with a role, and not with "down"
    is_killed = False  # whether the latest peer state is "killed"
    last_row_ns = 0
    kill_rows = ((at_ns, "killed", None, None) for at_ns in kills)
    for at_ns, peer_state, role, term in sorted([*rows, *kill_rows], key=lambda row: row[0]):
        if peer_state == "running" and is_up:  # a new process: the one before died after it was last seen
            last_sample = sampled[sampled < at_ns].tail(1)  # empty if there is no earlier sample
            last_seen_ns = max([last_row_ns, *last_sample])
            yield last_seen_ns, "down", None
        if peer_state is not None:
            is_up, is_killed = peer_state == "running", peer_state == "killed"
            yield at_ns, "follower" if is_up else "down", None
        elif not is_killed:
            # A kill is stamped before its signal is sent, so the dying process may still record a role. That role is
            # ignored, because it would show a dead member as up.
            is_up = True
            yield at_ns, str(role), term
        last_row_ns = at_ns
    # A member whose samples end long before those of the others has died, and has not come back.
    if is_up and len(sampled) and run.samples["t_sample"].max() - max(last_row_ns, sampled.max()) > SILENT_NS:
        yield max(last_row_ns, sampled.max()), "down", None
