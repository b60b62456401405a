"""Deadlines for calls that need Ray's head (the GCS), which Ray lets hang for a minute while the head is lost.

With these deadlines, a public call such as `kv.connect` raises `HeadUnreachable` instead. actors.py wraps Ray's calls
in them.

A public call opens a *scope* with its timeout. In a scope, a request to the head runs in a thread, and the caller waits
for it, and for actors, in short slices. Between slices it sends a *probe*, the cheapest request there is. It gives up
only while that probe is unanswered, so a slow request is never taken for a lost head.

For example, the head is lost, and a call has a timeout of 10 s. The first probe leaves after 0.1 s, and stays
unanswered: the head is *silent*. After 5 s of silence a warning is logged, and at the timeout the call raises. With a
timeout of 0.5 s, the call raises after `SILENCE_S_MIN`. With one of an hour, it raises after `SILENCE_S_MAX`.

`Head` sends the probes and runs the requests. `ask_head` makes one request, and `slices` splits any other wait.

Outside a scope, a request runs in the calling thread. Members and the keeper have no caller, and wait for the head.

How long connected clients work without the head (`make campaign NAME=netns-head`; Ray 2.61, three hosts in network
namespaces):

    the head is    a connected client works for
    killed         61 s, or 120 s with RAY_gcs_rpc_server_reconnect_timeout_s=120 on every machine and driver
    frozen         122 s
    cut off        72 s, or 122 s without gRPC keepalives; a cut of 20 s needs no restart

A cut-off head declares the other nodes dead after 50 to 65 s, and they exit even if the link returns. Worker nodes can
survive a restart of the head with `RAY_gcs_storage=rocksdb`, and `RAY_gcs_storage_path` on a volume (alpha in Ray
2.60). The members then continue, but no automatic test covers that.

Ray does not print an uncaught `HeadUnreachable` while it waits for the head, so a program should catch and print it. A
driver's exit takes seconds with a dead head, and about a minute with a frozen one.

An abandoned request may take effect when the head is back. So each call reads before it changes anything, and its
outcome is `unknown` from the first change on. Members and the keeper never abandon a request, which could create a
member after a shutdown.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raft_actors.common.process import in_thread
from raft_actors.errors import HeadUnreachable, Outcome, UnsupportedEnvironment
from raft_actors.network.disconnecting import IN_USE

LOG: Final = logging.getLogger(__name__)

SILENCE_S_MIN: Final = 2.0
"""A head that is silent for less than this is only busy, however short the caller's timeout."""
SILENCE_S: Final = 5.0
"""Seconds without an answer from the head after which a call that has no timeout fails."""
SILENCE_S_MAX: Final = 30.0
"""Seconds without an answer after which every call fails. After 60 s, Ray itself would end the process."""
POLL_S: Final = 0.1
PROBE_INTERVAL_S: Final = 0.25
STALLED_S: Final = 0.3
"""If the head answers a probe that was sent this long after a request, the request is waiting for something else than
the head (see `ask_head`)."""
REQUESTS_MAX: Final = 16
"""Requests in flight, and so threads, of one process. Ray cannot cancel a request: an abandoned one keeps its slot."""


class Head:
    """The head of one Ray connection, as this process sees it. Thread-safe."""

    def __init__(self, probe: Callable[[], object], is_connected: Callable[[], bool]) -> None:
        """`probe` returns when the head has answered. `is_connected`: whether the connection still exists."""
        self._request_probe = probe
        self._is_connected = is_connected
        self._slots = threading.BoundedSemaphore(REQUESTS_MAX)
        self._lock = threading.RLock()  # reentrant: a signal handler or a `__del__` may make a public call
        self._probe: tuple[float, Future[Any]] = -math.inf, Future()
        """When the latest probe was sent, and the future of its answer. At most one probe is in flight. The initial
        value stands for a probe that was answered long ago."""
        self._probe[1].set_result(None)
        self._warned_of: Future[Any] | None = None
        """The probe whose silence was last logged, so that one silence causes one warning."""

    @property
    def silent_s(self) -> float:
        """Seconds for which the latest probe has been unanswered. Never blocks."""
        sent_s, answer = self._probe
        return 0.0 if answer.done() else time.monotonic() - sent_s

    def has_answered_since(self, since_s: float) -> bool:
        """Whether the latest probe was sent after this monotonic time, and is answered."""
        sent_s, answer = self._probe
        return sent_s >= since_s and answer.done()

    def probe(self) -> None:
        """Sends a probe, unless one is in flight or was sent just now. Raises `UnsupportedEnvironment`."""
        self._require_connection()
        with self._lock:
            sent_s, answer = self._probe
            if answer.done() and time.monotonic() - sent_s >= PROBE_INTERVAL_S:
                self._probe = time.monotonic(), in_thread("raft-head-probe", partial(self.run, self._request_probe))

    def notice_silence(self, seconds: float) -> bool:
        """Returns whether the probe has been unanswered for this long. If so, logs a warning, once for each probe.

        An exception alone might go unseen: without its head, Ray keeps Python from printing an exception that ends the
        program.
        """
        answer = self._probe[1]
        # The extra wait is for a process that was stopped or starved itself: the answer may be there, and unread.
        if self.silent_s < seconds or wait([answer], POLL_S).done:
            return False
        if self._warned_of is not answer:
            self._warned_of = answer
            LOG.warning(
                "Ray's head has not answered for %.0f s: check the head node and the network to it", self.silent_s
            )
        return True

    def begin[T](self, request: Callable[[], T]) -> Future[T] | None:
        """Runs the request in a thread; None if no slot is free within `POLL_S`."""
        if not self._slots.acquire(timeout=POLL_S):
            return None
        try:
            answer = in_thread("raft-head-request", partial(self.run, request))
        except BaseException:
            self._slots.release()
            raise
        answer.add_done_callback(lambda _: self._slots.release())
        return answer

    @IN_USE
    def run[T](self, request: Callable[[], T]) -> T:
        """Runs the request in this thread. Raises `UnsupportedEnvironment`."""
        self._require_connection()
        return request()

    def error(self, outcome: Outcome, silent_s: float = 0.0) -> HeadUnreachable:
        """Returns the error for the present silence, or for `silent_s` if that is longer."""
        effect = "nothing happened" if outcome == "not_done" else "so the call may have taken effect, or may yet"
        advice = "call again" if outcome == "not_done" else "check whether it took effect before you call again"
        return HeadUnreachable(
            f"Ray's head has not answered for {max(silent_s, self.silent_s):.0f} s, {effect}: check the head node and "
            f"the network to it. When `ray status` answers, {advice}",
            outcome=outcome,
        )

    def _require_connection(self) -> None:
        if not self._is_connected():  # a request would make Ray start a new cluster on this machine
            raise UnsupportedEnvironment("this process left Ray during the call: call ray.init() and try again")


