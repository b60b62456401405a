"""What a recorded run holds in place of a value: a *fingerprint*, in one of two forms.

After `put("k", "abc")`, the column `value` has one of these texts:

    str:3:#5d1c...e07a    a `ValueHash`, the default. It shows the kind, the size, and which values of a key are equal.
    str:3:0000...616263   a `Fingerprint`, in a run with `record_values`. It reveals the value, and needs no key.

The form belongs to the run, because a checker would take two forms of one value for two values. So a client puts a
`RawValue` into its row, and its recorder replaces that with the run's `Fingerprinter` before it keeps the row.

A run with `record_values` also holds the bytes that reads have returned. A fingerprint does not show in which order
appends have made a value, so the checker would have to try all orders of the appends that timed out.
"""

from __future__ import annotations

import re
import secrets
import zlib
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Final, Self

from raft_actors.recording.schema import DURABLE_KEYS, NEW_BYTES, RawValue, Row

PRIME: Final = 2**128 - 159
"""The largest 128-bit prime."""
NUMBER_BYTES: Final = 16
DIGITS: Final = 2 * NUMBER_BYTES
"""Hexadecimal digits of the number as text."""
APPENDABLE_KINDS: Final = ("str", "bytes", "list")
"""The kinds of values that can be appended to, as the store names them."""
READ_BYTES_MAX: Final = 4 * 2**20
"""The most bytes of reads that one process records in a run."""
KEY_COST_BYTES: Final = 256
"""Counts towards that limit for each key, because the process remembers the key's last read."""


@dataclass(frozen=True, slots=True, repr=False)
class Fingerprint:
    """The revealing form: a value's kind, its size and 128 bits. Adding fingerprints corresponds to appending values.

    The bytes are read as a number modulo a prime (Karp & Rabin 1987), so the fingerprint of `a + b` follows from those
    of `a` and `b`. The number of a value of up to 16 bytes is the value itself. Different values collide with a
    probability of about 2^-128 per byte, unless they are crafted to.
    """

    kind: str
    """Kind of the value, as the store names it: letters alone."""
    size_bytes: int
    number: int

    @classmethod
    def of(cls, kind: str, body: bytes | bytearray) -> Self:
        """Returns the fingerprint of a value with this kind and body. An append concatenates bodies."""
        return cls(kind, len(body), int.from_bytes(body) % PRIME)

    @staticmethod
    def text_of(kind: str, body: bytes) -> str:
        """The fingerprint as text, without an object: each recorded value needs one."""
        return f"{kind}:{len(body)}:{int.from_bytes(body) % PRIME:0{DIGITS}x}"

    def __add__(self, appended: Fingerprint) -> Fingerprint:
        """The fingerprint of the value that an append makes."""
        assert self.kind == appended.kind, f"a {appended.kind} cannot be appended to a {self.kind}"
        shifted = self.number * pow(256, appended.size_bytes, PRIME)
        return Fingerprint(self.kind, self.size_bytes + appended.size_bytes, (shifted + appended.number) % PRIME)

    def without(self, appended: Fingerprint) -> Fingerprint:
        """The inverse of `__add__`: the fingerprint of the value before an append."""
        shift = pow(256, -appended.size_bytes, PRIME)  # a negative exponent divides modulo `PRIME`
        return Fingerprint(
            self.kind, self.size_bytes - appended.size_bytes, (self.number - appended.number) * shift % PRIME
        )

    def may_end_in(self, appended: Fingerprint) -> bool:
        """Whether this value can be the result of appending `appended` to some prefix.

        The prefix's number can be computed, and must fit in the prefix's size; from 16 bytes up, any number fits.
        """
        if self.kind != appended.kind or self.size_bytes < appended.size_bytes:
            return False
        before = self.without(appended)
        return before.size_bytes >= NUMBER_BYTES or before.number < 256**before.size_bytes

    def __repr__(self) -> str:
        return f"<{self.kind}, {self.size_bytes} B, ..{self.number & 0xFFFFFF:06x}>"

    def __str__(self) -> str:
        return f"{self.kind}:{self.size_bytes}:{self.number:0{DIGITS}x}"


@dataclass(frozen=True, slots=True, repr=False)
class ValueHash:
    """The default form: a value's kind, its size and a keyed one-way hash.

    The hash of `a + b` does not follow from those of `a` and `b`. So of an append's result only the kind and the size
    are known, and its `digest` is None.
    """

    kind: str
    size_bytes: int
    digest: str | None

    def __add__(self, appended: ValueHash) -> ValueHash:
        """What is known of the value that an append makes."""
        assert self.kind == appended.kind, f"a {appended.kind} cannot be appended to a {self.kind}"
        return ValueHash(self.kind, self.size_bytes + appended.size_bytes, None)

    def may_end_in(self, appended: ValueHash) -> bool:
        """Whether this value can be the result of appending `appended` to some prefix."""
        return self.kind == appended.kind and self.size_bytes >= appended.size_bytes

    def may_equal(self, other: ValueHash) -> bool:
        if self.digest is None or other.digest is None:
            return (self.kind, self.size_bytes) == (other.kind, other.size_bytes)
        return self == other

    def __repr__(self) -> str:
        return f"<{self.kind}, {self.size_bytes} B{'' if self.digest is None else f', #{self.digest[:6]}'}>"

    def __str__(self) -> str:
        return f"{self.kind}:{self.size_bytes}:#{self.digest or '?'}"


