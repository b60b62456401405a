"""`DecodedFuture`, the client's future, must not deadlock or miss a wake-up.

It is tested with `concurrent.futures.wait` and with signal handlers. `at_each_line(action, call)` runs `action` between
the lines of `call`, as a signal handler or another thread could.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial

import pytest

from raft_actors.client.futures import Callbacks, DecodedFuture, _needs_lock
from tests.support.client.interrupts import LONG_S, at_each_line, client, submit
from tests.support.client.world import FakeServers


def pending() -> DecodedFuture[bytes]:
    return DecodedFuture(bytes, Callbacks("callbacks"))


class RendezvousLock:
    """A lock that provokes deadlocks: its first holder pauses until another thread wants it, or until a timeout."""

    def __init__(self) -> None:
        self._lock, self._came = threading.RLock(), [threading.Event(), threading.Event()]

    def acquire(self) -> None:
        first, second = self._came
        is_first = not first.is_set()
        (first if is_first else second).set()
        self._lock.acquire()
        if is_first:
            second.wait(0.5)

    def release(self) -> None:
        self._lock.release()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


def test_two_threads_can_wait_for_a_mix_of_client_and_standard_futures() -> None:
    """`concurrent.futures` locks futures in the order of their ids, so no two futures may share a lock."""
    # The two classes differ in size, so their addresses alternate only from one of the allocator's pools to the next.
    futures: list[Future[bytes]] = sorted([pending() if number % 2 else Future() for number in range(10_000)], key=id)
    below = next(each for each in futures if isinstance(each, DecodedFuture))
    common = next(each for each in futures[futures.index(below) :] if not isinstance(each, DecodedFuture))
    above = next(each for each in futures[futures.index(common) :] if isinstance(each, DecodedFuture))
    common._condition = RendezvousLock()  # type: ignore[assignment]
    threads = [
        threading.Thread(target=wait, args=(those,), kwargs={"timeout": 0}, daemon=True)
        for those in ([common, above], [below, common])
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(5.0)
    assert not any(thread.is_alive() for thread in threads)


def test_while_a_thread_waits_a_signal_handler_may_call_and_wait() -> None:
    """The handler's operation must finish, whichever line the waiting thread was interrupted at."""
    with client(FakeServers()) as given:

        def handler() -> None:
            try:
                submit(given, b"x", LONG_S).result(5.0)
            except TimeoutError:
                pytest.fail("the sender waits for the thread that waits for it")

        def give_up() -> None:
            with pytest.raises(TimeoutError):
                pending().result(0.01)

        assert at_each_line(handler, give_up) > 10


@pytest.mark.long
def test_a_result_delivered_at_any_line_of_a_wait_is_not_missed() -> None:
    lines: list[None] = []
    with pytest.raises(TimeoutError):
        at_each_line(lambda: lines.append(None), partial(pending().result, 0.01))
    assert len(lines) > 10
    for line in range(1, len(lines)):  # at the last line the timeout has already passed
        future = pending()
        at_each_line(partial(future.deliver, b"done"), partial(future.result, 0.2), only=line)
        assert future.result() == b"done"


def test_a_wait_that_begins_during_delivery_is_notified_once() -> None:
    """Otherwise `concurrent.futures.wait` would count the second notification for a future that still runs."""
    with ThreadPoolExecutor(1) as pool:
        looks = []
        for line in range(1, 20):
            ended, running = pending(), pending()

            def look(both: tuple[Future[bytes], ...] = (ended, running)) -> None:
                looks.append(pool.submit(wait, both, 5.0))
                time.sleep(0.01)

            count = at_each_line(look, partial(ended.deliver, b""), only=line)
            if line > count:
                break
            time.sleep(0.01)
            assert not looks[-1].done()
            running.deliver(b"")
            assert looks[-1].result(LONG_S).done == {ended, running}
            assert not {ended, running} & _needs_lock.keys(), "a future that has ended is kept"
        assert len(looks) > 5


@pytest.mark.long
def test_a_delivery_during_the_start_of_a_wait_is_seen() -> None:
    for line in range(1, 30):
        ended, running = pending(), pending()
        end = threading.Thread(target=ended.deliver, args=(b"",))

        def let_it_end(end: threading.Thread = end) -> None:
            end.start()
            end.join(0.01)  # it may wait for the lock that this thread holds

        count = at_each_line(let_it_end, lambda both=(ended, running): wait(both, 0.05), only=line)
        if line > count:
            break
        end.join()
        assert wait((ended, running), 0.0).done == {ended}
        running.deliver(b"")
        assert not {ended, running} & _needs_lock.keys(), "a future that has ended is kept"
    assert line > 10
