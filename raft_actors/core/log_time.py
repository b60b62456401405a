"""Log time: the replicated clock by which leases, TTLs and client sessions expire.

The leader stamps each entry with log time, in milliseconds, and the state machine reads no other clock, so all members
expire the same things at the same entry. If the group is down for a minute, log time almost stands still: clients could
not renew their leases in that minute, and must not lose them.

This file has the rules by which a leader advances the clock and followers remember it. The rules prevent two failures:
a lease that expires while its holder cannot renew it, and a dead holder's lease that never expires in an idle store.

- *Only the leader's clock advances log time.* The leader reads it at each heartbeat and each new entry. A follower
  counts nothing, so the time between its leader's last message and its own election is not counted.
- *A reported time is tied to an entry*, the receiver's last: it says how much time has passed since that entry was
  stamped. A new leader continues from that time if its last entry is unchanged, else from its last entry's stamp.
- *Time that is needed is logged.* While something is due, the leader of an idle store appends an empty entry every
  `KEPT_MS`: the next leader may have heard nothing from it, and then knows only the log. (Time stands still only if
  every leadership is shorter than that, and each new leader heard nothing from its predecessor.) An orderly shutdown
  logs the time once more (server/actor.py).
- *A gap between two clock readings counts for at most `election_timeout_ms_min`.* Four or more heartbeats fall in that
  time, so a longer gap means that the leader was paused or not serving. This covers a pause of the leader alone, of a
  single-member group, and of all members together: after such a pause the leader may process a majority's replies
  before it reads the clock, and nothing else shows that time was lost.
- *Time advances until `election_timeout_ms_min` after a majority last answered*, then stops until a majority answers
  again. That wait is never counted. (A leader that no majority answers for `check_quorum_ms` steps down.)
- *Time advances until `SERVED_MS` after the leader's server last showed that it takes commands*
  (peer/delivery/feed.py), for a renewal reaches the log only through that server. A server shows nothing while it is
  stopped, dead, detached, restoring, replaying the log, busy with one entry, or waiting for entries that hung disks do
  not commit. A new leader counts nothing until a heartbeat reports that its server takes commands, so elections among
  members without servers add no time. This wait is never counted either.
- *Time stands still while no majority has free space for a delete* (free_space.py): renewals are the next to be
  rejected.

So a stall of peers costs lease holders at most `election_timeout_ms_min` of their remaining time, and a stall of
servers at most `SERVED_MS` from the last such report. Lower caps would make log time lag only because the machine is
busy. Time that was not counted is never made up: every TTL, delay and refill is a lower limit in real time.

Between two entries, log time never advances more than real time. The invariant: a leader's log time exceeds its last
entry's stamp by at most the real time since that entry was stamped. This holds at the election, because the leader
continues from that stamp or from the report of another leader that kept the invariant; afterwards log time grows no
faster than real time. So each stamp exceeds the previous stamp by at most the real time between the two, and these
bounds add up along the log. A time not tied to an entry could come from a leader that lacks the receiver's last entry
and runs ahead of the leader that stamped it.
"""

from __future__ import annotations

from typing import Final

from raft_actors.core.free_space import is_out_of_space
from raft_actors.core.rules import commit_quorum_reached
from raft_actors.core.state import Leading, State, per_voter
from raft_actors.core.types import EntryId

KEPT_MS: Final = 2_000
"""Interval at which the leader of an idle store logs the time while something is due."""
SERVED_MS: Final = 1_000
"""How long a report that the leader's server takes commands keeps log time moving. An idle server is probed about twice
in that time. With slow heartbeats it is probed less often, so `election_timeout_ms_min` applies if that is longer."""


def hear_log_time(state: State, last: EntryId, log_time_ms: int) -> None:
    """Record the log time of a leader whose log holds `last`, our last entry. Messages may arrive out of order."""
    if last == state.log_time_at:
        state.log_time_ms = max(state.log_time_ms, log_time_ms)
    else:
        state.log_time_ms, state.log_time_at = log_time_ms, last


def begin_log_time(state: State) -> None:
    """Set the log time from which a new leader continues."""
    last = state.log.last
    known_ms = state.log_time_ms if state.log_time_at == last else 0
    state.log_time_ms, state.log_time_at = max(known_ms, state.log.last_stamp_ms), last


def count_log_time(state: State, leading: Leading, now_ms: int) -> None:
    """Advance log time by the part of the interval from the last clock reading to `now_ms` that counts.

    An event may have been queued before the last reading; it then adds no time.
    """
    if now_ms <= leading.counted_ms:
        return
    gap_max_ms = state.settings.election_timeout_ms_min
    answers_ms = per_voter(state, leading, now_ms, lambda progress: progress.last_answer_ms)
    answered_ms = commit_quorum_reached(state.rules, answers_ms)
    counts_until_ms = min(now_ms, answered_ms + gap_max_ms)
    served_until_ms = (
        leading.counted_ms if leading.served_ms is None else leading.served_ms + max(SERVED_MS, gap_max_ms)
    )
    counts_until_ms = min(counts_until_ms, served_until_ms)
    if is_out_of_space(state, leading, now_ms):
        counts_until_ms = leading.counted_ms
    state.log_time_ms += min(max(0, counts_until_ms - leading.counted_ms), gap_max_ms)
    leading.counted_ms = now_ms
