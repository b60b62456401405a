"""`Store`: a client-like wrapper around one `KVMachine`, for tests of the state machine without Raft or a network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import (
    VALUE_KINDS,
    ConditionKind,
    Opcode,
    encode_append,
    encode_commit,
    encode_delete,
    encode_get,
    encode_get_many,
    encode_put,
    encode_put_many,
    encode_scan,
)
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.kv.protocol.leases import encode_for_lease, encode_grant, encode_renew
from raft_actors.kv.protocol.results import (
    Page,
    decode_committed,
    decode_ended,
    decode_found,
    decode_found_many,
    decode_number,
    decode_page,
    decode_version,
    decode_versions,
)
from raft_actors.kv.protocol.values import decode, encode
from raft_actors.kv.server.machine import KVMachine

GENEROUS = Limits(key_bytes_max=2**20, value_bytes_max=2**22, batch_bytes_max=2**24)
"""Client-side limits above those of any tested machine, so that the machine's own checks decide."""


GONE = object()


class Store:
    """Encodes each call as a client does, applies it directly to the machine, and decodes the result."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.machine = KVMachine(limits or Limits())
        self.index = 0

    def apply(self, command: bytes) -> bytes:
        self.index += 1
        return self.machine.apply(self.index, command)

    def put(self, key: str, value: Any, *, if_version: int | None = None, lease: int = 0) -> int:
        command = encode_put(key, to_encoded(value), if_version=if_version, lease_id=lease, limits=GENEROUS)
        return decode_version(self.apply(command))

    def append(self, key: str, value: Any, *, lease: int = 0) -> int:
        return decode_version(self.apply(encode_append(key, to_encoded(value), lease_id=lease, limits=GENEROUS)))

    def delete(self, key: str, *, if_version: int | None = None) -> bool:
        return decode_number(self.apply(encode_delete(key, if_version=if_version, limits=GENEROUS))) > 0

    def put_many(self, values: Mapping[str, Any], *, lease: int = 0) -> dict[str, int]:
        encoded = {key: to_encoded(value) for key, value in values.items()}
        return decode_versions(self.apply(encode_put_many(encoded, lease_id=lease, limits=GENEROUS)), encoded)

    def grant(self, ttl_ms: int = 10_000, holder: bytes = b"me") -> int:
        return decode_version(self.apply(encode_grant(ttl_ms, holder, limits=GENEROUS)))

    def renew(self, *leases: int) -> list[int]:
        """Renews the leases, and returns those that have already ended."""
        return decode_ended(self.apply(encode_renew(leases)))

    def end(self, lease: int) -> bool:
        return decode_number(self.apply(encode_for_lease(Opcode.END_LEASE, lease))) > 0

    def pass_time(self, stamp_ms: int) -> None:
        """Applies an empty entry with this log time."""
        self.index += 1
        self.machine.begin_entry(self.index, stamp_ms)

    def commit(
        self,
        conditions: Sequence[tuple[ConditionKind, str, Any]],
        then: Mapping[str, Any],
        otherwise: Mapping[str, Any],
        leases: Mapping[str, int] = MappingProxyType({}),
    ) -> tuple[int | None, dict[str, int]]:
        """Returns the failed condition, if any, and the version of each change. The value `GONE` deletes a key."""
        changes = [
            {key: None if value is GONE else to_encoded(value) for key, value in each.items()}
            for each in (then, otherwise)
        ]
        command = encode_commit(
            [(kind, key, to_encoded(each) if kind in VALUE_KINDS else each) for kind, key, each in conditions],
            *changes,
            leases=leases,
            limits=GENEROUS,
        )
        committed = decode_committed(self.apply(command), then, otherwise)
        return committed.failed, committed.versions

    def get_versioned(self, *keys: str) -> list[Versioned[Any] | None]:
        """Reads several keys in one query."""
        result = self.machine.query(encode_get_many(keys, limits=GENEROUS))
        return [found and Versioned(decode(found.value), found.version) for found in decode_found_many(result, keys)]

    def get(self, key: str) -> Any:
        found = decode_found(self.machine.query(encode_get(key, limits=GENEROUS)))
        return None if found is None else decode(found.value)

    def page(self, prefix: str = "", **options: Any) -> Page:
        return decode_page(self.machine.query(encode_scan(prefix, limits=GENEROUS, **options)))

    def scan(self, prefix: str = "", **options: Any) -> dict[str, Any]:
        return {key: decode(found.value) for key, found in self.page(prefix, **options).items.items()}

    def snapshot(self) -> list[bytes]:
        return list(self.machine.snapshot())


def to_encoded(value: Any) -> Encoded:
    return encode(value, value_bytes_max=GENEROUS.value_bytes_max)
