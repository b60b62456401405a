"""Hashes a Python value by its content, so that equal values have the same hash (*fingerprint*) in every process.

Durable actors use fingerprints only to detect two things: a `kv.once` id that is reused with other arguments, and an
`__init__` that now creates other values. No fingerprint decides what is saved.

The hash of a pickle will not do: its bytes depend on the order of a set, on which equal strings are one object, and on
the job that defined a class. Fingerprints are stored, so the result for a value must never change.
"""

from __future__ import annotations

import hashlib
import marshal
from collections.abc import Iterator
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

from raft_actors.kv.durable_actors.state.kinds import SCALARS, TypeKind, kind_of

OBJECTS_MAX: Final = 50_000
FLAT_LENGTH_MIN: Final = 1000
"""A longer list of scalars is hashed at once, and counts as one object."""


def fingerprint(value: Any) -> str:
    """Returns 32 hex digits, or "" if the value has a cycle or too many parts. Equal values of equal types have equal
    fingerprints."""
    try:
        return _digest(value, iter(range(OBJECTS_MAX)), ()).hex()
    except (RecursionError, _TooLarge):
        return ""


def differ(first: str | None, second: str | None) -> bool:
    """Whether two fingerprints prove that their values differ."""
    return bool(first and second and first != second)


class _TooLarge(Exception):
    """The value has a cycle, or more than `OBJECTS_MAX` parts."""


def _digest(value: Any, budget: Iterator[int], outer: tuple[int, ...]) -> bytes:
    """Hashes the value's class name and content. `budget`: gives one item for each object that may still be visited.
    `outer`: the ids of the objects that contain this one."""
    if next(budget, None) is None or id(value) in outer:
        raise _TooLarge
    kind, outer = type(value), (*outer, id(value))
    if kind is bytes or kind is bytearray:
        content = value
    elif kind is str:
        content = value.encode(errors="surrogatepass")
    elif kind is int:
        content = hex(value).encode()
    elif value is None or kind in (bool, float):
        content = repr(value).encode()
    elif isinstance(value, type | FunctionType | BuiltinFunctionType):
        content = value.__name__.encode()
    elif isinstance(value, set | frozenset):
        content = b"".join(sorted([_digest(each, budget, outer) for each in value]))
    elif kind in (list, tuple) and len(value) > FLAT_LENGTH_MIN and SCALARS.issuperset(map(type, value)):
        content = marshal.dumps(value, 2)  # this version of the format does not show which items are one object
    elif kind is dict:
        content = b"".join(sorted([_digest(each, budget, outer) for each in value.items()]))
    else:
        content = b"".join(
            [_digest(each, budget, outer) for each in (value if kind in (list, tuple) else _parts(value))]
        )
    return hashlib.sha256(kind.__name__.encode() + b" " + content).digest()[:16]


def _parts(value: Any) -> list[Any]:
    """Returns what a pickle of the object would hold. An object that cannot be pickled has only its type."""
    if kind_of(value) in (TypeKind.REFERENCE, TypeKind.HANDLE, TypeKind.THREAD):  # new ones in each process
        return []
    try:
        return [list(part) if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)]
    except Exception:  # the value's own methods may raise anything
        return []
