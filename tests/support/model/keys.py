"""The reference model of keys with leases and expiries, as transactions write them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import values
from raft_actors.kv.protocol.commands import Change, ConditionKind, EncodedCondition
from raft_actors.kv.protocol.encoded import Encoded
from tests.support.model.base import Shared


class Stored(NamedTuple):
    value: bytes
    lease_id: int = 0
    expiry_ms: int | None = None


def encoded(value: object) -> Encoded:
    return values.encode(value, value_bytes_max=Limits().value_bytes_max)


class Keys:
    """All values are ints."""

    def __init__(self, shared: Shared) -> None:
        self.shared = shared
        self.stored: dict[bytes, Stored] = {}

    def first_failed(self, conditions: Iterable[EncodedCondition]) -> int | None:
        for at, (kind, key, value) in enumerate(conditions):
            if (key in self.stored and self.stored[key].value == value) != (kind is ConditionKind.VALUE_IS):
                return at
        return None

    def change(self, change: Change) -> None:
        key, value, lease_id, ttl_ms = change
        self.stored.pop(key, None)
        if value is not None:
            self.stored[key] = Stored(value, lease_id, self.shared.now_ms + ttl_ms if ttl_ms else None)

    def add(self, key: bytes, amount: int) -> None:
        """A counter keeps its lease and its expiry."""
        before = self.stored.get(key, Stored(encoded(0).data))
        self.stored[key] = before._replace(value=encoded(values.decode(Encoded(before.value)) + amount).data)

    def settle(self) -> None:
        for key, (_, lease_id, expiry_ms) in list(self.stored.items()):
            if lease_id and lease_id not in self.shared.leases:
                del self.stored[key]
            elif expiry_ms is not None and expiry_ms <= self.shared.now_ms:
                del self.stored[key]
                self.shared.record("key expired")
