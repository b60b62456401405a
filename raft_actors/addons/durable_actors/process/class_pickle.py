"""Pickles a durable class for its Ray processes, and explains a global variable that cannot go along.

A class of the user's script is pickled with every global variable that its methods use. An HTTP client holds locks, so
its pickle fails. A function with `functools.cache` is pickled as `__main__.name`, which no other process can import.
"""

from __future__ import annotations

import functools
import io
from annotationlib import ForwardRef
from types import FunctionType
from typing import Any, Final

from raft_actors.addons.durable_actors.store import cloudpickle_in_use
from raft_actors.common.signatures import annotation_advice
from raft_actors.errors import ConfigError

_CACHED_FUNCTION: Final = type(functools.cache(len))
_CURE: Final = (
    "move it into a module that the script imports, and that every node has. There, a function with @functools.cache "
    "makes one client or connection for each process"
)


def pickled_class(cls: type) -> bytes:
    """Returns cloudpickle's pickle of the class. Raises `ConfigError` if no other process could get the class."""
    reached: dict[int, Any] = {}
    data = _dumps(cls, reached)
    for obj in reached.values():
        if type(obj) is _CACHED_FUNCTION and obj.__module__ == "__main__":
            raise ConfigError(
                f"{cls.__name__} uses the script's cached function {obj.__qualname__!r}, which Ray cannot send: {_CURE}"
            )
    if isinstance(data, Exception):
        if advice := annotation_advice(data):
            raise ConfigError(f"{cls.__name__} cannot be pickled: {advice}") from data
        for obj in reached.values():
            if type(obj) is ForwardRef and isinstance(_dumps(obj, {}), Exception):
                raise ConfigError(
                    f"{cls.__name__} cannot be pickled, because Ray sends all global variables with the annotation "
                    f"{obj.__forward_arg__}, which was not defined yet: begin that annotation's file with "
                    "`from __future__ import annotations`"
                ) from data
        name = _unpicklable_global(reached)
        what = "an object" if name is None else f"the global {name!r}"
        raise ConfigError(f"{cls.__name__} uses {what}, which cannot be pickled ({data!s:.200}): {_CURE}") from data
    return data


def _unpicklable_global(reached: dict[int, Any]) -> str | None:
    """Returns the name of a global variable that the pickler has reached and that has no pickle, if there is one."""
    variables: dict[str, object] = {}
    for obj in reached.values():
        if type(obj) is FunctionType:
            variables.update(obj.__globals__)
    for name, value in variables.items():
        # A class or a function fails only because of a variable that it uses, so look for that variable.
        is_suspect = id(value) in reached and not isinstance(value, type | FunctionType)
        if is_suspect and isinstance(_dumps(value, {}), Exception):
            return name
    return None


def _dumps(value: object, reached: dict[int, Any]) -> bytes | Exception:
    """Returns the pickle or the failure. Adds each object that the pickler has reached to `reached`, by id."""

    class Pickler(cloudpickle_in_use().Pickler):  # type: ignore[misc]
        def persistent_id(self, obj: object) -> None:  # pickle calls this for every object
            reached[id(obj)] = obj

    file = io.BytesIO()
    try:
        Pickler(file).dump(value)
    except Exception as failure:  # an object's own methods may raise anything
        return failure
    return file.getvalue()
