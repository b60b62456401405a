"""Takes the id of a `kv.once` call from its arguments, and copies the arguments of any call.

With `@kv.once`, one argument is the call's id. `identify` returns that id, and a fingerprint (a hash) of the other
arguments, which shows if a caller reuses the id for a different call.

A call runs again if another call's rejected commit has undone it. The first run may have changed a list among the
arguments, so the second run needs a copy that was made beforehand.
"""

from __future__ import annotations

import io
import uuid
from numbers import Integral
from typing import Any, Final, TypeAlias

from raft_actors.addons.durable_actors.process.actor_internals import added_parameters
from raft_actors.addons.durable_actors.scheduling.copies import pickled_copy
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.state.changes.fingerprints import DIGITS, fingerprint
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, is_constant, is_read_only
from raft_actors.common.signatures import signature_of
from raft_actors.kv.errors import InvalidArgument

Arguments: TypeAlias = tuple[tuple[Any, ...], dict[str, Any]]
"""The `args` and the `kwargs` of a call."""

ID_LENGTH_MAX: Final = 1024
"""A longer id is replaced by its fingerprint."""
PICKLED_BYTES_MAX: Final = 2**24
"""Larger arguments are not copied by pickling: a data set may not fit into memory twice."""


def identify(method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, str]:
    """Returns the id of a call of a `once` method, and the fingerprint of the other arguments. Raises
    `InvalidArgument`."""
    assert method.once_by is not None
    # None stands for `self`.
    bound = signature_of(method.function).bind(None, *args, **kwargs)
    bound.apply_defaults()
    for name in added_parameters():  # Ray's own parameters, such as `_ray_trace_ctx`, are not the user's arguments
        bound.arguments.pop(name, None)
    match bound.arguments.pop(method.once_by):
        case str(text):
            if len(text) > ID_LENGTH_MAX:
                text = fingerprint(text)[:DIGITS]
            call_id = method.name + "/" + text
        case uuid.UUID() as value:
            call_id = f"{method.name}/{value}"
        case Integral() as number:
            call_id = f"{method.name}#{int(number)}"
        case other:
            raise InvalidArgument(
                f"{method.once_by} is the id of a call of {method.name}, and cannot be a {type(other).__name__}: pass "
                "a str, an int or a UUID"
            )
    return call_id, fingerprint(list(bound.arguments.values()))


def are_scalars(arguments: Arguments) -> bool:
    """Whether all arguments are numbers, strings and the like, which no method can change."""
    args, kwargs = arguments
    if not args and not kwargs:
        return True
    return SCALARS.issuperset(map(type, (*args, *kwargs.values())))


def copy_arguments(arguments: Arguments, *, may_pickle: bool = False) -> Arguments | None:
    """Returns a copy of the arguments that the method's run cannot change, or None if there is no safe copy.

    Only constants and plain containers are copied. Any other object may be large, or mean something else as a copy.
    With `may_pickle`, such objects are copied by pickling. That is for a resumable method, which has to expect copies
    anyway, because Ray's retry after a crash also unpickles the arguments again."""
    if are_scalars(arguments):
        return arguments
    try:
        copied: Arguments = _copy_containers(arguments, {})
    except _MayChange, RecursionError:
        if not may_pickle:
            return None
        copied = pickled_copy(arguments, _SmallFile)
        if copied is arguments:  # the pickling has failed
            return None
    return copied


class _SmallFile(io.BytesIO):
    """Makes the pickling fail once it exceeds `PICKLED_BYTES_MAX`."""

    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > PICKLED_BYTES_MAX:
            raise BufferError
        return super().write(data)


def _copy_containers(value: Any, copies: dict[int, Any]) -> Any:
    """Copies nested dicts, tuples, lists and sets. Raises `_MayChange` at any other object that could be changed.

    `copies`: the copies so far, by the `id()` of the original, so that one list in two places stays one list."""
    kind = type(value)
    if kind in SCALARS:
        return value
    if id(value) in copies:
        return copies[id(value)]
    if kind is dict:
        copy = {_copy_containers(key, copies): _copy_containers(entry, copies) for key, entry in value.items()}
    elif kind is tuple or kind is list or kind is set:
        if SCALARS.issuperset(map(type, value)):  # saves a Python call for each element
            copy = kind(value)
        else:
            copy = kind([_copy_containers(element, copies) for element in value])
    elif is_constant(value) or is_read_only(value):
        copy = value
    else:
        raise _MayChange
    copies[id(value)] = copy
    return copy


class _MayChange(Exception):
    """An argument is neither constant nor a plain container."""
