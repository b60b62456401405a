"""Logs a peer's events, such as role changes, and keeps them for the recorder actor (cluster/recorder.py).

INFO is quiet (roles, states, configuration, errors), and DEBUG traces messages and writes. Every line carries store,
member and term.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from typing import Final, TypedDict

from raft_actors.common.system import boot_id
from raft_actors.core.types import MemberId

KEPT_MAX: Final = 10_000
"""Most events kept for a recorder. Older events are dropped; the gap in the numbers shows how many."""

LOG: Final = logging.getLogger("raft_actors.peer")


class PeerEvent(TypedDict):
    """One event of a peer, as the recorder fetches it."""

    number: int
    """Counts from 1 in each process."""
    wall_ns: int
    monotonic_ns: int
    boot_id: str
    process: int
    member: int
    kind: str
    details: dict[str, object]


class EventJournal:
    """The last events of one member, as log lines and as rows for a run. Thread-safe."""

    def __init__(self, group: str, member_id: MemberId) -> None:
        self._group = group
        self._member_id = member_id
        self._events: deque[PeerEvent] = deque(maxlen=KEPT_MAX)
        self._boot_id = boot_id()
        self._count = 0
        self._term = 0
        self._lock = threading.Lock()

    def note(self, kind: str, details: dict[str, object], *, level: int = logging.INFO) -> None:
        """Keep one event and log it; as a warning if its details hold one."""
        level = logging.WARNING if details.get("warning") else level
        with self._lock:
            term = details.get("term")
            if isinstance(term, int):
                self._term = term
            self._count += 1
            self._events.append(
                {
                    "number": self._count,
                    "wall_ns": time.time_ns(),
                    "monotonic_ns": time.monotonic_ns(),
                    "boot_id": self._boot_id,
                    "process": os.getpid(),
                    "member": int(self._member_id),
                    "kind": kind,
                    "details": dict(details),
                }
            )
            term_now = self._term
        if LOG.isEnabledFor(level):
            pairs = " ".join(f"{name}={value}" for name, value in details.items() if name != "term")
            LOG.log(level, "store=%s member=%s term=%s %s %s", self._group, self._member_id, term_now, kind, pairs)

    @property
    def is_tracing(self) -> bool:
        """Whether `trace` logs anything, that is, whether DEBUG is enabled."""
        return LOG.isEnabledFor(logging.DEBUG)

    def trace(self, text: str) -> None:
        """Log one trace line at DEBUG, without keeping it."""
        LOG.debug("store=%s member=%s term=%s %s", self._group, self._member_id, self._term, text)

    def since(self, process: int, number: int) -> list[PeerEvent]:
        """Returns the kept events after `number`; all of them if `process` is not ours, as numbers are per process."""
        after = number if process == os.getpid() else 0
        with self._lock:
            return [event for event in self._events if event["number"] > after]
