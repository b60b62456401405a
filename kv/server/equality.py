"""Compares a stored value with the operand of a `kv.value_of` condition, as Python's `==` does.

Two values are equal if their encodings are, or if both are *canonical* and `==` holds for them. Canonical bytes are
exactly those that `values.encode` writes for some native value. So a pickle equals only its own bytes, and is never
opened.

Every member must reach the same answer, also for bytes that no client writes. Versions of msgpack differ in which of
those they decode: deep nesting, or a timestamp behind a repeated key. Such bytes are not canonical, so they are unequal
whether or not they can be decoded. Among native values, `==` is the same in every Python.

The answers are results of logged commands, and must never change. If `values.encode` learns another native type, that
type must stay unequal here.
"""

from __future__ import annotations

from typing import Any, Final

from raft_actors.config import MIB
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import COMPARISON_TOO_LARGE, OperationRejected, ValueUnreadable
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.values import decode_unchecked, encode

_DECODED_KINDS: Final = frozenset({ValueKind.OTHER, ValueKind.LIST})
"""The kinds in which equal values can have different encodings. Values of two kinds are never equal."""
_SIZE_RATIO_MAX: Final = 9
"""Equal values differ most in size if each number has 1 byte as an int in one, and 9 as a float in the other."""


class Comparer:
    """Compares the values of one commit. It limits the bytes that it decodes, because every member waits for that."""

    def __init__(self, limits: Limits) -> None:
        self._decoded_bytes = 0
        self._decoded_bytes_max = 2 * max(limits.value_bytes_max, MIB)
        """Enough for any one condition."""

    def are_equal(self, stored: bytes, operand: bytes) -> bool:
        """Takes any two encoded values. Raises `SizeLimitExceeded` once the commit has used up its limit."""
        if stored == operand:
            return True
        shorter, longer = sorted((len(stored) - 1, len(operand) - 1))
        if stored[0] != operand[0] or stored[0] not in _DECODED_KINDS or longer > _SIZE_RATIO_MAX * shorter:
            return False
        self._decoded_bytes += shorter + longer
        if self._decoded_bytes > self._decoded_bytes_max:
            raise COMPARISON_TOO_LARGE.of(size_bytes_max=self._decoded_bytes_max)
        try:
            found, expected = (decode_unchecked(Encoded(data), allow_pickle=False) for data in (stored, operand))
            return found == expected and _is_canonical(stored, found) and _is_canonical(operand, expected)
        except ValueUnreadable, OperationRejected:  # damaged, or not native
            return False
        except RecursionError:  # nested far deeper than a native value
            return False


def _is_canonical(data: bytes, decoded: Any) -> bool:
    return encode(decoded, allow_pickle=False, value_bytes_max=len(data)).data == data
