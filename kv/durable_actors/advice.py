"""`warn_once`, through which every warning about a durable class goes: what is wrong with the class, and the cure.

An event that may recur, such as an outage or a restore, is logged directly instead.
"""

from __future__ import annotations

import logging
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


def warn_once(message: str, subject: str, *details: object) -> None:
    """Logs `message % (subject, *details)`, unless this process has logged that message for that subject. Thread-safe.

    `subject`: a class, method or attribute, such as "Trainer.run". `details`: strings and numbers, which are kept."""
    arguments = (subject, *details)
    if len(GIVEN) < WARNINGS_MAX and GIVEN.setdefault((message, subject), arguments) is arguments:
        LOG.warning(message, *arguments)
