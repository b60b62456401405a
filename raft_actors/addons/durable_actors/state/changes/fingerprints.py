"""Hashes a Python value by its content, so that equal values have the same fingerprint in every process.

For example, a caller reuses a `kv.once` id with other arguments. The actor notices that, because the arguments'
fingerprint differs from the stored one. Fingerprints have three more uses: to notice that `__init__` creates other
values than before (start/versions.py), to notice that the code of an entity's class has changed
(entities/caller/deployment.py), and to shorten a long call id (scheduling/arguments.py). No fingerprint decides what is
saved.

The hash of a pickle will not do: its bytes depend on the order of a set, on which equal strings are one object, and on
the job that defined a class. Some values are normalized first, to leave out their layout in memory: the strides of an
array, or the blocks of a pandas frame.

Fingerprints are stored, so the result for a value must never change. A fingerprint is 32 hex digits and a suffix:

    "="    Nothing was normalized.
    "+"    Something was normalized.
    "@"    The value holds a handle of the durable object's own store, such as a client. The store's name was left
           out, because a restore may change that name. Or no store was given, and the value holds any client.
    none   Release 1.1.0 has stored the fingerprint. That release normalized nothing.

Compare fingerprints with `differ`, because an earlier release may have stored other digits for an equal value. `differ`
reports no difference between "+" and no suffix. Nor does it between "@" and any other form, because releases up to 2.1
hashed the store's name too.

Some values, such as a path, have given other digits on each version of Python. Such a value gets one fingerprint for
each *dialect*, joined by commas, and two values differ only if they have none in common.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import marshal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields, is_dataclass, replace
from datetime import UTC, datetime
from decimal import MAX_PREC, Context, Decimal
from enum import Enum, auto
from functools import lru_cache
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final, cast

from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, cached_names, imported, kind_of
from raft_actors.addons.durable_actors.store import Client, memory_of, options_of, reduce_by_rule
from raft_actors.addons.durable_actors.store_handles import CollectionHandle, OwnStore, StoreHandle

OBJECTS_MAX: Final = 50_000
DEEP_OBJECTS_MAX: Final = 2_000_000
FLAT_LENGTH_MIN: Final = 1000
"""A longer list of scalars is hashed at once, and counts as one object."""
DIGITS: Final = 32


def fingerprint(value: Any, own_store: OwnStore | None = None) -> str:
    """Returns the fingerprint, or "" if the value has a cycle or too many parts, or cannot be read. The fingerprints of
    equal values of equal types do not `differ`. `own_store`: its handles are hashed without its name."""
    try:
        first = _hash(value, walk := _Walk(own_store, _Dialect.PYTHON_3_12))
        others = [_hash(value, _Walk(own_store, each)) for each in _Dialect if each in walk.other_dialects]
        return ",".join(dict.fromkeys([first, *others]))
    except Exception:  # `_TooLarge`, or whatever a library raises, as for a tensor without data
        return ""


def deep_fingerprint(value: Any) -> str:
    """Like `fingerprint`, but accepts cycles and `DEEP_OBJECTS_MAX` parts, and leaves out what a `cached_property` has
    stored."""
    walk = _Walk(None, _Dialect.PYTHON_3_12, objects_left=DEEP_OBJECTS_MAX, known={})
    try:
        return _hash(value, walk)
    except Exception:  # as above
        return ""


def _hash(value: Any, walk: _Walk) -> str:
    digest = _digest(value, walk, outer=())
    if walk.has_own_handle:
        return digest.hex() + "@"
    return digest.hex() + ("+" if walk.has_normal_form else "=")


def differ(first: str | None, second: str | None) -> bool:
    """Whether two fingerprints prove that their values differ. None and "" stand for an unknown value, and prove
    nothing."""
    if not (first and second):
        return False
    return all(itertools.starmap(_hashes_differ, itertools.product(first.split(","), second.split(","))))


def _hashes_differ(first: str, second: str) -> bool:
    if first.endswith("@") != second.endswith("@"):
        return False
    # The suffixes "" and "+" are those of release 1.1.0 and of a normalized value, whose digits are not comparable.
    suffixes = {first[DIGITS:], second[DIGITS:]}
    if suffixes == {"", "+"}:
        return False
    return first[:DIGITS] != second[:DIGITS]


class _Dialect(Enum):
    """How a version of Python describes the values of its standard library."""

    PYTHON_3_11 = auto()
    """Is like 3.12, but has no class `builtin_method`, whose instance the pickle of a `ZoneInfo` holds."""
    PYTHON_3_12 = auto()
    """Pickles a path by its parts, so that equal paths have equal digits."""
    PYTHON_3_13 = auto()
    """Pickles a path as it was spelled, so that `Path("a/b")` differs from `Path("a") / "b"`. So does 3.14."""


@dataclass
class _Walk:
    """The state of one pass over a value."""

    own_store: OwnStore | None
    dialect: _Dialect
    other_dialects: set[_Dialect] = field(default_factory=set)
    """The dialects that give the value other digits."""
    objects_left: int = OBJECTS_MAX
    has_normal_form: bool = False
    has_own_handle: bool = False
    known: dict[int, tuple[bytes, Any]] | None = None
    """Only in a deep walk: by id, the digest of each object that it has entered, and the object, which keeps its id."""


class _TooLarge(Exception):
    """The value has a cycle, or more than `OBJECTS_MAX` parts."""


def _digest(value: Any, walk: _Walk, outer: tuple[int, ...]) -> bytes:
    """Hashes the value's class name and content. `outer`: the ids of the objects that contain this one."""
    walk.objects_left -= 1
    if walk.objects_left < 0 or (walk.known is None and id(value) in outer):
        raise _TooLarge
    outer = (*outer, id(value))
    if walk.known is None or type(value) in SCALARS:
        return _digest_content(value, walk, outer)
    if id(value) not in walk.known:
        walk.known[id(value)] = b"cycle to depth %d" % len(outer), value
        walk.known[id(value)] = _digest_content(value, walk, outer), value
    return walk.known[id(value)][0]


