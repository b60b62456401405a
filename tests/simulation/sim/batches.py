"""Bookkeeping of a simulated server: a client's pending call, and the duplicates that the network made of it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from raft_actors.application.host import ApplicationHost

Reply: TypeAlias = Callable[[bytes], object]


class Copies:
    """Restricts the duplicates of one call to a single host.

    Ray runs a call in only one process, and only that process's host remembers the attempt. So the simulator must not
    deliver a duplicate to a restarted server.
    """

    __slots__ = ("_host", "_ran")

    def __init__(self) -> None:
        self._ran = False
        self._host: ApplicationHost | None = None

    def may_run(self, host: ApplicationHost | None) -> bool:
        """Whether this duplicate may be delivered to `host`."""
        if not self._ran:
            self._ran, self._host = True, host
            return True
        return host is not None and host is self._host


class Call:
    """One call of a client that is not answered yet."""

    __slots__ = ("commands", "deadline_ms", "fail", "has_ticket", "reply")

    def __init__(
        self,
        deadline_ms: int,
        reply: Callable[[Any], object],
        fail: Callable[[], object],
        commands: Sequence[bytes] = (),
    ) -> None:
        """`reply` takes an `Answer`, or a `QueryAnswer`; `commands` are those of its batch."""
        self.deadline_ms = deadline_ms
        self.reply = reply
        self.fail = fail
        self.commands = commands
        self.has_ticket = False
        """Whether the call has reached the host."""
