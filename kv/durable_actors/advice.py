"""`warn_once`, through which every warning about a durable class goes: what is wrong with the class, and the cure.

`log_error` is for work that was lost or has stopped. `raft-kv doctor` repeats both (monitoring/notes.py). Other events,
such as an outage or a restore, are logged directly.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import zlib
from typing import Final

LOG: Final = logging.getLogger("raft_actors.kv")

WARNINGS_MAX: Final = 1000
"""The most warnings that one process logs and remembers."""

RESUME: Final = (
    "mark the method with @kv.resumable, so that Ray's retry starts it again on the saved state, and in __setstate__ "
    "repair the counts, slots and flags that an unfinished call leaves behind"
)
"""The mark is never advised without the repair: alone, it can give wrong results without any error."""
RESTART_THE_WORK: Final = (
    "note in an attribute that the work is running, and start it again in __setstate__(self, state), after "
    "self.__dict__.update(state). A crash loses the work's local variables, so also keep its position, and any item "
    "that it has taken, in attributes"
)
RESUME_A_LOOP: Final = (
    "keep its position in an attribute, make each step's changes inside `with kv.atomic(self):` (in an async method, "
    "`async with`), " + RESUME
)

GIVEN: Final[dict[tuple[str, str], tuple[object, ...]]] = {}
"""The arguments of this process's warnings, by message and subject."""
LOGGED: Final[dict[str, tuple[float, str, bool]]] = {}
"""This process's warnings, and its latest error of each kind, as the fields of `layout.LoggedWarning`."""
HAS_NEWS: Final = threading.Event()
"""Wakes the thread that stores `LOGGED`."""


def warn_once(message: str, subject: str, *details: object) -> None:
    """Logs `message % (subject, *details)`, unless this process has logged that message for that subject. Thread-safe.

    `subject`: a class, method or attribute, such as "Trainer.run". `details`: strings and numbers, which are kept."""
    arguments = (subject, *details)
    if len(GIVEN) < WARNINGS_MAX and GIVEN.setdefault((message, subject), arguments) is arguments:
        LOG.warning(message, *arguments)
        _keep(message + subject, message % arguments, is_event=False)


def log_error(message: str, *details: object) -> None:
    """Logs `message % details` as an error. `message` is a constant. Thread-safe."""
    LOG.error(message, *details)
    with contextlib.suppress(Exception):  # the `__str__` of a user's exception may raise
        _keep(message, message % details, is_event=True)


def _keep(kind: str, text: str, *, is_event: bool) -> None:
    LOGGED[f"{zlib.crc32(kind.encode(errors='replace')):08x}"] = time.time(), text, is_event
    HAS_NEWS.set()