def _digest_content(value: Any, walk: _Walk, outer: tuple[int, ...]) -> bytes:
    cls = type(value)
    if cls is Decimal or (cls is datetime and value.tzinfo):  # these have several spellings, of which one is normal
        value = _normal_spelling(value, walk)
    elif issubclass(cls, CollectionHandle):  # counts without its class's `allow_pickle`
        value = replace(value)
    if cls is bytes or cls is bytearray:
        content = value
    elif cls is str:
        content = value.encode(errors="surrogatepass")
    elif cls is int:
        content = hex(value).encode()
    elif value is None or cls in (bool, float):
        content = repr(value).encode()
    elif isinstance(value, type | FunctionType | BuiltinFunctionType):
        content = value.__name__.encode()
        if cls is not BuiltinFunctionType and issubclass(cls, BuiltinFunctionType):
            walk.other_dialects.add(_Dialect.PYTHON_3_11)
            cls = BuiltinFunctionType if walk.dialect is _Dialect.PYTHON_3_11 else cls
    elif isinstance(value, set | frozenset):
        content = b"".join(sorted([_digest(item, walk, outer) for item in value]))
    elif cls in (list, tuple) and len(value) > FLAT_LENGTH_MIN and SCALARS.issuperset(map(type, value)):
        content = marshal.dumps(value, 2)  # this version of the format does not show which items are one object
    elif cls is dict:
        content = b"".join(sorted([_digest(item, walk, outer) for item in value.items()]))
    elif walk.own_store is not None and issubclass(cls, StoreHandle) and walk.own_store.owns(value):
        walk.has_own_handle = True
        # A client counts by its options, such as its timeout. Another handle, such as a queue, counts by its name.
        content = _digest(options_of(value) if isinstance(value, Client) else value.name, walk, outer)
    elif walk.own_store is None and issubclass(cls, Client):  # its pickle also holds a guess of the leader
        walk.has_own_handle = True
        content = _digest((value.group, options_of(value)), walk, outer)
    elif (form_of := _normal_form(cast("Any", cls))) is not None:
        walk.has_normal_form = True
        return _digest(form_of(value), walk, outer)
    else:
        parts = value if cls in (list, tuple) else _parts(value, walk)
        content = b"".join([_digest(part, walk, outer) for part in parts])
    return hashlib.sha256(cls.__name__.encode() + b" " + content).digest()[:16]


def _normal_spelling(value: Decimal | datetime, walk: _Walk) -> Decimal | datetime:
    """Returns a decimal without trailing zeros, or a time in UTC."""
    normal = value.normalize(Context(MAX_PREC)) if isinstance(value, Decimal) else value.astimezone(UTC)
    if repr(value) != repr(normal):
        walk.has_normal_form = True
    return normal


@lru_cache(1000)
def _normal_form(cls: type) -> Callable[[Any], Any] | None:
    """Returns the function that normalizes a value of this class, or None if the class needs none. A class needs one if
    two equal values can have different pickles."""
    if is_dataclass(cls) and not all(each.compare for each in fields(cls)):
        compared = [each.name for each in fields(cls) if each.compare]
        return lambda value: (cls.__name__, [getattr(value, name, None) for name in compared])
    for names, content_of in _NORMAL_FORMS:
        # `imported` returns the named classes of those libraries that the process has imported already.
        if issubclass(cls, imported(*names.split())):
            return lambda value: (names, content_of(value))
    return None


