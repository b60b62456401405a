"""`ClientSession` numbers a client's batches, so that the group applies each once (see application/sessions.py).

`cut()` makes the next batch. Its `opens` is the log index with which the session opens, and its `acked_below` says that
no lower sequence number will be retried. A *barrier write* is an empty batch that only delivers `acked_below`.
"""

from __future__ import annotations

import pytest

from raft_actors.client.operation import ClientSession
from tests.support.application.builders import client


def session() -> ClientSession:
    return ClientSession(client("c"), opens=7)


class TestOpens:
    def test_opens_is_sent_with_every_batch_until_the_first_answer(self) -> None:
        given = session()
        assert [given.cut([b""]).opens for _ in range(2)] == [7, 7]
        given.answered()
        assert given.cut([b""]).opens is None

    def test_opens_is_the_first_index_learned(self) -> None:
        given = ClientSession(client("c"))
        given.learn(3)
        given.learn(9)
        assert given.cut([b""]).opens == 3

    def test_opens_can_be_reset_only_while_no_batch_is_unfinished(self) -> None:
        given = session()
        given.end(given.cut([b""]).sequence)
        given.answered()
        given.reset()
        given.learn(9)
        batch = given.cut([b""])
        assert (batch.opens, batch.acked_below) == (9, batch.sequence)
        with pytest.raises(AssertionError, match="with two indexes"):
            given.reset()

    def test_no_batch_can_be_cut_before_an_index_is_learned(self) -> None:
        with pytest.raises(AssertionError, match="before an applied index is known"):
            ClientSession(client("c")).cut([b""])


class TestAckedBelow:
    def test_acked_below_stays_at_the_oldest_unfinished_batch(self) -> None:
        given = session()
        first, second, _ = (given.cut([b""]).sequence for _ in range(3))
        given.end(second)
        assert given.cut([b""]).acked_below == first
        given.end(first)
        assert given.cut([b""]).acked_below == second + 1

    def test_commands_are_unacknowledged_until_all_earlier_batches_finish(self) -> None:
        given = session()
        first, second = given.cut([b""] * 5).sequence, given.cut([b""] * 3).sequence
        given.end(second)
        assert given.unacknowledged_count == 8, "the results of the second are kept as long as the first is unfinished"
        given.end(first)
        assert given.unacknowledged_count == 0


class TestBarrierWrite:
    def test_a_barrier_is_owed_for_an_abandoned_batch_that_may_still_apply(self) -> None:
        given = session()
        given.end(given.cut([b""]).sequence)
        assert not given.owes_barrier_write
        given.end(given.cut([b""]).sequence, needs_barrier_write=True)
        assert given.owes_barrier_write

    def test_the_barrier_waits_for_older_unfinished_batches(self) -> None:
        given = session()
        first, second = given.cut([b""]).sequence, given.cut([b""]).sequence
        given.end(second, needs_barrier_write=True)
        assert not given.owes_barrier_write, "`acked_below` cannot pass it yet"
        given.end(first)
        assert given.owes_barrier_write

    def test_a_later_batch_replaces_the_barrier_once_the_group_confirms_it(self) -> None:
        given = session()
        given.end(given.cut([b""]).sequence, needs_barrier_write=True)
        later = given.cut([b""])
        assert not given.owes_barrier_write
        given.end(later.sequence)
        assert given.owes_barrier_write, "it ended, but the group may not have heard of it"
        given.confirm_acked(later.acked_below)
        assert not given.owes_barrier_write

    def test_a_barrier_is_owed_when_the_group_keeps_too_many_results(self) -> None:
        given = session()
        given.end(given.cut([b""]).sequence)
        given.acknowledge()
        assert given.owes_barrier_write

    def test_a_barrier_that_frees_results_does_not_wait_for_a_later_barrier(self) -> None:
        given = session()
        done, rejected, given_up = (given.cut([b""]).sequence for _ in range(3))
        given.end(given_up, needs_barrier_write=True)
        given.end(done)
        given.acknowledge()
        assert given.owes_barrier_write, "else the one that was rejected is so for ever"
        given.confirm_acked(rejected)
        assert not given.owes_barrier_write
        given.end(rejected)
        assert given.owes_barrier_write
