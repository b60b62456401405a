"""A slow query runs once, and a slow write takes one log entry, however often their client repeats them."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from raft_actors.cluster.caller.first_write import empty_write
from raft_actors.core.types import LogIndex
from raft_actors.protocol.client_messages import QUERY_ANSWER, Query, QueryDone, Unknown, decode_submit, encode_query
from raft_actors.server.reads import SLOW_ANSWER_BYTES_MAX, SLOW_ANSWERS_MAX, SLOW_QUERY_S, SlowAnswers
from raft_actors.server.slow_attempts import BATCHES_MAX, RESULT_BYTES_MAX, SLOW_US, SlowAttempts
from tests.support.server.builders import Journal, attempt, done
from tests.unit.server.running import LONG_MS, Pair, found, run_with_actor


def query(batch_number: int, client: bytes = b"a") -> Query:
    return Query(
        timeout_ms=LONG_MS, consistency="stale", requests=[b""], client_id=16 * client, batch_number=batch_number
    )


def answer(size_bytes: int = 0) -> QueryDone:
    return QueryDone(results=bytes(size_bytes), failed=(), applied_index=LogIndex(1))


@pytest.mark.usefixtures("context")
def test_only_a_repeat_of_the_same_batch_gets_the_earlier_answer() -> None:
    class Slow(Journal):
        run_count = 0

        def query(self, request: bytes) -> bytes:
            time.sleep(2 * SLOW_QUERY_S)
            self.run_count += 1
            return b"%d" % self.run_count

    async def scenario(pair: Pair) -> None:
        await pair.attached()
        queries = [query(1), query(1), query(2), query(1, b"b"), query(1), query(0), query(0)]
        answers = [QUERY_ANSWER.decode(await pair.actor.query(encode_query(each))) for each in queries]
        assert answers == [found(b"%d" % run, applied_index=0) for run in (1, 1, 2, 3, 1, 4, 5)]

    run_with_actor(scenario, Slow)


def test_quick_answers_and_failures_are_not_kept() -> None:
    answers = SlowAnswers()
    answers.note(query(1), answer(), SLOW_QUERY_S / 2)
    answers.note(query(1), Unknown(why=""), SLOW_QUERY_S)
    assert answers.get(query(1)) is None


@pytest.mark.parametrize(("size_bytes", "kept_count"), [(0, SLOW_ANSWERS_MAX), (SLOW_ANSWER_BYTES_MAX + 1, 1)])
def test_only_the_newest_answers_are_kept(size_bytes: int, kept_count: int) -> None:
    answers, numbers, slow = SlowAnswers(), range(1, 2 * SLOW_ANSWERS_MAX), answer(size_bytes)
    for number in numbers:
        answers.note(query(number), slow, SLOW_QUERY_S)
    assert [number for number in numbers if answers.get(query(number))] == list(numbers[-kept_count:])


SLOW_DONE = replace(done(b"1", 1), cluster_id=b"cluster", apply_us=SLOW_US)


def test_a_slow_writes_answer_is_only_for_the_same_bytes_in_the_same_cluster() -> None:
    attempts = SlowAttempts()
    attempts.note(attempt(1, b"slow"), SLOW_DONE)
    attempts.note(attempt(2, b"quick"), replace(SLOW_DONE, apply_us=SLOW_US - 1))
    assert attempts.get(attempt(1, b"slow", number=2), b"cluster") == SLOW_DONE
    assert attempts.get(attempt(1, b"slow", number=2), b"restored") is None
    assert attempts.get(attempt(1, b"other", number=2), b"cluster") is None
    assert attempts.get(attempt(2, b"quick", number=2), b"cluster") is None


def test_a_start_never_gets_the_answer_to_an_earlier_starts_write() -> None:
    """It would take that answer for proof that a majority commits now."""
    attempts = SlowAttempts()
    earlier, later = (decode_submit(empty_write(number))[0] for number in (1, 2))
    attempts.note(earlier, SLOW_DONE)
    assert attempts.get(later, b"cluster") is None


@pytest.mark.parametrize(("size_bytes", "kept_count"), [(0, BATCHES_MAX), (RESULT_BYTES_MAX // 2, 2)])
def test_only_the_newest_answers_to_writes_are_kept(size_bytes: int, kept_count: int) -> None:
    attempts, slow = SlowAttempts(), replace(SLOW_DONE, results=bytes(size_bytes))
    noted = [attempt(sequence) for sequence in range(1, kept_count + 3)]
    for each in noted:
        attempts.note(each, slow)
    assert [each for each in noted if attempts.get(each, b"cluster")] == noted[-kept_count:]