def _of_array(array: Any) -> Any:
    if array.dtype.names:  # the bytes between the fields are arbitrary
        return {name: array[name] for name in array.dtype.names}
    is_masked = hasattr(array, "filled")
    items = array.ravel().tolist() if array.dtype.hasobject else array.tobytes()  # `tobytes` hides masked values
    extras = sys.modules["numpy"].ma.getmaskarray(array) if is_masked else getattr(array, "__dict__", None)
    return str(array.dtype), array.shape, items, extras


def _of_tensor(tensor: Any) -> Any:
    torch = sys.modules["torch"]
    data = tensor.detach().cpu()
    if data.layout != torch.strided:
        sparse = data.to_sparse_coo().coalesce()
        return tuple(data.shape), sparse.indices(), sparse.values()
    if data.is_quantized:
        data = data.dequantize()
    # Copy, because the storage of a slice also holds the elements outside the slice.
    dense = torch.empty(data.shape, dtype=data.dtype).copy_(data)
    return str(tensor.dtype), tuple(data.shape), bytes(memory_of(dense.untyped_storage()))


def _of_pandas(data: Any) -> Any:
    """Takes a frame, a series or an index."""
    if data.ndim == 2:  # a frame
        return data.columns, data.index, [column.array for _, column in data.items()]
    if hasattr(data, "iloc"):  # a series
        return data.name, data.index, data.array
    return list(data.names), [data.get_level_values(level).array for level in range(data.nlevels)]


def _of_column(column: Any) -> Any:
    if type(column) is sys.modules["pandas"].arrays.NumpyExtensionArray:
        return column.to_numpy()
    # `hash_array` would hash arbitrary objects by their `str`, so it gets only strings and columns without objects.
    if column.dtype.kind != "O" or column.dtype.name in ("str", "string"):
        return str(column.dtype), sys.modules["pandas"].util.hash_array(column)
    return str(column.dtype), column.to_numpy(object)


_NORMAL_FORMS: Final[list[tuple[str, Callable[[Any], Any]]]] = [
    ("numpy.ndarray", _of_array),
    ("torch.Tensor", _of_tensor),
    ("torch.UntypedStorage torch.TypedStorage", lambda storage: bytes(memory_of(storage.untyped().cpu()))),
    ("pandas.DataFrame pandas.Series pandas.Index", _of_pandas),
    ("pandas.api.extensions.ExtensionArray", _of_column),
    ("pyarrow.Table pyarrow.RecordBatch", lambda table: (table.column_names, table.columns)),
    ("pyarrow.Array pyarrow.ChunkedArray", lambda column: (str(column.type), column.to_pylist())),
    ("builtins.memoryview", lambda view: (view.format, view.shape, view.tobytes())),
    ("collections.defaultdict", dict),
]
"""Each row has the names of some classes, and the function that returns the normalized content of their values. The
string of names enters the fingerprint, so it must never be edited."""


def _parts(value: Any, walk: _Walk) -> list[Any]:
    """Returns what a pickle of the object would hold. An object that cannot be pickled has only its type."""
    cls: Any = type(value)
    if cls is itertools.count:  # as Python pickled these two up to 3.13
        _, (number, step) = reduce_by_rule(value, is_state=False)
        return [cls, (number,) if type(number) is type(step) is int and step == 1 else (number, step)]
    if cls is itertools.cycle:
        _, (source, seen) = reduce_by_rule(value, is_state=False)
        return [cls, (source,), (seen, False)]
    if cls.__reduce__ is PurePath.__reduce__ and walk.dialect is not _Dialect.PYTHON_3_13:
        walk.other_dialects.add(_Dialect.PYTHON_3_13)
        return [cls, value.parts]
    # An `ObjectRef`, an actor's handle and a thread count only by their type too.
    if kind_of(value) not in (TypeKind.REFERENCE, TypeKind.HANDLE, TypeKind.THREAD):  # these differ in each process
        with contextlib.suppress(Exception):  # the value's own methods may raise anything
            parts = [list(part) if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)]
            if walk.known is not None and (cached := cached_names(cls)):
                parts[2:3] = [_without(cached, state) for state in parts[2:3]]
            return parts
    return []


def _without(names: frozenset[str], state: Any) -> Any:
    """Leaves attributes out of an object's pickled state, which for a pydantic model has them under "__dict__"."""
    if type(state) is not dict:
        return state
    return {key: _without(names, v) if key == "__dict__" else v for key, v in state.items() if key not in names} or None
