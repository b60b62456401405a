"""Pickles a durable class for its Ray processes, and explains a global variable that cannot go along.

A class of the user's script is pickled with every global variable that its methods use. An HTTP client holds locks, so
its pickle fails. A function with `functools.cache` is pickled as `__main__.name`, which no other process can import.
"""

from __future__ import annotations

import functools
import io
from types import FunctionType
from typing import Any, Final

from raft_actors.errors import ConfigError
from raft_actors.kv.pickling import classes

_CACHED_FUNCTION: Final = type(functools.cache(len))
_CURE: Final = (
    "move it into a module that the script imports, and that every node has. There, a function with @functools.cache "
    "makes one client or connection for each process"
)


def pickled_class(cls: type) -> bytes:
    """Returns cloudpickle's pickle of the class. Raises `ConfigError` if no other process could get the class."""
    met: dict[int, Any] = {}
    data = _dumps(cls, met)
    if cached := [x.__qualname__ for x in met.values() if type(x) is _CACHED_FUNCTION and x.__module__ == "__main__"]:
        raise ConfigError(
            f"{cls.__name__} uses the script's cached function {cached[0]!r}, which Ray cannot send: {_CURE}"
        )
    if isinstance(data, Exception):
        variables = {name: x for f in met.values() if type(f) is FunctionType for name, x in f.__globals__.items()}
        used = {name: x for name, x in variables.items() if id(x) in met and not isinstance(x, type | FunctionType)}
        names = (f"the global {name!r}" for name, x in used.items() if isinstance(_dumps(x, {}), Exception))
        what = next(names, "an object")
        raise ConfigError(f"{cls.__name__} uses {what}, which cannot be pickled ({data!s:.200}): {_CURE}") from data
    return data


def _dumps(value: Any, met: dict[int, Any]) -> bytes | Exception:
    """Returns the pickle or the failure. `met` gets each object that the pickler has reached, by id."""

    class Pickler(classes.library().Pickler):  # type: ignore[misc]
        def persistent_id(self, obj: Any) -> None:
            met[id(obj)] = obj

    try:
        Pickler(file := io.BytesIO()).dump(value)
    except Exception as failure:  # an object's own methods may raise anything
        return failure
    return file.getvalue()
