"""What a call's arguments and result must be: its own id, a copy for a second run, and a result that can be kept."""

from __future__ import annotations

import inspect
import pickle
import uuid
from numbers import Integral
from typing import Any, Final

from raft_actors.kv.durable_actors.settings import Method
from raft_actors.kv.durable_actors.workspace import IMMUTABLE
from raft_actors.kv.errors import ArgumentInvalid, ResultTooLarge
from raft_actors.kv.protocol.encoded import Encoded, ValueKind

RESULT_BYTES_MAX: Final = 96 * 1024
"""Ray sends a result of up to 100 KiB with the answer. A larger one stays on the actor's node, and if that is lost, Ray
repeats the call at any later time, when its record may be gone."""


def own_id(method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """Returns the id of a call of a method that is marked with `kv.once`. Raises `ArgumentInvalid`."""
    assert method.once_by is not None
    bound = inspect.signature(method.function).bind(None, *args, **kwargs)
    bound.apply_defaults()
    match bound.arguments[method.once_by]:
        case str(text):
            return method.name + "/" + text
        case Integral() | uuid.UUID() as value:
            return f"{method.name}/{value}"
        case other:
            raise ArgumentInvalid(
                f"{method.once_by} is the id of a call of {method.name}, and cannot be a {type(other).__name__}: pass "
                "a str, an int or a UUID"
            )


class NotCopied(Exception):
    """An argument may be changed by the body, and is no plain container."""


def copy_argument(value: Any) -> Any:
    """Copies plain containers, and shares what is hashable by its value, such as a handle or a frozen dataclass. Other
    objects may be large, or mean something else as a copy. Raises `NotCopied`, or `RecursionError` for a cycle."""
    kind = type(value)
    if kind in IMMUTABLE:
        return value
    if kind is tuple or kind is list or kind is set:
        return kind(value if IMMUTABLE.issuperset(map(type, value)) else map(copy_argument, value))
    if kind is dict:
        return {key: copy_argument(entry) for key, entry in value.items()}
    if inspect.getattr_static(kind, "__hash__") is vars(object)["__hash__"]:
        raise NotCopied
    try:
        hash(value)
    except TypeError:
        raise NotCopied from None
    return value


def require_small(result: Any, encoded: Encoded) -> None:
    """Raises `ResultTooLarge` if the result might go through Ray's object store."""
    size_bytes = encoded.size_bytes
    if encoded.kind in (ValueKind.LIST, ValueKind.OTHER) and size_bytes > RESULT_BYTES_MAX // 32:
        size_bytes += len(pickle.dumps(result))  # Ray uses msgpack for some parts of a container, and pickles others
    if size_bytes > RESULT_BYTES_MAX:
        raise ResultTooLarge(
            f"a call that changes something may return at most {RESULT_BYTES_MAX:,} bytes, not {size_bytes:,}: "
            "return the data from a method that changes nothing"
        )
