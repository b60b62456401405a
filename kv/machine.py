"""The state machine of the store: one command in, one result out, the same on every member.

Never:  clocks, random numbers, pickles, sessions, Ray; limits that are not replicated; a look inside a value's body.

`apply` validates everything before it changes anything; a refusal is a result like any other. One counter numbers the
writes: +1 for each key written and for each key that a delete removes, also within one put_many. So a version is never
used twice, not even for a key that was deleted and created again. Refusals and deletes of missing keys write nothing
and do not count. A lease takes a number when it is granted, which is its id, and its keys take one each when they go
with it. Nor is a number used twice by a store that is created anew or goes on from an earlier state: its log goes on
with a `Skip` (docs/adr/0016).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, TypeAlias, assert_never

from raft_actors.application.packing import Malformed, pack_fields
from raft_actors.kv import commands, results
from raft_actors.kv.change_log import Watched
from raft_actors.kv.commands import ConditionKind, EncodedCondition, Opcode, Scanned
from raft_actors.kv.config import Limits, check_machine_version, decode_settings, encode_settings
from raft_actors.kv.encoded import APPENDABLE, INT64_MAX, INT64_MIN, ITEM, Rope, ValueKind, int_in, int_value
from raft_actors.kv.errors import (
    CommandMalformed,
    CounterOverflow,
    NotANumber,
    NotHeld,
    SnapshotMalformed,
    StoreRefusal,
    TypeMismatch,
    VersionMismatch,
)
from raft_actors.kv.lease_commands import decode_fenced
from raft_actors.kv.lease_machine import LEASE_ANSWERS, LEASE_CHANGES, LeaseMachine, RateTable
from raft_actors.kv.lease_table import LeaseTable
from raft_actors.kv.snapshot import SNAPSHOT_FORMAT, read_snapshot

ITEM_OVERHEAD_BYTES: Final = 32
"""Overhead of one key in an answer beyond key and value, rounded up; less than the room that Limits leaves for it."""


class KVMachine(LeaseMachine):
    """The replicated state: values by key, and the number of the newest write. Used by one thread at a time."""

    def __init__(self, limits: Limits) -> None:
        """Raises `VersionDiffers` if the limits name another machine version."""
        check_machine_version(limits.machine_version)
        super().__init__(limits)

    @classmethod
    def from_settings(cls, settings: bytes) -> KVMachine:
        """An empty store with the settings of a group's genesis. Raises `VersionDiffers` and `ConfigError`."""
        return cls(decode_settings(settings))

    @property
    def limits(self) -> Limits:
        return self._limits

    @property
    def write_count(self) -> int:
        """Number of the newest write, or the last one that was skipped; 0 before the first."""
        return self._keys.write_count

    @property
    def size_bytes(self) -> int:
        """Bytes of all keys and values, without Python's overhead."""
        return self._keys.size_bytes

    def __len__(self) -> int:
        """Number of keys, and of items in queues."""
        return len(self._keys.values)

    def watched(self) -> Watched:
        """Returns the state that a server answers watchers from. The first call starts the change log."""
        return self._keys.watched()

    # -- commands ---------------------------------------------------------------------------------------------------

    def apply(self, index: int, command: bytes) -> bytes:
        """Result of the next command (results.py). Never raises on what a client can send.

        `index` is the entry's place in the log; the store numbers writes by itself, since one entry may carry many.
        """
        return self.apply_batch((command,))[0]

    def apply_batch(self, batch: Sequence[bytes]) -> list[bytes]:
        """Results of the next commands, one after the other."""
        answers = []
        for command in batch:
            try:
                answers.append(_CHANGES.get(command[:1], _refuse)(self, command))
            except StoreRefusal as refusal:
                answers.append(results.encode_refusal(refusal))
        return answers

    def _put(self, command: bytes) -> bytes:
        key, value, if_version, lease_id = commands.decode_put(command)
        self._check(key, value)
        if if_version is not None:
            self._check_version(key, if_version)
        if lease_id:
            self._leases.check(lease_id, (key,))
        return results.encode_number(self._keys.write(key, value, lease_id))

    def _append(self, command: bytes) -> bytes:
        key, value, lease_id = commands.decode_append(command)
        self._check(key, value)
        stored = self._keys.values.get(key)
        given = value[0]
        if given not in APPENDABLE or (stored is not None and stored.kind_byte != given):
            before = "missing" if stored is None else _label(stored.kind_byte)
            raise TypeMismatch.of(stored=before, given=_label(given))
        if stored is not None:
            self._limits.check_value(stored.size_bytes + len(value) - 1)
        if lease_id:
            self._leases.check(lease_id, (key,))
        if stored is None:
            return results.encode_number(self._keys.write(key, value, lease_id))
        return results.encode_number(self._keys.append(key, value[1:], lease_id))

    def _delete(self, command: bytes) -> bytes:
        key, if_version = commands.decode_delete(command)
        self._limits.check_key(key)
        if if_version is not None:
            self._check_version(key, if_version)
        return results.encode_number(self._keys.remove(key))

    def _put_many(self, command: bytes) -> bytes:
        items, lease_id = commands.decode_put_many(command)
        self._limits.check_batch(len(command))
        for key, value in items:
            self._check(key, value)
        if lease_id:
            self._leases.check(lease_id, {key for key, _ in items})
        first = self._keys.write_count + 1
        for key, value in items:
            self._keys.write(key, value, lease_id)
        return results.encode_number(first)

    def _commit(self, command: bytes) -> bytes:
        conditions, then, otherwise = commands.decode_commit(command)
        self._limits.check_batch(len(command))
        for key, value, _ in (*then, *otherwise):
            if value is None:
                self._limits.check_key(key)
            else:
                self._check(key, value)
        failed = self._failed(conditions)
        changes = then if failed is None else otherwise
        leased: dict[int, list[bytes]] = {}
        for key, _, lease_id in changes:
            if lease_id:
                leased.setdefault(lease_id, []).append(key)
        for lease_id, keys in leased.items():
            self._leases.check(lease_id, keys)
        first = self._keys.write_count + 1
        numbers = [
            self._keys.remove(key) if value is None else self._keys.write(key, value, lease_id)
            for key, value, lease_id in changes
        ]
        return results.encode_committed(failed, first, (place for place, number in enumerate(numbers) if not number))

    def _failed(self, conditions: Iterable[EncodedCondition]) -> int | None:
        """Returns the index of the first condition that does not hold, or None."""
        return next((place for place, condition in enumerate(conditions) if not self._holds(condition)), None)

    def _holds(self, condition: EncodedCondition) -> bool:
        kind, key, operand = condition
        if isinstance(operand, Scanned):
            return self._is_unchanged(key, operand)
        if kind in _COMPARED_VERSIONS:
            return _COMPARED_VERSIONS[kind](self._keys.version(key), operand)
        stored = self._keys.joined(key)
        return (stored is not None and stored.parts[0] == operand) == (kind is ConditionKind.VALUE_IS)

    def _is_unchanged(self, prefix: bytes, scanned: Scanned) -> bool:
        count = newest = 0
        for key in self._keys.walk(prefix, scanned.after):
            if scanned.until is not None and key > scanned.until:
                break
            count += 1
            newest = max(newest, self._keys.values[key].version)
            if count > scanned.key_count or newest > scanned.newest:
                return False
        return count == scanned.key_count and newest == scanned.newest

    def _add(self, command: bytes) -> bytes:
        key, amount = commands.decode_add(command)
        stored = self._keys.joined(key)
        if stored is None:
            self._limits.check_key(key)
        before = 0 if stored is None else int_in(stored.parts[0])
        if before is None:
            raise NotANumber.of(stored=_label(stored.kind_byte) if stored else "nothing")
        if not INT64_MIN <= before + amount <= INT64_MAX:
            raise CounterOverflow.of(value=before)
        version = self._keys.write(key, int_value(before + amount), 0)
        return results.encode_added(version, 0 if stored is None else stored.version, before + amount)

    def _fenced(self, command: bytes) -> bytes:
        return _CHANGES.get((fenced := self._within_fence(command))[:1], _refuse)(self, fenced)

    def _within_fence(self, command: bytes) -> bytes:
        lease_id, fenced = decode_fenced(command)
        if not self._leases.is_in(lease_id):
            raise NotHeld.of()
        return fenced

    def _skip(self, command: bytes) -> bytes:
        return results.encode_number(self._keys.skip(*commands.decode_skip(command)))

    def _check(self, key: bytes, value: bytes) -> None:
        if key not in self._keys.values or key >= ITEM:  # only items sort there; other keys were checked when new
            self._limits.check_key(key)
        self._limits.check_value(len(value) - 1)

    def _check_version(self, key: bytes, if_version: int) -> None:
        current = self._keys.version(key)
        if current != if_version:
            raise VersionMismatch.of(current=current, expected=if_version)

    # -- queries ----------------------------------------------------------------------------------------------------

    def query(self, request: bytes) -> bytes:
        """Result of a get, scan or comparison of the present state (results.py). Never raises on what a client can
        send."""
        try:
            return _ANSWERS.get(request[:1], _refuse)(self, request)
        except StoreRefusal as refusal:
            return results.encode_refusal(refusal)

    def _get(self, query: bytes) -> bytes:
        key = commands.decode_get(query)
        stored = self._keys.joined(key)
        if stored is None:
            self._limits.check_key(key)
        return results.encode_found(stored)

    def _fenced_query(self, query: bytes) -> bytes:
        return _ANSWERS.get((fenced := self._within_fence(query))[:1], _refuse)(self, fenced)

    def _get_many(self, query: bytes) -> bytes:
        keys = commands.decode_get_many(query)
        for key in keys:
            self._limits.check_key(key)
        sizes = (stored.size_bytes for key in keys if (stored := self._keys.values.get(key)))
        self._limits.check_batch(sum(sizes) + len(keys) * ITEM_OVERHEAD_BYTES)
        return results.encode_found_many([self._keys.joined(key) for key in keys])

    def _scan(self, query: bytes) -> bytes:
        prefix, after, limit = commands.decode_scan(query)
        page: list[tuple[bytes, Rope]] = []
        size_bytes, more = 0, False
        for key in self._keys.walk(prefix, after):
            size_bytes += len(key) + self._keys.values[key].size_bytes + ITEM_OVERHEAD_BYTES
            if len(page) == limit or size_bytes > self._limits.batch_bytes_max:
                assert page, "the first item always fits: Limits demands it"
                more = True
                break
            stored = self._keys.joined(key)
            assert stored is not None, "a key in the order without a value"
            page.append((key, stored))
        return results.encode_page(page, more)

    def _compare(self, query: bytes) -> bytes:
        """Evaluates a commit's conditions, and changes nothing."""
        conditions, _, _ = commands.decode_commit(query)
        return results.encode_committed(self._failed(conditions), self._keys.write_count + 1, ())

    # -- snapshots --------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[bytes]:
        """The state as it is at this call, in small pieces; equal states give equal bytes.

        Nothing is copied here, so it takes no longer with more keys; commands may be applied between two pieces.
        """
        frozen = self._keys.freeze()
        leases, rates = self._leases.rows(), self._rates.rows(self.now_ms)
        counts = len(leases), len(rates), len(self._keys.values)
        header: list[Any] = [SNAPSHOT_FORMAT, encode_settings(self._limits), self._keys.write_count, *counts]
        keys = ((key, stored.version, stored.lease_id, stored.join().parts[0]) for key, stored in frozen.items())
        return pack_fields(chain.from_iterable(chain((header,), leases, rates, keys)))

    def restore(self, chunks: Iterator[memoryview]) -> None:
        """Replaces the state, limits included, with a snapshot's. Changes nothing if it raises.

        Raises `SnapshotMalformed`, and `VersionDiffers` for the snapshot of another machine version.
        """
        try:
            state = read_snapshot(chunks)
            values = dict(state.items)
        except Malformed as broken:
            raise SnapshotMalformed(
                f"these bytes are not a snapshot of the store ({broken}): restore another one"
            ) from broken
        # Snapshots in progress keep reading the old keyspace, which no longer changes.
        self._hold(state.limits, LeaseTable(state.leases), RateTable(state.rates), state.write_count, values)


