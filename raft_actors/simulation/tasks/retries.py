"""How often a task, an actor or a call starts again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raft_actors.errors import UnsupportedEnvironment

TASK_RETRIES: Final = 3
"""Ray's default for `max_retries`."""
USED_UP: Final = "an injected kill has used up the retries"
"""The end of a note on Ray's error. A job that ends with such an error is submitted again (job.py)."""


@dataclass
class Retries:
    """As on Ray, crashes and the listed exceptions draw on one budget. A negative budget has no end."""

    left: int
    exceptions: bool | Sequence[type[BaseException]] = False

    def spend(self) -> bool:
        """Returns whether there was a retry left."""
        may_retry = self.left != 0
        self.left -= self.left > 0
        return may_retry

    def spend_on(self, error: BaseException) -> bool:
        kinds = Exception if self.exceptions is True else tuple(self.exceptions or ())
        return isinstance(error, kinds) and not isinstance(error, UnsupportedEnvironment) and self.spend()


def with_reason(error: BaseException, reason: str) -> BaseException:
    error.add_note(reason)
    return error
