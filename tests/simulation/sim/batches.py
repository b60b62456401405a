"""One call of a client as a server holds it, and the copies that a network has made of it.

Here:   `Call`, `Copies`.
Never:  what is answered (server.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from raft_actors.application.host import ApplicationHost

Reply: TypeAlias = Callable[[bytes], object]


class Copies:
    """The copies of one call of a client that a network has made.

    Ray runs a call once, in one process, so no process can tell that an earlier one had a copy. A host can: it
    remembers the attempts that it had. So all copies that run do so in the memory of one host.
    """

    __slots__ = ("_host", "_ran")

    def __init__(self) -> None:
        self._ran = False
        self._host: ApplicationHost | None = None

    def may_run(self, host: ApplicationHost | None) -> bool:
        """Whether one more copy is looked at."""
        if not self._ran:
            self._ran, self._host = True, host
            return True
        return host is not None and host is self._host


class Call:
    """One call of a client that is not answered yet."""

    __slots__ = ("commands", "deadline_ms", "fail", "reply")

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
