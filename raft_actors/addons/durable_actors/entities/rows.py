"""Describes the rows of `Entities.map` on their way to a host, and their outcomes on the way back.

A *row* is one invocation of the method: `accounts.map("credit", ["ann", "bob"], [5, 7])` has two rows.

Thousands of rows share one Ray call. If Ray pickled them together, one result that cannot be pickled would fail them
all. So each value is *packed* by itself, which also tells its size.
"""

from __future__ import annotations

import io
import pickle
from traceback import format_exception_only
from types import FunctionType
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from ray import cloudpickle

from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, kind_of
from raft_actors.addons.durable_actors.store import is_importable
from raft_actors.kv.errors import DurableActorError

RowStatus: TypeAlias = Literal["answered", "raised", "not_applied", "unknown"]
"""`Entities.map` explains each."""

NUMBER_BYTES: Final = 8


class PickledValue(NamedTuple):
    data: bytes
    left_to_ray: list[object]
    """The objects that `data` names only by their position here. Ray has to see each `ObjectRef` and actor handle, to
    count its references. And Ray pickles a script's class once for all rows."""


PackedValue: TypeAlias = PickledValue | bool | int | float | str | bytes | None
PackedRow: TypeAlias = list[PackedValue]
"""The arguments of one row."""


class RowFailure(NamedTuple):
    """The outcome of a row that has an exception in place of a result."""

    status: RowStatus
    error: PackedValue
    traceback: str = ""

    @classmethod
    def of(cls, status: RowStatus, error: Exception, traceback: str = "") -> RowFailure:
        try:
            return cls(status, pack(error), traceback)
        except Exception as cause:  # the exception's attributes may raise anything
            return cls(status, pack(cannot_travel(cause, error)), traceback)


RowOutcome: TypeAlias = PackedValue | RowFailure
"""A packed value is the result of an answered row."""


def pack(value: Any) -> PackedValue:
    """Returns a form of the value that nothing can change. Raises whatever pickling raises."""
    if type(value) in SCALARS:
        scalar: PackedValue = value
        return scalar
    with io.BytesIO() as file:
        pickler = _RowPickler(file)
        pickler.dump(value)
        return PickledValue(file.getvalue(), pickler.left_to_ray)


def unpack(packed: PackedValue) -> Any:
    """Returns a new copy of the value. Raises whatever unpickling raises."""
    if isinstance(packed, PickledValue):
        return _RowUnpickler(packed).load()
    return packed


def packed_bytes(packed: PackedValue) -> int:
    """Returns the approximate size."""
    if isinstance(packed, PickledValue):
        return len(packed.data)
    if isinstance(packed, (str, bytes)):
        return len(packed)
    return NUMBER_BYTES


def cannot_travel(cause: Exception, value: object = None) -> DurableActorError:
    """Returns the error that takes the place of `value`, a row's result or exception. `cause`: pickle's error."""
    what = "the result or exception of this row"
    if isinstance(value, Exception):
        what = f"the exception of this row ({''.join(format_exception_only(value)).strip():.300})"
    return DurableActorError(
        f"{what} does not survive pickling ({cause!r}), which has not undone the row's changes: let the method return "
        "and raise only what can be pickled and unpickled",
        outcome="unknown",
    )


def _left_to_ray(position: int) -> object:
    """Stands in a pickle for the object `PickledValue.left_to_ray[position]`."""
    raise AssertionError("only a name: `_RowUnpickler` replaces this function")


def _new_exception(cls: type[BaseException], args: tuple[object, ...]) -> BaseException:
    """Python unpickles an exception as `cls(*args)`. An `__init__` that formats the message then does so again, as in
    "no page no page 7". So this function restores `args` afterwards."""
    error = cls(*args)
    BaseException.__init__(error, *args)
    return error


class _RowPickler(cloudpickle.CloudPickler):  # type: ignore[misc]  # our own check skips Ray's types
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.left_to_ray: Final[list[object]] = []

    def reducer_override(self, obj: Any) -> Any:
        """Pickle calls this for each object. An exception without pickling rules of its own gets `_new_exception`.
        References, actor handles, and classes or functions that cannot be imported go into `left_to_ray`."""
        cls: type[object] = type(obj)
        is_plain_exception = cls.__reduce__ is BaseException.__reduce__ and cls.__reduce_ex__ is object.__reduce_ex__
        if is_plain_exception and cls not in self.dispatch_table:
            return _new_exception, (cls, obj.args), vars(obj) or None
        if issubclass(cls, (type, FunctionType)):
            is_left = not is_importable(obj)
        else:
            is_left = kind_of(obj) in (TypeKind.REFERENCE, TypeKind.HANDLE)
        if not is_left:
            return super().reducer_override(obj)
        self.left_to_ray.append(obj)
        return _left_to_ray, (len(self.left_to_ray) - 1,)


class _RowUnpickler(pickle.Unpickler):
    def __init__(self, value: PickledValue) -> None:
        super().__init__(io.BytesIO(value.data))
        self._left_to_ray = value.left_to_ray

    def find_class(self, module: str, name: str) -> Any:
        if module == __name__ and name == _left_to_ray.__name__:
            return self._left_to_ray.__getitem__
        return super().find_class(module, name)
