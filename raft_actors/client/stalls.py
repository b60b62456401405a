"""Ends the waits of coroutines whose operations the sender thread (sender.py) does not end.

The sender thread ends each operation at its deadline, unless that thread is stalled, for example inside a call of Ray.
A blocking caller then ends its own wait. A timer for each awaited operation would slow every call, so each event loop
has one timer, which checks the loop's operations once a second. Either way, the call raises `Timeout` about
`WAIT_GRACE_S` late, with the outcome "unknown".
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Final

from raft_actors.client.operation import Operation
from raft_actors.client.outcomes import sender_stalled
from raft_actors.common.clock import ClientRuntime

WAIT_GRACE_S: Final = 5.0
"""Seconds that a call waits beyond its operation's timeout for the sender thread to report the outcome."""
CHECK_S: Final = 1.0
"""Seconds between two checks of a loop's operations."""


class StallWatch:
    """Times out the operations that coroutines await, if the sender thread has stalled.

    Each event loop has its own set of operations, which only that loop's thread changes. So no lock is needed.
    """

    def __init__(self, runtime: ClientRuntime) -> None:
        self._runtime = runtime
        self.awaited: Final[dict[asyncio.AbstractEventLoop, set[Operation]]] = {}
        """The operations that coroutines await, for each loop with a timer. A coroutine adds and removes its own."""

    def watch(self, loop: asyncio.AbstractEventLoop) -> set[Operation]:
        """Starts the timer of the running loop, and returns the loop's set of operations."""
        for other in tuple(self.awaited):
            if other.is_closed():  # its timer never fires
                self.awaited.pop(other, None)
        if not self._runtime.is_simulated:  # a simulated sender never stalls
            loop.call_later(CHECK_S, self._check, loop, context=Context())
        return self.awaited.setdefault(loop, set())

    def _check(self, loop: asyncio.AbstractEventLoop) -> None:
        operations = self.awaited.get(loop)
        if not operations:
            self.awaited.pop(loop, None)
            return
        loop.call_later(CHECK_S, self._check, loop)
        overdue_ms = self._runtime.now_ms() - WAIT_GRACE_S * 1000
        for operation in tuple(operations):
            if operation.deadline_ms < overdue_ms and not operation.waiter.done():
                # If the sender thread resumes and overwrites this outcome, the coroutine gets the more exact one.
                if operation.outcome is None:
                    operation.outcome = sender_stalled(is_write=operation.kind.is_command)
                operation.waiter.set_result(None)
