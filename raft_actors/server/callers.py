"""Counts the clients that have called a server lately. The more there are, the less each may repeat its calls."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from raft_actors.protocol.client_messages import CALLER_REMEMBERED_MS

COUNT_MAX: Final = 64
"""Clients treat all larger crowds alike."""


class RecentCallers:
    """The distinct callers of the last `CALLER_REMEMBERED_MS`, as of the latest call."""

    def __init__(self) -> None:
        self._latest: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        """The time in ms and the number of each client's latest call, oldest first."""
        self.call_number = 0
        """The number of the latest call of all."""

    def __len__(self) -> int:
        return len(self._latest)

    def has_called_after(self, client_id: bytes, call_number: int) -> bool:
        """Returns False also for a client that is forgotten."""
        return client_id in self._latest and self._latest[client_id][1] > call_number

    def add(self, client_id: bytes, now_ms: int) -> None:
        latest = self._latest
        self.call_number += 1
        latest[client_id] = now_ms, self.call_number
        latest.move_to_end(client_id)
        while len(latest) > COUNT_MAX or next(iter(latest.values()))[0] < now_ms - CALLER_REMEMBERED_MS:
            latest.popitem(last=False)
