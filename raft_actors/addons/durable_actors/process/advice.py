"""Logs the warnings and errors of a durable actor, and remembers them so that `raft-kv doctor` can repeat them.

For example, a method keeps all other calls waiting for 10 s. `warn_once` logs what to change in the class, once per
process however often the method runs. `log_error` and `warn_of_event` log something that has happened, such as lost
work, each time. All three add the text to `FOR_DOCTOR`, which a thread writes to the store (monitoring/notes.py).

A problem that `raft-kv doctor` can detect by itself, such as an outage, does not go through this file.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import zlib
from collections.abc import Iterator
from typing import Final

from raft_actors.addons.durable_actors.layout import LoggedWarning
from raft_actors.errors import RaftActorsError

LOG: Final = logging.getLogger("raft_actors.kv")

WARNINGS_MAX: Final = 1000
"""The most warnings that one process logs and remembers."""

RESUME: Final = (
    "mark the method with @kv.resumable, so that Ray's retry starts it again on the saved state, and in __setstate__ "
    "repair the counts, slots and flags that an unfinished call leaves behind"
)
"""A piece of advice that several warnings and errors share, as are the next two. It always mentions the repair in
`__setstate__`, because `@kv.resumable` alone can give wrong results without any error."""
RESTART_THE_WORK: Final = (
    "for delayed or periodic work, use kv.send(self.method, delay_s=...), which survives a crash. For other work, "
    "note in an attribute that the work is running, and start it again in __setstate__(self, state), after "
    "self.__dict__.update(state). A crash loses the work's local variables, so also keep its position, and any item "
    "that it has taken, in attributes"
)
RESUME_A_LOOP: Final = (
    "keep its position in an attribute, make each step's changes inside `with kv.atomic(self):` (in an async method, "
    "`async with`), " + RESUME
)


WARNED: Final[dict[tuple[str, str], tuple[object, ...]]] = {}
"""Keeps `warn_once` from repeating itself: the arguments of each warning that it has logged, by message and subject."""
FOR_DOCTOR: Final[dict[str, LoggedWarning]] = {}
"""The texts that `raft-kv doctor` repeats: the latest text of each *kind*, by a hash of that kind.

An event's kind is its message before formatting, so "lost 5 calls" would replace "lost 3 calls". A warning's kind also
includes its subject, so the same warning for "Trainer.run" and for "Trainer.step" has two texts."""
HAS_NEWS: Final = threading.Event()
"""Wakes the thread that stores `FOR_DOCTOR`."""


def warn_once(message: str, subject: str, *details: object) -> bool:
    """Logs `message % (subject, *details)`, unless this process has logged that message for that subject. Thread-safe.

    `subject`: a class, method or attribute, such as "Trainer.run". `details`: only strings and numbers, because
    `WARNED` keeps them alive. Returns whether it has logged."""
    if len(WARNED) >= WARNINGS_MAX:
        return False
    arguments = (subject, *details)
    # `setdefault` is atomic, so of several threads only one gets its own tuple back, and logs.
    if WARNED.setdefault((message, subject), arguments) is not arguments:
        return False
    LOG.warning(message, *arguments)
    _keep(message + subject, message % arguments, is_event=False)
    return True


def log_error(message: str, *details: object, exc_info: BaseException | None = None) -> None:
    """Logs `message % details` as an error, with the traceback of `exc_info`. Thread-safe.

    `message` must be a constant, because it is the event's kind, and `FOR_DOCTOR` has one entry for each kind."""
    LOG.error(message, *details, exc_info=exc_info)
    renew_event(message, *details)


def warn_of_event(message: str, *details: object) -> None:
    """Like `log_error`, for a warning."""
    LOG.warning(message, *details)
    renew_event(message, *details)


def renew_event(message: str, *details: object) -> None:
    """Updates the event's time and text in `FOR_DOCTOR`, without logging. For a logged problem that still lasts."""
    kept = tuple(without_secrets(detail) if isinstance(detail, BaseException) else detail for detail in details)
    _keep(message, message % kept, is_event=True)


@contextlib.contextmanager
def logging_errors(what: str, who: str = "a durable actor") -> Iterator[None]:
    """Swallows any exception of the block, and logs it only at the debug level. The user already learns of the usual
    causes in other ways: the store is full or down, or Ray's head node does not answer."""
    try:
        yield
    except Exception:
        LOG.debug("%s could not %s", who, what, exc_info=True)


def without_secrets(failure: BaseException) -> str:
    """Returns the text of a raft-actors error, but only the class name of any other exception. The text of such an
    exception may hold a password, which must not reach the store and its backups."""
    return str(failure) if isinstance(failure, RaftActorsError) else type(failure).__name__


def _keep(kind: str, text: str, *, is_event: bool) -> None:
    FOR_DOCTOR[_hash_of(kind)] = LoggedWarning(time.time(), text, is_event)
    HAS_NEWS.set()


def _hash_of(kind: str) -> str:
    return f"{zlib.crc32(kind.encode(errors='replace')):08x}"
