"""The one table of types: what durable actors assume about a value, given its class.

For example, a `UUID` is a constant, so a dirty check need not look for changes inside a `UUID` in a `kv.Table`. A class
without a row in `_ROWS` counts as mutable, whatever its `__hash__` and `__eq__` do. So a missing row costs time or
raises an error, and only a wrong row can lose a change.

`kind_of` looks a value up. `is_constant` also looks inside tuples and other frozen values. A row names its class as
text, so that this file imports no library.

The constants are numbers, strings, bytes, enums, UUIDs, dates, paths, decimals, actor handles and `ObjectRef`s, and
tuples, frozensets and frozen dataclasses of them.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterable
from enum import Enum, auto
from functools import cached_property, lru_cache
from typing import Any, Final


class TypeKind(Enum):
    """How durable actors treat the values of a class."""

    SCALAR = auto()
    """None, a bool, an int, a float, a str or bytes."""
    CONSTANT = auto()
    """Cannot change, such as a date."""
    CODE = auto()
    """Belongs to the program and not to the state: a class or a module."""
    REFERENCE = auto()
    """Ray's `ObjectRef`. It is saved as its value or error (references.py)."""
    HANDLE = auto()
    """The handle of a Ray actor. It is saved as the actor's name or id, unless this actor has created that actor
    without a name (ray_handles.py)."""
    PLACEMENT_GROUP = auto()
    """It is saved as its id, unless `__init__` has made it (process/placement_groups.py)."""

    TUPLE = auto()
    """A tuple or a frozenset. It is constant if its items are."""
    FROZEN_STRUCT = auto()
    """A frozen dataclass or a named tuple. It is constant if its fields are."""
    FUNCTION = auto()
    """A function or a bound method. It is constant if it has no closure, and its `self` and defaults are constant."""

    CONTAINER = auto()
    """A list, a dict or a set."""
    TABLE = auto()
    """A `kv.Table`, or a `kv.List`, which keeps its items in one."""
    PRIMITIVE = auto()
    """A lock, a condition or a semaphore, or an event or a queue of asyncio (primitives.py)."""
    THREAD_SIGNAL = auto()
    """An event or a queue for threads. It consists of primitives and plain values (in_place.py)."""
    ARRAY = auto()
    """A NumPy array, which may be a view of another array (views.py)."""
    DICT_VIEW = auto()
    """The keys, values or items of a dict (views.py)."""
    DATA_FRAME = auto()
    """A pandas frame or series. Even independent frames share internal objects, so the search for objects that two
    values share (parts.py) does not look inside a frame."""
    THREAD = auto()
    """A thread. It is a resource: an object that ends with the process (resources.py). It can be saved as ended."""
    TASK = auto()
    """An asyncio task: a resource that can be saved as ended."""
    FUTURE = auto()
    """The future of an executor. It is saved as cancelled until it is done."""
    EXECUTOR = auto()
    """A resource with threads or processes of its own."""
    EVENT_LOOP = auto()
    """An asyncio event loop: a resource that refers to much of the process, so searches do not look inside it."""
    RESOURCE = auto()
    """Any other resource, such as a metric."""
    OS_OBJECT = auto()
    """A file, a socket or a subprocess. It has state that can be neither saved nor made again."""
    GENERATOR = auto()
    """A sync or async generator. Its position is state that cannot be saved."""
    PROCESS = auto()
    """Belongs to the process, such as a logger. It refers to much of the process, so searches do not look inside it."""
    MUTABLE = auto()
    """Every other class."""


SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
"""The classes of `TypeKind.SCALAR`, for loops in which a call of `kind_of` would be too slow."""

