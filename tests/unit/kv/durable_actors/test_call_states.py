"""A call that can neither be committed nor run again reports what the store may hold of it, over all its runs."""

from __future__ import annotations

import itertools

from raft_actors import kv
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall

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
