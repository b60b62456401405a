"""How a peer notices that its own disk is bad. The *keeper*, the actor that supervises the members, then replaces it.

For example, an fdatasync never returns. The thread that has called it cannot report that, so another thread counts the
seconds (`WriteWatch`), and the peer's description has the `DiskFault` "stuck".

Only what a new disk would cure is a fault. A full disk, missing permissions or a foreign directory are none.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple, TypeAlias

TICK_S: Final = 1.0
"""Seconds between two ticks of `WriteWatch`."""
STUCK_S: Final = 5.0
"""A write that is open for this long is reported. Healthy disks can pause for a few seconds."""
FAILING: Final = (errno.EIO, errno.EROFS)
"""The errors of a bad device. The kernel makes a file system read-only after such a device has failed."""
DIRECTORY_EMPTY: Final = "its data directory is empty"
"""The answer of an uninitialised peer to a shutdown's check of its files."""

FaultKind: TypeAlias = Literal["damaged", "failing", "stuck"]


class DiskFault(NamedTuple):
    """A log or snapshot is "damaged", every retry finds the disk "failing", or a write of the log is "stuck"."""

    kind: FaultKind
    for_s: float = 0.0
    """How long the retries have failed, or the write has been open."""


def error_number(failure: BaseException | None) -> int | None:
    """Returns the errno of the system call that has caused this exception, if any."""
    while failure is not None and getattr(failure, "errno", None) is None:
        failure = failure.__cause__
    return getattr(failure, "errno", None)


class WriteWatch:
    """A context manager around each write of the log, which one thread at a time enters.

    Its own thread counts ticks, and reads no clock: a process that was paused for a minute has had no chance to finish
    its write.
    """

    def __init__(self) -> None:
        self._ticks: list[int] | None = None
        """Holds the ticks of the open write. Each write has its own list, so a late tick cannot count for the next."""
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, note: Callable[[str], None]) -> None:
        """Begins to tick. `note` gets the events "disk_stuck" and "disk_recovered"."""
        self._thread = threading.Thread(target=self._run, args=(note,), name="disk watch", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join(STUCK_S)

    def __enter__(self) -> None:
        self._ticks = [0]

    def __exit__(self, *_: object) -> None:
        self._ticks = None

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Encloses what may rightly take minutes: a start's reading of the log, or a write's wait for space."""
        was_open, self._ticks = self._ticks is not None, None
        try:
            yield
        finally:
            self._ticks = [0] if was_open else None

    def _run(self, note: Callable[[str], None]) -> None:
        was_stuck = False
        while not self._stop.wait(TICK_S):
            if (ticks := self._ticks) is not None:
                ticks[0] += 1
            if (is_stuck := self.fault() is not None) != was_stuck:
                note("disk_stuck" if is_stuck else "disk_recovered")
            was_stuck = is_stuck

    def fault(self) -> DiskFault | None:
        """Returns the fault "stuck" if a write has been open for `STUCK_S`."""
        ticks = self._ticks
        open_s = 0.0 if ticks is None else (ticks[0] - 1) * TICK_S  # the first tick may come at once
        return DiskFault("stuck", open_s) if open_s >= STUCK_S else None
