"""`ClientSession` numbers a client's batches, so that the group applies each once (see server/sessions.py).

`new_batch()` makes the next batch. Its `opens` is the log index with which the session opens, and its `acked_below`
says that no lower sequence number will be retried. A *barrier write* is an empty batch that only delivers
`acked_below`.
"""

from __future__ import annotations

import pytest

from raft_actors.client.operation import ClientSession
from tests.support.server.builders import client


def new_session() -> ClientSession:
    return ClientSession(client("c"), opens=7)


class TestOpens:
    def test_opens_is_sent_with_every_batch_until_the_first_answer(self) -> None:
        session = new_session()
        assert [session.new_batch([b""]).opens for _ in range(2)] == [7, 7]
        session.answered()
        assert session.new_batch([b""]).opens is None

    def test_opens_is_the_first_index_learned(self) -> None:
        session = ClientSession(client("c"))
        session.learn(3)
        session.learn(9)
        assert session.new_batch([b""]).opens == 3

    def test_opens_can_be_reset_only_while_no_batch_is_unfinished(self) -> None:
        session = new_session()
        session.end(session.new_batch([b""]).sequence)
        session.answered()
        session.reset()
        session.learn(9)
        batch = session.new_batch([b""])
        assert (batch.opens, batch.acked_below) == (9, batch.sequence)
        with pytest.raises(AssertionError, match="with two indexes"):
            session.reset()

    def test_no_batch_can_be_cut_before_an_index_is_learned(self) -> None:
        with pytest.raises(AssertionError, match="before an applied index is known"):
            ClientSession(client("c")).new_batch([b""])


class TestAckedBelow:
    def test_acked_below_stays_at_the_oldest_unfinished_batch(self) -> None:
        session = new_session()
        first, second, _ = (session.new_batch([b""]).sequence for _ in range(3))
        session.end(second)
        assert session.new_batch([b""]).acked_below == first
        session.end(first)
        assert session.new_batch([b""]).acked_below == second + 1

    def test_commands_are_unacknowledged_until_all_earlier_batches_finish(self) -> None:
        session = new_session()
        first, second = session.new_batch([b""] * 5).sequence, session.new_batch([b""] * 3).sequence
        session.end(second)
        assert session.unacknowledged_count == 8, (
            "the results of the second are kept as long as the first is unfinished"
        )
        session.end(first)
        assert session.unacknowledged_count == 0


class TestBarrierWrite:
    def test_a_barrier_is_owed_for_an_abandoned_batch_that_may_still_apply(self) -> None:
        session = new_session()
        session.end(session.new_batch([b""]).sequence)
        assert not session.owes_barrier_write
        session.end(session.new_batch([b""]).sequence, needs_barrier_write=True)
        assert session.owes_barrier_write

    def test_the_barrier_waits_for_older_unfinished_batches(self) -> None:
        session = new_session()
        first, second = session.new_batch([b""]).sequence, session.new_batch([b""]).sequence
        session.end(second, needs_barrier_write=True)
        assert not session.owes_barrier_write, "`acked_below` cannot pass it yet"
        session.end(first)
        assert session.owes_barrier_write

    def test_a_later_batch_replaces_the_barrier_once_the_group_confirms_it(self) -> None:
        session = new_session()
        session.end(session.new_batch([b""]).sequence, needs_barrier_write=True)
        later = session.new_batch([b""])
        assert not session.owes_barrier_write
        session.end(later.sequence)
        assert session.owes_barrier_write, "it ended, but the group may not have heard of it"
        session.confirm_acked(later.acked_below)
        assert not session.owes_barrier_write

    def test_a_barrier_is_owed_when_the_group_keeps_too_many_results(self) -> None:
        session = new_session()
        session.end(session.new_batch([b""]).sequence)
        session.acknowledge()
        assert session.owes_barrier_write

    def test_a_barrier_that_frees_results_does_not_wait_for_a_later_barrier(self) -> None:
        session = new_session()
        done, rejected, given_up = (session.new_batch([b""]).sequence for _ in range(3))
        session.end(given_up, needs_barrier_write=True)
        session.end(done)
        session.acknowledge()
        assert session.owes_barrier_write, "otherwise the rejected batch could never be applied"
        session.confirm_acked(rejected)
        assert not session.owes_barrier_write
        session.end(rejected)
        assert session.owes_barrier_write
