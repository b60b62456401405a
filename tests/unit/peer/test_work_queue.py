"""`WorkQueue` runs jobs in order, one at a time, in a daemon thread.

With `direct=True` the calling thread runs the job itself, if no other work is waiting.
"""

from __future__ import annotations

import threading

from raft_actors.peer.work_queues import Inbox, WorkQueue

LONG_S = 10.0


class Failures:
    """Records each reported failure with the daemon's name."""

    def __init__(self) -> None:
        self.told: list[tuple[str, BaseException]] = []

    def __call__(self, name: str, failure: BaseException) -> None:
        self.told.append((name, failure))


def make_queue(inbox: Inbox | None = None) -> tuple[WorkQueue, Failures]:
    failures = Failures()
    return WorkQueue("apply command", inbox or Inbox(lambda failure: None), failures), failures


class TestWhichThreadRunsAJob:
    def test_the_caller_runs_a_direct_job_if_nothing_is_waiting(self) -> None:
        work_queue, _ = make_queue()
        done: list[threading.Thread] = []
        work_queue.put(lambda: done.append(threading.current_thread()), direct=True)
        assert done == [threading.current_thread()]

    def test_other_jobs_are_left_to_the_daemon(self) -> None:
        work_queue, _ = make_queue()
        done: list[int] = []
        work_queue.put(lambda: done.append(1))
        assert done == [], "nobody runs the daemon here"

    def test_a_direct_job_is_left_to_the_daemon_if_the_inbox_has_work(self) -> None:
        inbox = Inbox(lambda failure: None)
        inbox.put(lambda engine: None)
        work_queue, _ = make_queue(inbox)
        done: list[int] = []
        work_queue.put(lambda: done.append(1), direct=True)
        assert done == []

    def test_a_job_never_overtakes_one_that_the_daemon_has(self) -> None:
        work_queue, _ = make_queue()
        done: list[int] = []
        begun, may_end, stop = threading.Event(), threading.Event(), threading.Event()

        def slow() -> None:
            begun.set()
            assert may_end.wait(LONG_S)
            done.append(1)

        daemon = threading.Thread(target=work_queue.run, args=(stop,))
        daemon.start()
        work_queue.put(slow)
        assert begun.wait(LONG_S)
        both = threading.Event()
        work_queue.put(lambda: (done.append(2), both.set()), direct=True)
        assert done == [], "the first one is still being done, although the queue was empty"
        may_end.set()
        assert both.wait(LONG_S)
        stop.set()
        work_queue.wake()
        daemon.join(LONG_S)
        assert done == [1, 2]


class TestFailure:
    def test_a_failed_direct_job_is_reported_under_the_daemons_name(self) -> None:
        work_queue, failures = make_queue()
        failure = ValueError("no route")

        def fail() -> None:
            raise failure

        work_queue.put(fail, direct=True)
        assert failures.told == [("apply command", failure)]
