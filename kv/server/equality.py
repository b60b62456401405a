"""Compares a stored value with the operand of a `kv.value_of` condition, as Python's `==` does.

Two values are equal if their encodings are, or if both are *canonical* and `==` holds for them. Canonical bytes are
exactly those that `values.encode` writes for some native value. So a pickle equals only its own bytes, and is never
opened.

Every member must reach the same answer, also for bytes that no client writes. Versions of msgpack differ in which of
those they decode: deep nesting, or a timestamp behind a repeated key. Such bytes are not canonical, so they are unequal
whether or not they can be decoded. Among native values, `==` is the same in every Python.

Decoding a megabyte of tuples takes a third of a second, during which no member serves. So `_search` first looks for a
proof that the values differ, and opens only the tuples whose bytes differ. It changes no answer.

The answers are results of logged commands, and must never change. If `values.encode` learns another native type, that
type must stay unequal here.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import compress, islice
from operator import ne
from typing import Any, Final

import msgpack

from raft_actors.config import MIB
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import COMPARISON_TOO_LARGE, OperationRejected, ValueUnreadable
from raft_actors.kv.protocol.encoded import Encoded, ValueKind
from raft_actors.kv.protocol.values import SHORT_LIST_MAX, decode_unchecked, encode
from raft_actors.protocol.codec import require_whole

_DECODED_KINDS: Final = frozenset({ValueKind.OTHER, ValueKind.LIST})
"""The kinds in which equal values can have different encodings. Values of two kinds are never equal."""
_SIZE_RATIO_MAX: Final = 9
"""Equal values differ most in size if each number has 1 byte as an int in one, and 9 as a float in the other."""
_SEARCHED_MAX: Final = 64
"""Parts that `_search` visits, before the values are decoded instead."""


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
            if any(islice(_search(stored[1:], operand[1:]), _SEARCHED_MAX)):
                return False
            found, expected = (decode_unchecked(Encoded(data), allow_pickle=False) for data in (stored, operand))
            return found == expected and _is_canonical(stored, found) and _is_canonical(operand, expected)
        except ValueError, msgpack.UnpackException, ValueUnreadable, OperationRejected:  # damaged, or not native
            return False
        except RecursionError:  # nested far deeper than a native value
            return False


def _search(one: Any, other: Any) -> Iterator[bool]:
    """Visits the differing parts of two values from `_outline`, and yields for each whether it proves them unequal."""
    if type(one) is type(other) is bytes:  # tuples; or real bytes, for which any proof or error is right
        one, other = _outline(one), _outline(other)
    elif type(one) is type(other) is dict and one.keys() == other.keys():
        one, other = tuple(one.values()), tuple(map(other.get, one))
    yield not (type(one) is type(other) is tuple and len(one) == len(other))
    for parts in compress(zip(one, other, strict=True), map(ne, one, other, strict=True)):
        yield from _search(*parts)


def _outline(body: bytes) -> tuple[Any, ...]:
    """Decodes a row of msgpack values without a step of Python for each. A list becomes a tuple, and a tuple stays
    bytes: an empty dict's `get` returns its second argument, the extension's data."""

    def decode(length_max: int) -> tuple[Any, ...]:
        unpacker = msgpack.Unpacker(
            max_buffer_size=len(body), max_array_len=length_max, use_list=False, ext_hook={}.get
        )
        unpacker.feed(body)
        return tuple(unpacker)

    with suppress(ValueError):  # short lists cannot claim much memory, and `require_whole` is slow on a long row
        return decode(SHORT_LIST_MAX)
    require_whole(body)
    return decode(len(body))


def _is_canonical(data: bytes, decoded: Any) -> bool:
    return encode(decoded, allow_pickle=False, value_bytes_max=len(data)).data == data
