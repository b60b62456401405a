"""Encodes and decodes the settings of a store's named objects: semaphores, barriers, queues and rate limiters.

For example, `store.semaphore("gpu", permits=4)` returns a *handle* with the setting `permits`. Each command of the
handle carries its settings as a `Declared`, so that the store can reject a handle that disagrees with the stored ones.
The client calls the encoders; the state machine calls the decoders.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from raft_actors.common.checks import plain
from raft_actors.kv.errors import COMMAND_MALFORMED, InvalidArgument
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import NAME_BYTES_MAX, Opcode, encode_name, fields_of
from raft_actors.kv.protocol.encoded import pack_many

NAMES_MAX: Final = 1_000
"""The most names in one answer."""
COUNT_MAX: Final = 1_000_000
"""The most permits, parties or tokens."""
YEAR_S: Final = 366 * 86_400


class NameKind(IntEnum):
    """The kind of a named object. The numbers are stored in the log, so their meanings must never change."""

    SEMAPHORE = 0
    """A lock takes all permits of the semaphore of its name."""
    BARRIER = 1
    QUEUE = 2
    RATE_LIMITER = 3


Settings: TypeAlias = Mapping[str, Any]
"""Maps the name of each setting to a number or a pair of numbers. Defaults are left out."""


class Declared(NamedTuple):
    """The settings that were passed to a handle."""

    settings: Settings
    is_first_use: bool
    """Whether the handle is used for the first time. Only then does the store reject the command if the stored settings
    differ. Later, the stored settings apply."""


class Named(NamedTuple):
    """A lock, semaphore, barrier, queue or rate limiter that exists in the store."""

    kind: str
    """"semaphore" (also for a lock in use), "barrier", "queue" or "rate_limiter"."""
    name: str
    settings: dict[str, Any]
    """The stored settings. Settings that are not listed have their default values."""


# -- which settings there are -----------------------------------------------------------------------------------------


class _Range(NamedTuple):
    """The valid values of one setting: a test, and the words for the error message."""

    holds: Callable[[Any], bool]
    text: str


def _whole(least: int, most: int) -> _Range:
    return _Range(
        lambda value: type(value) is int and least <= value <= most, f"a whole number from {least} to {most:,}"
    )


def _is_rate(value: Any) -> bool:
    return type(value) in (int, float) and 1 / YEAR_S <= value <= 10**9


def _is_backoff(value: Any) -> bool:
    is_pair = type(value) is tuple and len(value) == 2 and all(type(each) in (int, float) for each in value)
    return is_pair and 0 <= value[0] <= value[1] <= YEAR_S


_RANGES: Final[dict[NameKind, dict[str, _Range]]] = {
    NameKind.SEMAPHORE: {"permits": _whole(1, COUNT_MAX)},
    NameKind.BARRIER: {"parties": _whole(1, COUNT_MAX)},
    NameKind.QUEUE: {
        "maxsize": _whole(0, 2**31 - 1),
        "tries": _whole(1, 255),
        "backoff_s": _Range(_is_backoff, "the first and the longest pause in seconds, such as (1, 60)"),
    },
    NameKind.RATE_LIMITER: {
        "per_s": _Range(_is_rate, "a number of tokens a second, and at least one a year"),
        "burst": _whole(1, COUNT_MAX),
    },
}


def check_settings(kind: NameKind, settings: Settings) -> None:
    """Raises `InvalidArgument` for a value outside its range."""
    for setting, value in settings.items():
        if not (allowed := _RANGES[kind][setting]).holds(value):
            raise InvalidArgument(f"{setting}={value!r:.80} must be {allowed.text}")


def burst_of(settings: Settings) -> int:
    """Returns the most tokens that a rate limiter with these settings holds; by default those of one second."""
    return int(settings.get("burst") or min(math.ceil(settings["per_s"]), COUNT_MAX))


def checked_setting(kind: NameKind, name: str, value: Any) -> Any:
    """Returns a user's setting in Python's own types. Raises `InvalidArgument`."""
    value = tuple(map(plain, value)) if isinstance(value, tuple | list) else plain(value)
    check_settings(kind, {name: value})
    return value


BACKOFF: Final = partial(checked_setting, NameKind.QUEUE)
RATE: Final = partial(checked_setting, NameKind.RATE_LIMITER)


def encode_settings(settings: Settings) -> bytes:
    """Equal settings give equal bytes, in whatever order they were named."""
    return bytes(msgpack.packb(dict(sorted(settings.items()))))


def decode_settings(kind: NameKind, data: object) -> dict[str, Any]:
    """The reverse of `encode_settings`. Raises `InvalidArgument`."""
    try:
        settings = msgpack.unpackb(data, use_list=False, max_map_len=3, max_array_len=2, max_ext_len=0)
        check_settings(kind, settings)
    except ValueError, TypeError, KeyError, AttributeError, RecursionError, msgpack.UnpackException:
        raise COMMAND_MALFORMED.of() from None
    return dict(settings)


def encode_declared(declared: Declared) -> bytes:
    """Returns one field of a command: a byte for `is_first_use`, then the settings. Empty if there are no settings."""
    return bytes((declared.is_first_use,)) + encode_settings(declared.settings) if declared.settings else b""


def decode_declared(kind: NameKind, data: object) -> Declared:
    """The reverse of `encode_declared`. Raises `InvalidArgument`."""
    if type(data) is not bytes or data[:1] > b"\1":
        raise COMMAND_MALFORMED.of()
    return Declared(decode_settings(kind, data[1:]), bool(data[0])) if data else Declared({}, False)


def decode_name(data: object) -> bytes:
    """Returns a valid name, or raises `InvalidArgument`. A name is UTF-8, unlike the store's internal prefixes."""
    if type(data) is bytes and 1 <= len(data) <= NAME_BYTES_MAX and data.decode("utf-8", "ignore").encode() == data:
        return data
    raise COMMAND_MALFORMED.of()


