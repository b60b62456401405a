"""When a learner has caught up well enough to become a voter (dissertation §4.2.1). Safety does not depend on it.

If the majority needs a new voter, writes wait until it has what it lacks. That takes as long as the bytes take, however
many entries hold them. So a learner may lack only a small *allowance* of committed bytes.

Under a steady load, a learner always lacks what is on its way, which may be more than any fixed allowance. So the
leader counts rounds, as in the dissertation: a round ends when the learner holds what was committed at its start. While
the lag shrinks, waiting pays. If it has not shrunk in three rounds, the allowance is twice their smallest lag.

For example, a learner lacks 30 MB, and clients write half as fast as it stores. Its lag halves with each round, and it
is promoted at 256 KiB. If clients write as fast as it stores, its lag stays, and it is promoted with 30 MB. Writes may
then wait once, for about one round; otherwise a busy group could never replace a member.
"""

from __future__ import annotations

from typing import Final

from raft_actors.core.progress import Progress
from raft_actors.core.state import State
from raft_actors.core.types import LogIndex

ROUNDS: Final = 3
ROUND_MS_MAX: Final = 30_000
"""A longer round raises no allowance, because writes might then wait as long."""


def is_promotable(state: State, progress: Progress, now_ms: int) -> bool:
    """Whether the member answers, and has confirmed that it lags by at most its allowance. A probed member's position
    is unconfirmed: it may be new, or restarted."""
    needs_no_snapshot = progress.match_index >= state.log.base.index
    is_near = needs_no_snapshot and _lag_bytes(state, progress) <= allowance_bytes(state, progress)
    return is_near and not progress.probing and not progress.is_silent(state.settings, now_ms)


def allowance_bytes(state: State, progress: Progress) -> int:
    """Returns by how much this member may lag when it is promoted."""
    lags = progress.round_lags_bytes
    has_stopped_gaining = len(lags) > ROUNDS and lags[-1] >= lags[0]
    return max(state.settings.promotion_lag_bytes, 2 * min(lags) if has_stopped_gaining else 0)


def count_round(state: State, progress: Progress, match_index: LogIndex, now_ms: int) -> None:
    """Begin a learner's next round if this acknowledgement ends one. Call it before `progress` has the new match: the
    lag is largest then, so the allowance also covers the time between two acknowledgements."""
    if match_index < progress.round_end_index or state.configurations.in_force.is_voter(progress.directory_id):
        return
    if now_ms - progress.round_began_ms > ROUND_MS_MAX:
        progress.round_lags_bytes = ()
    if match_index >= state.log.base.index:  # otherwise it needs a snapshot, whose size is unknown
        progress.round_lags_bytes = (*progress.round_lags_bytes[-ROUNDS:], _lag_bytes(state, progress))
    progress.round_end_index, progress.round_began_ms = state.commit_index, now_ms


def _lag_bytes(state: State, progress: Progress) -> int:
    """Returns the size of the log's committed entries that the member lacks."""
    log, last = state.log, state.log.last.index
    return max(0, log.size_of_last(last - progress.match_index) - log.size_of_last(last - state.commit_index))
