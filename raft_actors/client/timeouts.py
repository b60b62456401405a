"""The one rule for timeouts in the public API (docs/guide/calls.md#timeouts).

A number is seconds, and None means no limit. A parameter whose default comes from the client or the handle has the
default `USE_DEFAULT`. Public calls convert None to `math.inf`, so that the code below them computes with numbers only.
"""

from __future__ import annotations

import enum
import math
from typing import Final

CENTURY_S: Final = 100 * 365 * 86_400.0


class UseDefault(enum.Enum):
    """The type of `USE_DEFAULT`, for annotating a function that passes its `timeout_s` on."""

    USE_DEFAULT = "USE_DEFAULT"

    def __repr__(self) -> str:
        return "USE_DEFAULT"


USE_DEFAULT: Final = UseDefault.USE_DEFAULT
"""The value of an omitted `timeout_s`: the call uses the timeout of its client, or of its lock, semaphore or barrier.
`timeout_s=None` is different: it means no limit."""


def limit_s(timeout_s: float | None) -> float:
    """Returns the timeout as a number of seconds: `math.inf` for None."""
    return math.inf if timeout_s is None else timeout_s


def limit_or_default_s(timeout_s: float | UseDefault | None, default_s: float) -> float:
    """Like `limit_s`, for a parameter that may be `USE_DEFAULT`."""
    return default_s if isinstance(timeout_s, UseDefault) else limit_s(timeout_s)


def finite_s(seconds: float) -> float:
    """Returns a century instead of `math.inf`, which neither `int` nor the waits in `threading` accept."""
    return min(seconds, CENTURY_S)