# -- scopes -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Scope:
    """The limits of one public call."""

    head: Head
    deadline_s: float
    """When the call's timeout passes, on the monotonic clock; infinite without a timeout."""
    silence_s: float
    """The silence that ends the call before its deadline. After the deadline, `SILENCE_S_MIN` does."""
    changed: threading.Event = field(default_factory=threading.Event)
    """Set once the public call has begun to change something. Nested scopes share it."""

    @property
    def outcome(self) -> Outcome:
        return "unknown" if self.changed.is_set() else "not_done"


_scope: ContextVar[_Scope | None] = ContextVar("head scope", default=None)


@contextmanager
def scope(head: Head, timeout_s: float | None, silence_s: float | None) -> Iterator[None]:
    """Opens a scope; `actors.head_timeout` explains the arguments."""
    outer = _scope.get() or _Scope(head, math.inf, SILENCE_S)
    deadline_s = outer.deadline_s if timeout_s is None else min(outer.deadline_s, time.monotonic() + timeout_s)
    if silence_s is None:
        silence_s = outer.silence_s if timeout_s is None else SILENCE_S_MAX
    silence_s = min(max(silence_s, SILENCE_S_MIN), SILENCE_S_MAX)
    with _scope.set(_Scope(head, deadline_s, silence_s, outer.changed)):
        yield


def note_change() -> None:
    """Call this before a step that changes something. From then on `HeadUnreachable` has the outcome "unknown"."""
    if (present := _scope.get()) is not None:
        present.changed.set()


def check_head() -> None:
    """Call this in every round of a wait. Raises `HeadUnreachable` if the head has been silent for the scope's
    limit."""
    if (present := _scope.get()) is not None:
        present.head.probe()
        limit_s = SILENCE_S_MIN if time.monotonic() >= present.deadline_s else present.silence_s
        warn_after_s = min(limit_s, SILENCE_S)
        if present.head.notice_silence(warn_after_s) and present.head.silent_s >= limit_s:
            raise present.head.error(present.outcome)


def slices(timeout_s: float) -> Iterator[float]:
    """Splits a wait into the timeouts of shorter ones, and runs `check_head` after each of them."""
    if _scope.get() is None:
        yield timeout_s
        return
    until_s = time.monotonic() + timeout_s
    while True:
        yield max(0.0, min(POLL_S, until_s - time.monotonic()))
        check_head()
        if time.monotonic() >= until_s:
            return


def ask_head[T](request: Callable[[], T], *, once: bool = False) -> T:
    """Returns the result of a call to Ray that may need its head. Raises what it raises, and `HeadUnreachable`.

    once: the request changes something, so it must not run twice. An abandoned request runs on when the head is back.

    In a scope, the request runs in another thread, and the wait for it ends in one of four ways:

    1. The request ends: its result is returned.
    2. The head answers probes, but the request is stuck or has got no thread: the request runs in the calling thread.
       With `once`, that is allowed only if no other thread has begun the request.
    3. The head stays silent for the scope's limit: `check_head` raises.
    4. A request with `once` is still running after 60 s: this raises too, with the outcome "unknown".
    """
    present = _scope.get()
    if present is None:
        return request()
    began_s = time.monotonic()
    answer: Future[T] | None = None  # None until the request has got a thread
    while True:
        if answer is None:
            answer = present.head.begin(request)
            if answer is not None and once:
                note_change()
        if answer is not None:
            with suppress(TimeoutError):
                answer.exception(POLL_S)  # only waits
            if answer.done():
                return answer.result()
        # Ending 2. Ray holds a lock while it unpickles a task's arguments or imports its module, and a look-up needs
        # that lock. If this thread is the holder, no other thread can complete the request.
        may_run_here = answer is None or not once
        if present.head.has_answered_since(began_s + STALLED_S) and may_run_here:
            if once:
                note_change()
            return present.head.run(request)
        check_head()
        if once and (waited_s := time.monotonic() - began_s) > 2 * SILENCE_S_MAX:  # Ray's own limit for a request
            raise present.head.error(present.outcome, waited_s)
