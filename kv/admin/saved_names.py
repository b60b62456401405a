"""What a backup or a dump holds besides plain keys. `SavedStore` (backup.py) yields these names, and `raft-kv load`
reads them from a dump."""

from __future__ import annotations

from typing import Self

from raft_actors.kv.protocol.names import NameKind
from raft_actors.kv.protocol.queues import ItemDetails


class QueueName(str):
    """The name of a queue. `SavedStore.items` yields it in place of a key for each item of that queue."""

    details: ItemDetails

    def __new__(cls, name: str, details: ItemDetails = ItemDetails()) -> Self:  # noqa: B008 - it is immutable
        self = super().__new__(cls, name)
        self.details = details
        return self


class ExpiringKey(str):
    """A key with a time to live."""

    ttl_s: float
    """The remaining time to live, in seconds."""

    def __new__(cls, key: str, ttl_s: float) -> Self:
        self = super().__new__(cls, key)
        self.ttl_s = ttl_s
        return self


class SettingsName(str):
    """The name of a queue, semaphore, barrier or rate limiter. `SavedStore.items` yields it instead of a key, with a
    dict of settings as the value."""

    kind: NameKind

    def __new__(cls, name: str, kind: NameKind) -> Self:
        self = super().__new__(cls, name)
        self.kind = kind
        return self
