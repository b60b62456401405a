"""The phases of a group's start and of its keeper, as `on_progress` and `status` report them.

The *keeper* is the actor that creates and supervises the members. `start` polls it for its phase (caller/lifecycle.py).

A report is one line of text, "PHASE" or "PHASE: DETAIL", such as "starting members: 2 of 3 ready". A start skips the
phases that it does not need, and never reports an earlier phase after a later one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from raft_actors.cluster.deadline import Deadline

STARTING_KEEPER: Final = "starting the keeper"
CHECKING_ARCHIVE: Final = "checking the archive"
RESTORING: Final = "restoring from the archive"
AWAITING_NODES: Final = "waiting for lost nodes"
"""The group has an archive, and has lost its majority with its nodes. A start or `recover_after_s` ends this phase."""
RECOVERING: Final = "recovering from a lost majority"
STARTING_MEMBERS: Final = "starting members"
AWAITING_LEADER: Final = "waiting for a leader"
STARTING_RECORDER: Final = "starting the recorder"
PHASES: Final = (
    STARTING_KEEPER,
    CHECKING_ARCHIVE,
    RESTORING,
    AWAITING_NODES,
    RECOVERING,
    STARTING_MEMBERS,
    AWAITING_LEADER,
    STARTING_RECORDER,
)
"""The phases of a start, in order. The first and the last two are the caller's, and the others are the keeper's."""
SUPERVISING: Final = "supervising"
"""The keeper's phase after the start: it recreates and replaces members. The group may still lack a quorum."""
STOPPED: Final = "stopped"
"""The keeper's phase after it has rejected the start, or once a shutdown has begun."""

STALLED_S: Final = 15.0
"""Seconds without progress after which a report also says what each member is waiting for. Those reasons advise
checks such as `ray status`, and a healthy start on a laptop can take 10 s until its first member is ready."""

STARTED: Final = "store=%s %s: %s members, log at index %s"
RUN_RECORDED: Final = "store=%s recorded its run in %s on %s"
"""The log messages with which a start and a shutdown end. A command that reports these results itself hides them."""


def phase_of(report: str) -> str:
    """Returns the phase that a report names, without the detail."""
    return report.partition(": ")[0]


class PhaseReporter:
    """Passes the progress of one start to `on_progress`, without repetitions and without going back a phase."""

    def __init__(
        self,
        on_progress: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        *,
        deadline: Deadline | None = None,
    ) -> None:
        """`deadline` is that of the start. Each phase counts as progress there, but only the first time."""
        self._on_progress, self._clock, self._deadline = on_progress, clock, deadline
        self._phase, self._detail = PHASES[0], ""
        self._advanced_s = clock()
        """When the phase or the detail last changed."""
        self._reported = ""

    def report(self, phase: str, detail: str = "", *, reasons: str = "") -> None:
        """Reports `phase` with its `detail`. If the keeper has to repeat an earlier phase, only the detail changes.

        `reasons` says what each member is waiting for. In a healthy start that changes several times a second, so the
        reasons are included only after the phase and the detail have stayed the same for `STALLED_S`.
        """
        if self._deadline is not None:
            self._deadline.note(phase, 0)
        phase = max(self._phase, phase, key=PHASES.index)
        if (phase, detail) != (self._phase, self._detail):
            self._phase, self._detail, self._advanced_s = phase, detail, self._clock()
        is_stalled = self._clock() - self._advanced_s >= STALLED_S
        details = "; ".join(filter(None, (detail, reasons if is_stalled else "")))
        text = f"{phase}: {details}" if details else phase
        if text != self._reported:
            self._reported = text
            self._on_progress(text)