_ROWS: Final = (
    # Each row has a kind, a module, and names of classes in that module.
    # A name with + includes the subclasses. Other subclasses are mutable, because they may add attributes.
    (TypeKind.CONSTANT, "builtins", "complex range"),
    (TypeKind.CONSTANT, "types", "EllipsisType NotImplementedType GenericAlias UnionType"),
    (TypeKind.CONSTANT, "enum", "Enum+"),
    (TypeKind.CONSTANT, "uuid", "UUID"),
    (TypeKind.CONSTANT, "datetime", "date datetime time timedelta timezone"),
    (TypeKind.CONSTANT, "zoneinfo", "ZoneInfo"),
    (TypeKind.CONSTANT, "pytz", "BaseTzInfo+"),
    (TypeKind.CONSTANT, "dateutil.tz", "tzfile tzlocal tzoffset tzutc"),
    (TypeKind.CONSTANT, "pathlib", "PosixPath PurePosixPath PureWindowsPath"),
    (TypeKind.CONSTANT, "decimal", "Decimal"),
    (TypeKind.CONSTANT, "fractions", "Fraction"),
    (TypeKind.CONSTANT, "re", "Pattern"),
    (TypeKind.CONSTANT, "ipaddress", "IPv4Address IPv6Address IPv4Network IPv6Network IPv4Interface IPv6Interface"),
    (TypeKind.CONSTANT, "numpy", "bool_ int8 int16 int32 int64 uint8 uint16 uint32 uint64 float16 float32 float64"),
    (TypeKind.CONSTANT, "numpy", "longdouble complex64 complex128 str_ bytes_ datetime64 timedelta64 dtype+ ufunc"),
    (TypeKind.CONSTANT, "pandas", "Timestamp Timedelta Period Interval"),
    (TypeKind.CONSTANT, "pandas.tseries.offsets", "BaseOffset+"),
    (TypeKind.CONSTANT, "pyarrow", "DataType+ Field Schema"),
    (TypeKind.CONSTANT, "torch", "device dtype Size"),
    (TypeKind.CONSTANT, "ray", "ActorID JobID NodeID PlacementGroupID TaskID WorkerID"),
    (TypeKind.CONSTANT, "raft_actors.addons.durable_actors.state.objects.trials", "TrialPlaceholder"),
    (TypeKind.PLACEMENT_GROUP, "ray.util.placement_group", "PlacementGroup"),
    (TypeKind.CODE, "builtins", "type+"),
    (TypeKind.CODE, "types", "ModuleType+ CodeType MethodDescriptorType WrapperDescriptorType"),
    (TypeKind.REFERENCE, "ray", "ObjectRef+"),
    (TypeKind.HANDLE, "ray.actor", "ActorHandle+"),
    (TypeKind.HANDLE, "raft_actors.addons.durable_actors.process.actor_internals", "HandleStandIn+"),
    (TypeKind.TUPLE, "builtins", "tuple frozenset"),
    (TypeKind.FUNCTION, "types", "FunctionType BuiltinFunctionType MethodType"),
    (TypeKind.CONTAINER, "builtins", "list dict set"),
    (TypeKind.TABLE, "raft_actors.addons.durable_actors.table", "Table"),
    (TypeKind.TABLE, "raft_actors.addons.durable_actors.lists", "List"),
    (TypeKind.PRIMITIVE, "_thread", "LockType RLock"),
    (TypeKind.PRIMITIVE, "threading", "Condition+ Semaphore+"),
    (TypeKind.PRIMITIVE, "asyncio", "Lock+ Condition+ Event+ Semaphore+ Queue+"),
    (TypeKind.ARRAY, "numpy", "ndarray"),
    (TypeKind.DICT_VIEW, "_collections_abc", "dict_keys dict_values dict_items"),
    (TypeKind.DATA_FRAME, "pandas", "DataFrame+ Series+"),
    (TypeKind.THREAD_SIGNAL, "threading", "Event+"),
    (TypeKind.THREAD_SIGNAL, "queue", "Queue+"),
    (TypeKind.THREAD, "threading", "Thread+"),
    (TypeKind.TASK, "asyncio", "Task+"),
    (TypeKind.TASK, "raft_actors.addons.durable_actors.stored_names", "EndedTask"),
    (TypeKind.FUTURE, "concurrent.futures", "Future"),
    (TypeKind.EXECUTOR, "concurrent.futures", "Executor+"),
    (TypeKind.EVENT_LOOP, "asyncio", "AbstractEventLoop+"),
    (TypeKind.RESOURCE, "threading", "local+"),
    (TypeKind.RESOURCE, "ray.util.metrics", "Metric+"),
    (TypeKind.OS_OBJECT, "io", "TextIOWrapper BufferedReader BufferedWriter BufferedRandom FileIO"),
    (TypeKind.OS_OBJECT, "socket", "socket+"),
    (TypeKind.OS_OBJECT, "subprocess", "Popen+"),
    (TypeKind.GENERATOR, "types", "GeneratorType AsyncGeneratorType"),
    (TypeKind.PROCESS, "types", "FrameType"),
    (TypeKind.PROCESS, "contextvars", "Context"),
    (TypeKind.PROCESS, "logging", "Logger+"),
)
ALWAYS_CONSTANT: Final = (
    TypeKind.SCALAR,
    TypeKind.CONSTANT,
    TypeKind.CODE,
    TypeKind.REFERENCE,
    TypeKind.HANDLE,
    TypeKind.PLACEMENT_GROUP,
)
RESOURCES: Final = (TypeKind.THREAD, TypeKind.TASK, TypeKind.EXECUTOR, TypeKind.EVENT_LOOP, TypeKind.RESOURCE)
FROZEN: Final = (TypeKind.TUPLE, TypeKind.FROZEN_STRUCT, TypeKind.FUNCTION)
"""These values cannot change themselves, but may hold something that can."""

