"""Tracks exceptions that keep recurring in the background retry loops of an actor, so that users get to see them.

A loop that survives every exception can hide one forever. So each such loop records its exceptions here, and the
process reports those that repeat in its answer to `status`. From there they reach `start`, `status` and `doctor`.

For example, a server fails three times in a row to attach to its peer. `Failures.repeated` then returns "its server
cannot attach: <the exception>", until an attempt succeeds. The text before the colon is the argument `activity`.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raft_actors.errors import RaftActorsError

LOG: Final = logging.getLogger("raft_actors")

REPEATS_MIN: Final = 3
"""How many failures in a row make an activity worth reporting. Fewer may only mean that another process restarted."""
FORGET_S: Final = 90.0
"""Seconds without a further exception, beyond the duration of one attempt, after which an activity is considered
healthy. No loop pauses this long."""
SUCCESSOR_S: Final = 5.0
"""The `grace_s` for failures that are normal while a process replaces another: the old process still holds a file lock
or a socket address, or the new process is not listening yet."""


def describe(failure: BaseException) -> str:
    """Returns the exception in one line. Our own errors are sentences that need no type prefix."""
    text = " ".join(str(failure).split())
    return text if isinstance(failure, RaftActorsError) else f"{type(failure).__name__}: {text}".removesuffix(": ")


def last_line(failure: object) -> str:
    """The last line of a failure of Ray's, without the traceback in front."""
    return str(failure).strip().rpartition("\n")[2]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Streak:
    """One activity's exceptions since its last success."""

    sentence: str
    count: int
    first_s: float
    last_s: float
    grace_s: float
    forgotten_s: float
    """When the streak ends, unless there is a further exception."""


class Failures:
    """The failing activities of one process. Any thread may call any method.

    An activity is a fixed phrase, such as "its server cannot attach", so their number is bounded.
    """

    def __init__(self, subject: str = "", clock_s: Callable[[], float] = time.monotonic) -> None:
        """`subject` begins each log line, as in "store=jobs member=0"."""
        self._subject = subject
        self._clock_s = clock_s
        self._streaks: dict[str, _Streak] = {}
        self._lock = threading.Lock()
        self.count = 0
        """Exceptions so far. It distinguishes an ongoing failure from one whose cause was just fixed."""

    def record(self, activity: str, failure: BaseException, *, grace_s: float = 0.0, took_s: float = 0.0) -> None:
        """Counts one more exception of `activity`, and logs it unless it equals the one before.

        grace_s: the exception is expected for this many seconds, and is neither logged nor reported before.
        took_s: how long the attempt ran. The next one may need as long to fail.
        """
        sentence, now_s = f"{activity}: {describe(failure)}", self._clock_s()
        with self._lock:
            self.count += 1
            before = self._streaks.get(activity)
            if before is not None and now_s > before.forgotten_s:
                before = None
            count, first_s = (1, now_s) if before is None else (before.count + 1, before.first_s)
            self._streaks[activity] = _Streak(
                sentence=sentence,
                count=count,
                first_s=first_s,
                last_s=now_s,
                grace_s=grace_s,
                forgotten_s=now_s + FORGET_S + took_s,
            )
        was_logged = before is not None and before.sentence == sentence and before.last_s - first_s >= grace_s
        if now_s - first_s >= grace_s and not was_logged:
            is_foreseen = grace_s or isinstance(failure, RaftActorsError)  # such a failure needs no traceback
            LOG.warning("%s %s", self._subject, sentence, exc_info=None if is_foreseen else failure)

    def clear(self, activity: str) -> None:
        """Notes that `activity` has succeeded."""
        if activity in self._streaks:
            with self._lock:
                self._streaks.pop(activity, None)

    @contextmanager
    def attempt(self, activity: str) -> Iterator[None]:
        """One attempt at `activity`: records and swallows its exception, or notes its success."""
        try:
            yield
        except Exception as failure:
            self.record(activity, failure)
        else:
            self.clear(activity)

    def repeated(self, only: str | None = None) -> str | None:
        """Returns the newest exception of each activity that keeps failing, or of `only` this one; else None."""
        now_s = self._clock_s()
        with self._lock:
            streaks = [streak for activity, streak in self._streaks.items() if only in (None, activity)]
        sentences = (
            streak.sentence
            for streak in streaks
            if streak.count >= REPEATS_MIN
            and streak.last_s - streak.first_s >= streak.grace_s
            and now_s <= streak.forgotten_s
        )
        return "; ".join(sentences) or None
