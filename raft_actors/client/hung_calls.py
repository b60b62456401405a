"""Finds out whether a method of a user's class hangs, so that a caller's timeout can name it.

A server whose method hangs answers no call. Its peer knows the method and the line (server/watchdog.py). So while
calls go unanswered, a thread asks the peers. The answer is ready at a caller's deadline, and delays no caller.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Sequence
from typing import Final

from raft_actors.core.types import MemberId
from raft_actors.network.actors import answers_of, begin_named, connection, head_timeout
from raft_actors.network.disconnecting import IN_USE, IS_DISCONNECTING
from raft_actors.network.names import peer_name

log = logging.getLogger(__name__)

ASK_TIMEOUT_S: Final = 1.0
PAUSE_S: Final = 0.5
WANTED_S: Final = 2.0
"""The peers are asked for this long after the latest `want`. The sender thread may sleep for a second between two."""


class HungCalls:
    """What the peers of one group report."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._members: Sequence[MemberId] = ()
        self._wanted_until_s = 0.0
        self._thread: threading.Thread | None = None
        self.latest: str | None = None
        """Names a member, its method and the line; None unless a peer has just reported one."""

    def want(self, members: Sequence[MemberId]) -> None:
        """Keeps `latest` up to date for a while. Only the sender thread calls this, and it never blocks."""
        self._members, self._wanted_until_s = members, time.monotonic() + WANTED_S
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._run, name=f"raft-hung-calls-{self._group}", daemon=True)
            with contextlib.suppress(RuntimeError):  # this process has no thread left
                self._thread.start()

    def _run(self) -> None:
        while time.monotonic() < self._wanted_until_s:
            try:
                self.latest = self._ask()
            except Exception as failure:  # the caller's error then only lacks the cause
                log.debug("store %s: asking its peers for a hung call failed: %s", self._group, failure)
                self.latest = None
            time.sleep(PAUSE_S)
        self.latest = None

    @IN_USE
    def _ask(self) -> str | None:
        if IS_DISCONNECTING.is_set() or connection() is None:
            return None
        with head_timeout(ASK_TIMEOUT_S):
            asked = {each: begin_named(peer_name(self._group, each), "hung_call") for each in self._members}
            answers = answers_of(asked, ASK_TIMEOUT_S)
        return next((f"member {each} reports that {report}" for each, report in answers.items() if report), None)