def _refuse(machine: KVMachine, request: bytes) -> bytes:
    raise CommandMalformed.of()


_COMPARED_VERSIONS: Final[dict[int, Callable[[int, int], bool]]] = {
    ConditionKind.VERSION_IS: operator.eq,
    ConditionKind.VERSION_IS_NOT: operator.ne,
    ConditionKind.VERSION_BELOW: operator.lt,
    ConditionKind.VERSION_AT_MOST: operator.le,
    ConditionKind.VERSION_ABOVE: operator.gt,
    ConditionKind.VERSION_AT_LEAST: operator.ge,
}

_Do: TypeAlias = Callable[[KVMachine, bytes], bytes]

_CHANGES: Final[dict[bytes, _Do]] = {
    **LEASE_CHANGES,
    bytes((Opcode.PUT,)): KVMachine._put,
    bytes((Opcode.APPEND,)): KVMachine._append,
    bytes((Opcode.DELETE,)): KVMachine._delete,
    bytes((Opcode.PUT_MANY,)): KVMachine._put_many,
    bytes((Opcode.COMMIT,)): KVMachine._commit,
    bytes((Opcode.FENCED,)): KVMachine._fenced,
    bytes((Opcode.SKIP,)): KVMachine._skip,
    bytes((Opcode.ADD,)): KVMachine._add,
}
"""Methods by the first byte of a command."""

_ANSWERS: Final[dict[bytes, _Do]] = {
    **LEASE_ANSWERS,
    bytes((Opcode.GET,)): KVMachine._get,
    bytes((Opcode.GET_MANY,)): KVMachine._get_many,
    bytes((Opcode.SCAN,)): KVMachine._scan,
    bytes((Opcode.COMMIT,)): KVMachine._compare,
    bytes((Opcode.FENCED,)): KVMachine._fenced_query,
}
"""Methods by the first byte of a query."""


def _label(kind_byte: int) -> str:
    match ValueKind(kind_byte):
        case ValueKind.STR | ValueKind.BYTES | ValueKind.LIST as kind:
            return kind.name.lower()
        case ValueKind.OTHER:
            return "a value of another type"
        case ValueKind.OPAQUE:
            return "a pickled value"
        case other:
            assert_never(other)
