"""A peer's threading tools, tested with real threads.

`Daemon` is a named thread that reports its failure. `PendingReplies` lets threads wait for numbered answers. `Inbox`
runs jobs on the engine one at a time, in the submitting thread if the engine is free.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future

import pytest

from raft_actors.errors import DaemonFailed
from raft_actors.peer.effect_runner import PendingReplies
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.work_queues import Daemon, Inbox

LONG_S = 10.0


def no_failure(name: str, failure: BaseException) -> None:
    raise AssertionError(f"{name} failed: {failure}")


class TestDaemon:
    def test_a_daemon_has_its_name_and_ends_on_stop(self) -> None:
        names = []

        def body(stop: threading.Event) -> None:
            names.append(threading.current_thread().name)
            stop.wait(LONG_S)

        daemon = Daemon("heartbeats", body, no_failure)
        daemon.start()
        daemon.stop(LONG_S)
        assert names == ["heartbeats"]
        assert "heartbeats" not in {thread.name for thread in threading.enumerate()}

    def test_an_exception_is_reported_at_once_and_raised_by_stop(self) -> None:
        told: Future[tuple[str, BaseException]] = Future()

        def body(stop: threading.Event) -> None:
            raise ValueError("the disk is round")

        daemon = Daemon("disk", body, lambda name, failure: told.set_result((name, failure)))
        daemon.start()
        name, failure = told.result(LONG_S)
        assert name == "disk"
        for _ in range(2):
            with pytest.raises(DaemonFailed, match="disk: ValueError: the disk is round") as raised:
                daemon.stop(LONG_S)
            assert raised.value.__cause__ is failure

    def test_a_hanging_daemon_is_reported_by_name(self) -> None:
        let_go = threading.Event()
        daemon = Daemon("apply command", lambda stop: assert_true(let_go.wait(LONG_S)), no_failure)
        daemon.start()
        with pytest.raises(DaemonFailed, match=r"apply command: did not end within 0.0 s"):
            daemon.stop(0.0)
        let_go.set()
        daemon.stop(LONG_S)

    def test_an_unstarted_daemon_can_be_stopped(self) -> None:
        Daemon("engine", lambda stop: None, no_failure).stop(0.0)

    def test_a_daemon_can_stop_itself(self) -> None:
        ended = threading.Event()

        def body(stop: threading.Event) -> None:
            daemon.stop(LONG_S)
            assert stop.is_set()
            ended.set()

        daemon = Daemon("engine", body, no_failure)
        daemon.start()
        assert ended.wait(LONG_S)
        daemon.stop(LONG_S)


def assert_true(value: bool) -> None:
    assert value


class TestPendingReplies:
    def test_a_number_gets_its_value(self) -> None:
        waiting = PendingReplies()
        first, second = waiting.begin(), waiting.begin()
        waiting.resolve(second[0], "second")
        waiting.resolve(first[0], "first")
        assert (waiting.wait(*first, 0), waiting.wait(*second, 0)) == ("first", "second")

    def test_without_a_value_the_wait_ends_at_its_timeout(self) -> None:
        waiting = PendingReplies()
        number, mailbox = waiting.begin()
        assert waiting.wait(number, mailbox, 0) is None
        waiting.resolve(number, "late")
        assert mailbox.empty()

    def test_a_second_value_is_dropped(self) -> None:
        waiting = PendingReplies()
        number, mailbox = waiting.begin()
        waiting.resolve(number, "first")
        waiting.resolve(number, "second")
        assert waiting.wait(number, mailbox, 0) == "first"

    def test_an_overdue_number_is_returned_once_even_if_nobody_waits(self) -> None:
        waiting = PendingReplies()
        number, mailbox = waiting.begin(deadline_ms=100)
        waiting.begin(deadline_ms=200)
        assert waiting.wait(number, mailbox, 0) is None
        assert waiting.take_overdue(99) == []
        assert waiting.take_overdue(100) == [number]
        assert waiting.take_overdue(100) == []

    def test_has_deadlines_is_set_only_while_there_is_a_deadline(self) -> None:
        waiting = PendingReplies()
        waiting.begin()
        assert not waiting.has_deadlines.is_set()
        waiting.begin(deadline_ms=100)
        waiting.take_overdue(99)
        assert waiting.has_deadlines.is_set()
        waiting.take_overdue(100)
        assert not waiting.has_deadlines.is_set()

    def test_an_answered_number_is_not_overdue(self) -> None:
        waiting = PendingReplies()
        number, _ = waiting.begin(deadline_ms=100)
        waiting.resolve(number, "in time")
        assert waiting.take_overdue(200) == []

    def test_end_all_answers_current_and_later_waiters_with_none(self) -> None:
        waiting = PendingReplies()
        before = waiting.begin(deadline_ms=100)
        waiting.end_all()
        after = waiting.begin()
        assert before[1].get(0) is None
        assert after[1].get(0) is None
        assert waiting.take_overdue(10**9) == []


class TestInbox:
    def test_jobs_are_done_in_the_order_in_which_they_were_put(self) -> None:
        inbox, _ = an_inbox()
        order: list[int] = []
        for number in range(3):
            inbox.put(lambda engine, number=number: order.append(number))  # type: ignore[misc]
        assert len(inbox) == 3
        inbox.put_and_work(lambda engine: order.append(3))
        assert order == [0, 1, 2, 3]
        assert len(inbox) == 0

    def test_the_submitting_thread_runs_its_job_if_the_engine_is_free(self) -> None:
        inbox, _ = an_inbox()
        done_by: list[threading.Thread] = []
        inbox.put_and_work(lambda engine: done_by.append(threading.current_thread()))
        assert done_by == [threading.current_thread()]

    def test_put_wakes_the_waiting_engine_thread(self) -> None:
        inbox, _ = an_inbox()
        done: list[int] = []

        def own() -> None:
            inbox.wait(LONG_S)
            inbox.work(LONG_S, last_job=lambda engine: done.append(2))

        owner = threading.Thread(target=own)
        owner.start()
        inbox.put(lambda engine: done.append(1))
        owner.join(LONG_S)
        assert done == [1, 2]

    def test_a_job_submitted_during_another_job_runs_afterwards(self) -> None:
        inbox, _ = an_inbox()
        begun, may_end, order = threading.Event(), threading.Event(), list[int]()

        def slow(engine: PeerEngine) -> None:
            begun.set()
            assert may_end.wait(LONG_S)
            order.append(1)

        first = threading.Thread(target=inbox.put_and_work, args=(slow,))
        first.start()
        assert begun.wait(LONG_S)
        inbox.put_and_work(lambda engine: order.append(2))  # returns at once
        assert order == []
        may_end.set()
        first.join(LONG_S)
        assert order == [1]
        inbox.wait(LONG_S)  # it has been woken, or this takes too long
        inbox.work(LONG_S, last_job=lambda engine: order.append(3))
        assert order == [1, 2, 3]

    def test_a_callers_follow_up_replaces_the_default_follow_up(self) -> None:
        done: list[str] = []
        inbox = Inbox(lambda failure: None, lambda: done.append("wakes the disk"))
        inbox.put_and_work(lambda engine: None, lambda: done.append("writes"))
        inbox.put_and_work(lambda engine: None)
        inbox.work(0.0, last_job=lambda engine: None)
        assert done == ["writes", "wakes the disk", "wakes the disk"]

    def test_a_submitting_thread_runs_only_the_jobs_already_queued(self) -> None:
        inbox, _ = an_inbox()
        done: list[int] = []

        def another(engine: PeerEngine) -> None:
            done.append(len(done))
            inbox.put(another)

        inbox.put_and_work(another)
        assert done == [0]

    def test_jobs_from_many_threads_never_overlap_and_all_run(self) -> None:
        inbox, _ = an_inbox()
        at_work, done, stop = list[int](), list[int](), threading.Event()

        def job(engine: PeerEngine) -> None:
            at_work.append(1)
            assert len(at_work) == 1, "two at a time"
            done.append(1)
            at_work.pop()

        def own() -> None:
            while not stop.is_set() or len(inbox):
                inbox.wait(0.01)
                inbox.work(LONG_S, last_job=lambda engine: None)

        def bring(put: Callable[[Callable[[PeerEngine], None]], None]) -> None:
            for _ in range(300):
                put(job)

        owner = threading.Thread(target=own)
        owner.start()
        givers = [threading.Thread(target=bring, args=(put,)) for put in (inbox.put, inbox.put_and_work) * 3]
        for giver in givers:
            giver.start()
        for giver in givers:
            giver.join(LONG_S)
        stop.set()
        owner.join(LONG_S)
        assert len(done) == 6 * 300

    def test_a_failing_job_is_reported_and_no_later_job_runs(self) -> None:
        inbox, failures = an_inbox()

        def broken(engine: PeerEngine) -> None:
            raise AssertionError("two leaders in a term")

        done: list[int] = []
        inbox.put_and_work(broken)
        inbox.put_and_work(lambda engine: done.append(1))
        inbox.work(0.0, last_job=lambda engine: done.append(2))
        assert [str(failure) for failure in failures] == ["two leaders in a term"]
        assert done == []
        assert len(inbox) == 0

    def test_no_job_runs_after_close(self) -> None:
        inbox, _ = an_inbox()
        done: list[int] = []
        inbox.close(0.0)
        inbox.put(lambda engine: done.append(1))
        inbox.put_and_work(lambda engine: done.append(2))
        assert done == []
        assert len(inbox) == 0

    def test_nothing_is_done_before_there_is_an_engine(self) -> None:
        inbox = Inbox(lambda failure: None)
        done: list[int] = []
        inbox.put_and_work(lambda engine: done.append(1))
        assert done == []
        inbox.begin(object.__new__(PeerEngine))
        inbox.put_and_work(lambda engine: done.append(2))
        assert done == [1, 2]


def an_inbox() -> tuple[Inbox, list[BaseException]]:
    failures: list[BaseException] = []
    inbox = Inbox(failures.append)
    inbox.begin(object.__new__(PeerEngine))
    return inbox, failures
