"""What becomes of a call that may have run before, and what a call reports if it can neither commit nor run again."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls.decision import RecordLoss, RejectCall, ReplayRecord, RunMethod, decide
from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.settings import Method

COMMITS_OF_A_RUN = [(), ("committed",), ("in doubt",), ("committed", "in doubt")]


def test_the_error_of_a_call_reflects_the_commits_of_all_its_runs() -> None:
    for runs in itertools.product(COMMITS_OF_A_RUN, repeat=3):
        call = ActorCall("Account.deposit")
        for number, commits in enumerate(runs):
            call = call.next_run() if number else call
            assert call.earlier_runs.exist == (number > 0)
            for commit in commits:
                (call.note_committed if commit == "committed" else call.note_in_doubt)()
            assert call.commit.is_in_doubt == ("in doubt" in commits), "the outcome of a kv.atomic block depends on it"
        error, all_commits = call.error(), sum(runs, ())
        if "committed" in all_commits:
            assert isinstance(error, kv.Interrupted), runs
        else:
            assert isinstance(error, kv.Conflict), runs
            assert error.outcome == ("unknown" if all_commits else "not_done"), runs
        assert call.next_run().earlier_runs.may_have_part == bool(all_commits), runs


@pytest.mark.parametrize(
    ("options", "record", "loss", "expected"),
    [
        ({}, None, None, RunMethod),
        ({}, None, "expired", RejectCall),
        ({"once_by": "order"}, None, "expired", RejectCall),  # a deletion may have removed its record
        ({"is_generator": True}, None, "deleted", RejectCall),
        ({"is_generator": True, "repeats_items": True}, None, "deleted", RunMethod),
        ({}, RecordedEnding("returned"), "expired", ReplayRecord),
        ({}, RecordedEnding("partial"), None, ReplayRecord),
        ({"is_resumable": True}, RecordedEnding("partial"), None, RunMethod),
        ({"is_resumable": True}, RecordedEnding("returned"), None, ReplayRecord),
        ({}, RecordedEnding("raised"), None, ReplayRecord),
        ({}, RecordedEnding("raised", was_raised=True), None, RunMethod),
        ({"once_by": "order"}, RecordedEnding("raised", was_raised=True), None, ReplayRecord),
    ],
)
def test_the_record_decides_whether_a_call_runs(
    options: dict[str, Any], record: RecordedEnding | None, loss: RecordLoss, expected: type
) -> None:
    method = Method(name="deposit", function=print, is_async=False, **options)
    call = ActorCall("Account.deposit", "id", "fingerprint" if method.once_by else None, method)
    assert type(decide(call, record, loss, has_arguments=True)) is expected
    without_arguments = RejectCall if expected is RunMethod else expected
    assert type(decide(call, record, loss, has_arguments=False)) is without_arguments
