"""Rate limiters in the store's state machine: one token bucket per name.

machine.py calls `RateTable`. Buckets refill by *log time*, the timestamps of log entries, so all members agree.

Tokens cannot be reserved. Tokens are taken only by the command that finds them there, and are never given back.
So in any T seconds of log time a limiter gives at most `burst + per_s * T`, whatever its callers do.

The first `LIMITERS_MAX` buckets are in a table, which is fast and works in a store that has reached its quota. Each
further bucket *overflows* into an internal key that expires when the bucket is full. So the quota bounds their memory,
and snapshots and listings read them in steps, like all keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from struct import Struct
from typing import Final, NamedTuple

from raft_actors.kv.errors import BURST_EXCEEDED, RATE_EXCEEDED, TOO_MANY_LIMITERS
from raft_actors.kv.protocol.encoded import OVERFLOW, ValueKind
from raft_actors.kv.protocol.names import (
    COUNT_MAX,
    Declared,
    NameKind,
    Settings,
    burst_of,
    decode_name,
    decode_settings,
    encode_settings,
)
from raft_actors.kv.server.deadlines import Deadlines
from raft_actors.kv.server.keyspace import Keyspace
from raft_actors.kv.server.names import NameTable, merged

LIMITERS_MAX: Final = 100_000
"""The most buckets in the table."""
FORGOTTEN_MAX: Final = 1_000
"""The most full buckets that one log entry removes."""
TOKEN: Final = 10**12
"""A bucket counts in trillionths of a token, so that its state is whole numbers at any rate."""
_PREFIX: Final = OVERFLOW + bytes((NameKind.RATE_LIMITER,))
_VALUE: Final = Struct("<BQQ")
"""An overflowed bucket: the kind of value, `level`, `at_ms`; then the settings."""


class TokenBucket(NamedTuple):
    """A limiter that is refilling. A full one equals an unused one, and is forgotten."""

    settings: Settings
    level: int
    """The content at `at_ms`, in units of 1 / `TOKEN`."""
    at_ms: int

    @property
    def burst(self) -> int:
        return burst_of(self.settings)

    @property
    def gain_per_ms(self) -> int:
        return int(self.settings["per_s"] * (TOKEN // 1000))

    def due_ms(self, count: int) -> int:
        """Returns the log time at which it holds `count` tokens. Dividing the negative shortfall rounds the wait up."""
        return self.at_ms - (self.level - count * TOKEN) // self.gain_per_ms

    def settled(self, now_ms: int, settings: Settings) -> TokenBucket:
        """Returns the bucket at `now_ms` under new settings: refilled at the old rate, then capped at the new burst."""
        level = min(self.level + (now_ms - self.at_ms) * self.gain_per_ms, self.burst * TOKEN)
        changed = TokenBucket(settings, level, now_ms)
        return changed._replace(level=min(level, changed.burst * TOKEN))


def parse_overflow(key: bytes, value: bytes) -> TokenBucket:
    """Returns the bucket that a key under `OVERFLOW` and its value stand for. Raises `ValueError`."""
    decode_name(key.removeprefix(_PREFIX))
    settings = decode_settings(NameKind.RATE_LIMITER, value[_VALUE.size :])
    if "per_s" not in settings:
        raise ValueError("a bucket without a rate")
    _, level, at_ms = _VALUE.unpack_from(value)
    return TokenBucket(settings, level, at_ms)


class RateTable:
    """All rate limiters of a store. Used by one thread at a time."""

    def __init__(self, keys: Keyspace, buckets: Iterable[tuple[bytes, TokenBucket]] = ()) -> None:
        self._keys = keys
        self._may_overflow = True
        self._lasting = NameTable(keys, NameKind.RATE_LIMITER)
        self._buckets = dict(buckets)
        """The table: the buckets that are refilling, without those that have overflowed into keys."""
        self._full_at = Deadlines((name, bucket.due_ms(bucket.burst)) for name, bucket in self._buckets.items())

    def rows(self) -> list[tuple[bytes, TokenBucket]]:
        """Returns the buckets of the table, sorted by name, so that equal states give equal rows."""
        return sorted(self._buckets.items())

    @property
    def next_due_ms(self) -> int | None:
        """When the next bucket is full.

        Until then the leader keeps logging the time, or a restart would undo the refill.
        """
        return self._full_at.next_due_ms

    def forget_full(self, now_ms: int) -> None:
        for name in self._full_at.pop_due(now_ms, FORGOTTEN_MAX):
            del self._buckets[name]

    @contextmanager
    def without_overflow(self) -> Iterator[None]:
        """Applies the rule of the old opcodes `TAKE` and `CONFIGURE`: a bucket that does not fit into the table raises
        `OperationRejected` instead of overflowing."""
        self._may_overflow = False
        try:
            yield
        finally:
            self._may_overflow = True

    def take(self, name: bytes, count: int, declared: Declared, now_ms: int) -> int:
        """Takes `count` tokens, and returns how many are left.

        Raises `RateExceeded` if they are not there, `InvalidArgument`, `StoreFull`, and the errors of `merged`.
        """
        settings = merged(self.settings(name), declared, required="per_s")
        bucket = self._bucket(name, settings).settled(now_ms, settings)
        if count > bucket.burst:
            raise BURST_EXCEEDED.of(count=count, burst=bucket.burst)
        if bucket.level < count * TOKEN:
            raise RATE_EXCEEDED.of(wait_ms=bucket.due_ms(count) - now_ms)
        self._store_bucket(name, bucket._replace(level=bucket.level - count * TOKEN))
        return bucket.level // TOKEN - count

    def _bucket(self, name: bytes, settings: Settings) -> TokenBucket:
        """Returns the limiter's bucket, or else a full one with these settings."""
        return self._find(name) or TokenBucket(settings, COUNT_MAX * TOKEN, 0)

    def _find(self, name: bytes) -> TokenBucket | None:
        if (key := _PREFIX + name) in self._keys.records:
            return parse_overflow(key, self._keys.value(key))
        return self._buckets.get(name)

    def _store_bucket(self, name: bytes, bucket: TokenBucket, other_growth_bytes: int = 0) -> None:
        """Stores the bucket in the table, or else in an internal key. Raises `StoreFull`.

        `other_growth_bytes`: by how much the rest of the command grows the state.
        """
        key, full_ms = _PREFIX + name, bucket.due_ms(bucket.burst)
        if name in self._buckets or len(self._buckets) < LIMITERS_MAX:
            self._keys.remove(key)
            self._buckets[name] = bucket
            self._full_at.set(name, full_ms)
        elif self._may_overflow:
            value = _VALUE.pack(ValueKind.BYTES, bucket.level, bucket.at_ms) + encode_settings(bucket.settings)
            self._keys.require_capacity(self._keys.growth_bytes(key, value, expires=True) + other_growth_bytes)
            self._keys.write(key, value, expires_ms=max(1, full_ms))  # 0 would mean never
        else:
            raise TOO_MANY_LIMITERS.of(limiters_max=LIMITERS_MAX)

    # -- `NamedTable` -------------------------------------------------------------------------------------------------

    def names_in_use(self) -> Iterable[bytes]:
        return self._buckets

    def settings(self, name: bytes) -> Settings:
        bucket = self._find(name)
        return bucket.settings if bucket else self._lasting.get(name) or {}

    def configure(self, name: bytes, changes: Settings, now_ms: int) -> None:
        before = self.settings(name)
        settings = {**before, **changes}
        if "per_s" in settings:
            bucket = self._bucket(name, before if "per_s" in before else settings).settled(now_ms, settings)
            self._store_bucket(name, bucket, self._lasting.growth_bytes(name, changes))
        self._lasting.update(name, changes)

    def forget(self, name: bytes, now_ms: int) -> bool:
        self._full_at.discard(name)
        had_bucket = self._buckets.pop(name, None) is not None or self._keys.remove(_PREFIX + name) > 0
        return self._lasting.remove(name) or had_bucket
