"""The error of `assert_survives_crashes`."""

from __future__ import annotations

from typing import Literal, TypeAlias

CrashFailureKind: TypeAlias = Literal["difference", "error", "hang", "interrupted", "nondeterministic"]


class CrashTestFailed(AssertionError):
    """`assert_survives_crashes` has found a run that does not end like the reference run.

    What to do: Change the class or the scenario as the message says.
    """

    kind: CrashFailureKind
    """"difference": the scenario returned another value. "error": it raised. "hang": it did not end in time.
    "interrupted": a call raised `Interrupted`. "nondeterministic": runs without a crash disagree."""
    crash_point: str | None
    """For example "after commit 3, in finish('b')". None if the run had no crash."""