def parse_fingerprint(text: str) -> Fingerprint | ValueHash:
    """Parses a run's text of either form. Raises ValueError if `text` is not a fingerprint."""
    kind, size, bits = text.split(":")
    digits = bits.removeprefix("#")
    if not (kind.isalpha() and size.isdecimal() and len(digits) == DIGITS):
        raise ValueError(
            f"{text!r:.80} is not the fingerprint of a value: "
            f"expected the form kind:size:hash, with {DIGITS} hexadecimal digits in the hash"
        )
    return Fingerprint(kind, int(size), int(digits, 16)) if digits == bits else ValueHash(kind, int(size), digits)


# -- from values to fingerprints --------------------------------------------------------------------------------------

_NAMED_BY_CONTENT: Final = re.compile(rf"({re.escape(DURABLE_KEYS)}(?:data|mail)/.*/(?:c/z?|f/))([0-9a-f]{{32}})")
"""Matches the key of a durable actor's chunk or failed message, which ends in an unkeyed hash of the content."""


class _Reads:
    """Finds the bytes that a read has beyond this process's last read of the key, so that a growing value is recorded
    only once. A race between threads, or a collision of checksums, only leaves bytes that the checker rejects."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[int, int]] = {}
        """The size and the checksum of each key's last value."""
        self._left_bytes = READ_BYTES_MAX

    def new_bytes(self, key: str, value: RawValue) -> bytes:
        body = value.body
        if len(body) < NUMBER_BYTES or value.kind not in APPENDABLE_KINDS or key.startswith(DURABLE_KEYS):
            return b""
        size, checksum = self._last.get(key, (0, 0))
        new = body[size:] if zlib.crc32(memoryview(body)[:size]) == checksum else body
        cost_bytes = len(new) + (0 if size else KEY_COST_BYTES)
        if cost_bytes > self._left_bytes:
            return b""
        self._left_bytes -= cost_bytes
        self._last[key] = len(body), zlib.crc32(body)
        return new


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprinter:
    """Makes the fingerprints of one run. The run's writer creates it, and sends it to each process that records."""

    reveals_values: bool = False
    """Whether values get a `Fingerprint` instead of a `ValueHash`. Those of durable actors never do."""
    _secret: bytes = field(default_factory=secrets.token_bytes, repr=False)
    """The key of the hash. It stays in memory: with it, a reader of the run could confirm a guess."""
    _reads: _Reads = field(default_factory=_Reads, repr=False, compare=False)

    @classmethod
    def repeatable(cls) -> Self:
        """Returns a fingerprinter without a secret, which makes the same rows in every process. It reveals values."""
        return cls(reveals_values=True, _secret=b"")

    def apply(self, frame: str, row: Row) -> Row:
        """Replaces the `RawValue`s of a row, in place, and returns the row."""
        if frame == "calls" and type(once_id := row.get("call_id")) is RawValue:
            row["call_id"] = self._digest(row["key"], once_id.body)
        elif frame == "ops":
            if self.reveals_values:
                self._add_new_bytes(row)
            self._replace_values(row)
            self._rename_keys(row)
        elif frame == "spans" and row.get("key"):
            row["key"] = self._renamed(row["key"])
        return row

    def _digest(self, key: str, body: bytes) -> str:
        """Hashes the store's key too. Otherwise a counter would list the hashes of 1, 2, 3 ... for all other keys."""
        state = blake2b(f"{len(key)}:{key}".encode(errors="surrogatepass"), key=self._secret, digest_size=NUMBER_BYTES)
        state.update(body)
        return state.hexdigest()

    def _add_new_bytes(self, row: Row) -> None:
        if row.get("op") not in ("get", "get_many", "scan") or row.get("consistency") == "stale":
            return  # the checker skips stale reads, and would then lack their bytes
        parts = row.get("parts") or {row.get("key"): (None, row.get("value"))}
        for key, (_, value) in parts.items():
            if type(value) is RawValue and (new := self._reads.new_bytes(key, value)):
                row.setdefault(NEW_BYTES, {})[key] = new.hex()

    def _replace_values(self, row: Row) -> None:
        if type(value := row.get("value")) is RawValue:
            row["value"] = self._fingerprint(row["key"], value)
        for column in ("parts", "otherwise"):
            for key, part in (row.get(column) or {}).items():
                if type(part[1]) is RawValue:
                    part[1] = self._fingerprint(key, part[1])

    def _fingerprint(self, key: str, value: RawValue) -> str:
        if self.reveals_values and not key.startswith(DURABLE_KEYS):
            return Fingerprint.text_of(value.kind, value.body)
        return f"{value.kind}:{len(value.body)}:#{self._digest(key, value.body)}"

    def _rename_keys(self, row: Row) -> None:
        """Hashes the keys that are named by their content once more, with the run's secret.

        The new names have another order. So a range that begins or ends at such a key keeps only its prefix.
        """
        if scanned := row.get("scanned"):
            last_found = max(row["parts"]) if scanned.get("more") and row.get("parts") else None
            bounds = scanned.get("start_after"), scanned.get("until"), last_found
            is_in_order = all(self._renamed(bound) == bound for bound in bounds)
            row["scanned"] = (scanned if is_in_order else {}) | {"prefix": self._renamed(scanned["prefix"])}
        if key := row.get("key"):
            row["key"] = self._renamed(key)
        for column in ("parts", "otherwise", "conditions", "lifetimes_ms"):
            if by_key := row.get(column):
                row[column] = {self._renamed(key): each for key, each in by_key.items()}

    def _renamed(self, key: Any) -> Any:
        named = _NAMED_BY_CONTENT.fullmatch(key) if type(key) is str else None
        return key if named is None else named[1] + self._digest(named[1], named[2].encode())
