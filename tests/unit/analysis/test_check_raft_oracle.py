"""`check_raft` agrees with the simulator's own checks on cores with planted bugs, and missing rows do not fool it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raft_actors import analysis
from raft_actors.core import election, following
from raft_actors.core.effects import Effect
from raft_actors.core.following import handle_append_entries
from raft_actors.core.messages import AppendEntries, Envelope
from raft_actors.core.persistence import commit, truncate_log
from raft_actors.core.rules import Rules
from raft_actors.core.state import Leading, State
from raft_actors.core.types import LogIndex
from tests.simulation.figure_3 import judge

pytestmark = pytest.mark.long

SEEDS = range(8)
FRAMES = ("events", "logs")


def drops_uncommitted(state: State, leading: Leading, now_ms: int, out: list[Effect]) -> None:
    """A check of the quorum that gives up the uncommitted entries, in place of the leadership."""
    if state.log.last.index > state.commit_index and now_ms - leading.since_ms > 100:
        truncate_log(state, first := LogIndex(state.commit_index + 1), out)
        for progress in leading.progress.values():
            progress.match_index = min(progress.match_index, state.commit_index)
            progress.probe(first)


def drops_last(state: State, leading: Leading, now_ms: int, out: list[Effect]) -> None:
    """Likewise, for only the newest entry, and only if no follower has acknowledged it."""
    last = state.log.last.index
    if last > max(state.commit_index, *(each.match_index for each in leading.progress.values())):
        truncate_log(state, last, out)
        for progress in leading.progress.values():
            progress.probe(min(last, progress.next_index))


def commits_own_end(state: State, index: LogIndex, out: list[Effect]) -> None:
    commit(state, state.log.last.index, out)


def commits_unverified(state: State, envelope: Envelope, request: AppendEntries, now_ms: int, out: list[Effect]) -> Any:
    """Takes the leader's commit index even for entries that the request has not shown to be the leader's."""
    reply = handle_append_entries(state, envelope, request, now_ms, out)
    commit(state, min(request.leader_commit, state.log.last.index), out)
    return reply


MUTANTS = {
    "one vote elects": ("election safety", Rules, "election_quorum", lambda self, voters: 1),
    "two of five elect": ("election safety", Rules, "election_quorum", lambda self, voters: 2),
    "a leader gives up its entries": ("leader append-only", election, "check_quorum", drops_uncommitted),
    "a leader takes its last entry back": ("leader append-only", election, "check_quorum", drops_last),
    "any log wins a vote": ("leader completeness", Rules, "is_up_to_date", lambda self, candidate, voter: True),
    "the leader commits alone": ("leader completeness", Rules, "commit_quorum", lambda self, voters: 1),
    "two of five commit": ("leader completeness", Rules, "commit_quorum", lambda self, voters: 2),
    "a follower commits all that it has": ("leader completeness", following, "commit", commits_own_end),
    "a follower commits unverified": ("state machine safety", following, "handle_append_entries", commits_unverified),
}


@pytest.mark.slow(except_cases=3)
@pytest.mark.parametrize(("violated", "owner", "name", "bug"), MUTANTS.values(), ids=MUTANTS)
def test_both_find_a_bug_at_the_same_moment(
    violated: str, owner: Any, name: str, bug: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, bug)
    for verdicts in map(judge, SEEDS):
        assert verdicts.agree, (verdicts.oracle, verdicts.at_s, verdicts.verdict.violations)
        if verdicts.oracle == violated:
            return
    pytest.fail(f"no seed has violated {violated}")


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("seed", [1, 2])
def test_a_correct_run_has_no_violation_whichever_rows_are_missing(seed: int) -> None:
    oracle, _, run, verdict = judge(seed)
    assert (oracle, bool(verdict)) == (None, True)
    assert (run.logs["kind"] == "truncated").any()
    assert analysis.check_raft(replace(run, meta=run.meta | {"format": 17}))  # so the leaders' terms are inferred
    for draw in range(40):
        share = (0.1, 0.5, 0.9, 0.98)[draw % 4]
        frames = {name: getattr(run, name).sample(frac=share, random_state=draw).sort_index() for name in FRAMES}
        uncounted = {"rows": run.meta["rows"] | {name: len(frame) for name, frame in frames.items()}}
        for meta in ({}, uncounted, {"format": 17}):
            assert not analysis.check_raft(replace(run, meta=run.meta | meta, **frames)).violations


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("run_format", [17, 18])
def test_a_correct_run_has_no_violation_wherever_a_members_rows_end(run_format: int) -> None:
    """As on Ray after a kill, the run does not know of the loss, and the two frames end at different times."""
    run = judge(1).run
    meta = run.meta | {"format": run_format, "simulated": False}
    for member, at_ns in run.logs.loc[run.logs["kind"] == "truncated", ["member", "t_change"]].to_numpy():
        for events_ns, logs_ns in ((at_ns, run.meta["t_end"]), (run.meta["t_end"], at_ns - 1), (at_ns, at_ns)):
            events = run.events[(run.events["member"] != member) | (run.events["t_event"] <= events_ns)]
            logs = run.logs[(run.logs["member"] != member) | (run.logs["t_change"] <= logs_ns)]
            rows = {"rows": {"events": len(events), "logs": len(logs)}}
            assert analysis.check_raft(replace(run, meta=meta | rows, events=events, logs=logs))
