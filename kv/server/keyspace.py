"""The keys of the store with their values, and the one counter that numbers its writes.

See also: commands and limits (machine.py), when a lease ends (leases.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from weakref import ReferenceType, ref

from raft_actors.application.frozen import Frozen, SortedKeys
from raft_actors.kv.protocol.encoded import INTERNAL, Rope
from raft_actors.kv.protocol.watch import WAIT_QUEUE, Kind
from raft_actors.kv.server.change_log import Changed, ChangeLog, Watched
from raft_actors.kv.server.leases import LeaseTable

NUMBER_MAX: Final = 2**53 - 1
"""Skips stop at this number: larger numbers are not exact as floats, which JavaScript and pandas use."""


class Keyspace:
    """Values by key. Used by one thread at a time."""

    def __init__(self, leases: LeaseTable, write_count: int = 0, values: dict[bytes, Rope] | None = None) -> None:
        """`values` must be in key order, and their leases in `leases`. Registers each leased key with its lease."""
        self.values: Final = values or {}
        self.order: Final = SortedKeys(list(self.values))
        self.write_count = write_count
        """Number of the newest write, or the last one that was skipped; 0 before the first."""
        self.size_bytes = sum(map(len, self.values)) + sum(stored.size_bytes for stored in self.values.values())
        """Bytes of all keys and values, without Python's overhead."""
        self._leases = leases
        for key, stored in self.values.items():
            if stored.lease_id:
                leases.move(key, 0, stored.lease_id)
        self._changes = ChangeLog(write_count)
        """Recent changes, for this replica's watchers."""
        self._frozen: list[ReferenceType[Frozen[Rope]]] = []
        """Weak references to the snapshots being read; some may be dead."""

    def next_number(self) -> int:
        """Assigns a number to a write that changes no key."""
        self.write_count += 1
        return self.write_count

    def skip(self, beyond: int, leap: int) -> int:
        """Skips write numbers, as `decode_skip` describes. Returns the new write count."""
        number = beyond if beyond > self.write_count else self.write_count + leap
        before, self.write_count = self.write_count, max(self.write_count, min(number, NUMBER_MAX))
        self._changes.skip(before, self.write_count)
        return self.write_count

    # -- changing ---------------------------------------------------------------------------------------------------

    def write(self, key: bytes, value: bytes, lease_id: int = 0) -> int:
        """Stores the encoded value. Returns the number of this write, which is the key's new version."""
        self._before_change(key)
        version = self.write_count = self.write_count + 1
        body_bytes = len(value) - 1
        before = self.values.get(key)
        if before is None:
            self.order.add(key)
            self.size_bytes += len(key) + body_bytes
        else:
            self.size_bytes += body_bytes - before.size_bytes
        if lease_id or (before is not None and before.lease_id):
            self._leases.move(key, 0 if before is None else before.lease_id, lease_id)
        self.values[key] = stored = Rope(version, body_bytes, (value,), lease_id)
        if key < INTERNAL:
            version_before = 0 if before is None else before.version
            self._changes.add(Changed(version, key, version_before, Kind.PUT, stored, len(key) + len(value)))
        return version

    def append(self, key: bytes, body: bytes, lease_id: int) -> int:
        """Appends `body` to an existing key's value. Returns the new version."""
        self._before_change(key)
        stored = self.values[key]
        self.write_count += 1
        self.size_bytes += len(body)
        if stored.lease_id != lease_id:
            self._leases.move(key, stored.lease_id, lease_id)
        self.values[key] = grown = stored.append(body, self.write_count, lease_id)
        # The new value shares all parts but the last with the old value, unless a read has joined that one.
        fresh_bytes = grown.size_bytes if len(stored.parts) == 1 else len(grown.parts[-1])
        self._changes.add(Changed(self.write_count, key, stored.version, Kind.PUT, grown, len(key) + fresh_bytes))
        return self.write_count

    def remove(self, key: bytes, kind: Kind = Kind.DELETED) -> int:
        """Removes the key. Returns the number of this write, or 0 if the key is missing."""
        stored = self.values.get(key)
        if stored is None:
            return 0
        self._before_change(key)
        self.write_count += 1
        self.size_bytes -= len(key) + stored.size_bytes
        del self.values[key]
        self.order.remove(key)
        if stored.lease_id:
            self._leases.move(key, stored.lease_id, 0)
        if key < INTERNAL:
            self._changes.add(Changed(self.write_count, key, stored.version, kind, None, len(key)))
        return self.write_count

    def _before_change(self, key: bytes) -> None:
        """Lets each snapshot that is being read keep what this key holds now."""
        if self._frozen:
            readers = [frozen for reference in self._frozen if (frozen := reference()) is not None]
            self._frozen = list(map(ref, readers))
            for frozen in readers:
                frozen.before_change(key)

    # -- watchers and snapshots -------------------------------------------------------------------------------------

    def watched(self) -> Watched:
        """Returns the state that a server answers watchers from."""
        return Watched(self.write_count, self._changes)

    def notify(self, wait_queue: bytes, last_in: int = 0) -> None:
        """Notifies the waiters of a line or queue. `last_in` is the line's last lease with a permit, so that the
        waiters after it need not ask for their position."""
        key = WAIT_QUEUE + wait_queue
        self._changes.add(Changed(self.write_count, key, last_in, Kind.DELETED, None, len(key)))

    def freeze(self) -> Frozen[Rope]:
        """Returns a view of the current keys and values, which stays unchanged for as long as it is referenced."""
        frozen = Frozen(self.order, self.values.get)
        self._frozen.append(ref(frozen))
        return frozen

    # -- reading ----------------------------------------------------------------------------------------------------

    def version(self, key: bytes) -> int:
        """Returns the key's version, or 0 if it is missing."""
        stored = self.values.get(key)
        return 0 if stored is None else stored.version

    def joined(self, key: bytes) -> Rope | None:
        """Returns the value in one part, and stores it that way, so that the next read need not join it again."""
        stored = self.values.get(key)
        if stored is None or len(stored.parts) == 1:
            return stored
        joined = self.values[key] = stored.join()
        return joined

    def walk(self, prefix: bytes, after: bytes | None) -> Iterator[bytes]:
        """Yields the keys with this prefix that sort after `after`, ascending. An empty prefix skips internal keys."""
        for key in self.order.walk_from(prefix if after is None else max(prefix, after)):
            if not key.startswith(prefix) or (not prefix and key >= INTERNAL):
                return
            if key != after:
                yield key