CLASSES_MAX: Final = 10_000
_KINDS: Final[dict[type, TypeKind]] = {}
"""A cache of up to `CLASSES_MAX` classes."""


def kind_of(value: object) -> TypeKind:
    cls = type(value)
    kind = _KINDS.get(cls)
    if kind is None:
        if len(_KINDS) >= CLASSES_MAX:
            _KINDS.clear()
        kind = _KINDS[cls] = _look_up(cls)
    return kind


def _look_up(cls: type) -> TypeKind:
    if cls in SCALARS:
        return TypeKind.SCALAR
    for kind, module, names in _ROWS:
        for name in names.split():
            # No value of a library's class can exist before the library is imported.
            listed = getattr(sys.modules.get(module), name.removesuffix("+"), None)
            if cls is listed or (name.endswith("+") and listed in cls.__mro__):
                return kind
    return TypeKind.FROZEN_STRUCT if _is_frozen_struct(cls) else TypeKind.MUTABLE


def imported(*names: str) -> tuple[type, ...]:
    """Returns those of the classes, such as "numpy.ndarray", whose modules are imported."""
    classes = []
    for name in names:
        module, _, class_name = name.rpartition(".")
        cls = getattr(sys.modules.get(module), class_name, None)
        if cls:
            classes.append(cls)
    return tuple(classes)


def _is_frozen_struct(cls: Any) -> bool:
    """Whether the class is a named tuple or a frozen dataclass whose objects can hold nothing but their fields."""
    if issubclass(cls, tuple):
        return hasattr(cls, "_fields") and not cls.__dictoffset__  # 0: its objects have no `__dict__`
    options = vars(cls).get("__dataclass_params__")  # a subclass that is no dataclass itself can set new attributes
    if options is None or not (options.frozen and options.eq):
        return False
    return not cached_names(cls) and cls.__new__ is object.__new__  # a base such as list has contents beside the fields


@lru_cache(1000)
def cached_names(cls: type) -> frozenset[str]:
    """Returns the attributes in which the class's `cached_property` members store their values."""
    members = [member for base in cls.__mro__ for member in vars(base).copy().items()]
    return frozenset(name for name, member in members if isinstance(member, cached_property))


def is_constant(value: Any) -> bool:
    """Whether nothing in the value can change, at any depth."""
    pending = [value]
    seen = set[int]()
    while pending:
        part = pending.pop()
        kind = kind_of(part)
        if kind in ALWAYS_CONSTANT or id(part) in seen:
            continue
        if kind not in FROZEN:
            return False
        seen.add(id(part))
        pending += contents(part)
    return True


def contents(frozen: Any) -> Iterable[Any]:
    """Returns what a value of a kind in `FROZEN` holds."""
    if isinstance(frozen, tuple | frozenset):
        return frozen
    if kind_of(frozen) is TypeKind.FROZEN_STRUCT:
        fields = [getattr(frozen, field.name, None) for field in dataclasses.fields(frozen)]
        return [*fields, *getattr(frozen, "__dict__", {}).values()]
    if hasattr(frozen, "__self__"):  # a bound method or a built-in function
        return [frozen.__self__]
    keyword_defaults = frozen.__kwdefaults__ or {}
    return [frozen.__closure__, frozen.__defaults__, *keyword_defaults.values(), *vars(frozen).values()]


def is_read_only(value: Any) -> bool:
    """Whether the value is a buffer through which nothing can be written, as the arrays among Ray's arguments are."""
    if kind_of(value) is TypeKind.ARRAY:
        return not (value.flags.writeable or value.dtype.hasobject)
    return type(value) is memoryview and value.readonly
