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
        self._called_ms: OrderedDict[bytes, int] = OrderedDict()
        """When each client last called, oldest first."""

    def __len__(self) -> int:
        return len(self._called_ms)

    def add(self, client_id: bytes, now_ms: int) -> None:
        called_ms = self._called_ms
        called_ms[client_id] = now_ms
        called_ms.move_to_end(client_id)
        while len(called_ms) > COUNT_MAX or next(iter(called_ms.values())) < now_ms - CALLER_REMEMBERED_MS:
            called_ms.popitem(last=False)