# -- changing, deleting and listing -----------------------------------------------------------------------------------


def encode_configure(kind: NameKind, name: str, changes: Settings) -> bytes:
    """Changes some settings of a name, and keeps them until it is deleted. Raises `InvalidArgument`."""
    return bytes((Opcode.CONFIGURE_V2,)) + pack_many((kind, encode_name(name), encode_settings(changes)))


def decode_configure(command: bytes) -> tuple[NameKind, bytes, Settings]:
    match fields_of(command):
        case [kind, name, data] if changes := decode_settings(_kind(kind), data):
            return _kind(kind), decode_name(name), changes
        case _:
            raise COMMAND_MALFORMED.of()


def encode_forget(kind: NameKind, name: str) -> bytes:
    """Removes the settings of a name. Raises `InvalidArgument`."""
    return bytes((Opcode.FORGET,)) + pack_many((kind, encode_name(name)))


def decode_forget(command: bytes) -> tuple[NameKind, bytes]:
    match fields_of(command):
        case [kind, name]:
            return _kind(kind), decode_name(name)
        case _:
            raise COMMAND_MALFORMED.of()


def encode_names_query(kind: NameKind, prefix: str, start_after: str, limit: int) -> bytes:
    """Query for the names of one kind that have this prefix, ascending. Raises `InvalidArgument`."""
    texts = (b"" if text == "" else encode_name(text) for text in (prefix, start_after))
    return bytes((Opcode.NAMES,)) + pack_many((kind, *texts, limit))


def decode_names_query(query: bytes) -> tuple[NameKind, bytes, bytes, int]:
    match fields_of(query):
        case [kind, bytes(prefix), bytes(start_after), int(limit)] if 1 <= limit <= NAMES_MAX:
            return _kind(kind), prefix and decode_name(prefix), start_after and decode_name(start_after), limit
        case _:
            raise COMMAND_MALFORMED.of()


def encode_names(rows: Iterable[tuple[bytes, Settings]]) -> bytes:
    return results.encode_fields(chain.from_iterable((name, encode_settings(settings)) for name, settings in rows))


def decode_names(kind: NameKind, result: bytes) -> list[Named]:
    fields = results.fields_of(result)
    try:
        rows = zip(fields[::2], fields[1::2], strict=True)
        return [
            Named(kind.name.lower(), decode_name(name).decode(), decode_settings(kind, data)) for name, data in rows
        ]
    except ValueError:
        raise results.malformed() from None


def _kind(number: object) -> NameKind:
    if type(number) is not int or number not in _RANGES:
        raise COMMAND_MALFORMED.of()
    return NameKind(number)
