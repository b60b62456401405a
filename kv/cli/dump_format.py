"""The format of a *dump*: a whole store as JSON lines. Other JSON files of `raft-kv load` have the same records.

A dump's first line identifies it, and its last line shows that it is complete. docs/internals/formats.md describes the
format. It depends on no other format, so a dump can carry data to a version in which the other formats have changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from raft_actors._version import __version__
from raft_actors.kv.admin.saved_names import ExpiringKey, QueueName, SettingsName
from raft_actors.kv.cli.render import json_text, to_json_types
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.protocol.names import NameKind, check_settings
from raft_actors.kv.protocol.queues import TRIES_MAX, ItemDetails
from raft_actors.kv.protocol.requests import key_ttl_ms
from raft_actors.kv.protocol.values import opened
from raft_actors.network.names import shell_command

if TYPE_CHECKING:
    from raft_actors.kv.admin.backup import SavedStore

MARK: Final = "raft-kv dump"
"""The first field of a dump's first line, where its value is the format's version, and of its last line (`END`)."""
VERSION: Final = 2
END: Final = {MARK: "end"}


def dump_lines(store: SavedStore) -> Iterator[str]:
    """Yields the dump's lines, with newlines. Raises `BackupError`, and `ValueUnreadable`, which names the key."""
    limits = store.limits
    header = {
        MARK: VERSION,
        "written_by": __version__,
        "store": store.name,
        "index": store.index,
        "newest_version": store.write_count,
        "limits": {name: getattr(limits, name) for name in ("key_bytes_max", "value_bytes_max", "batch_bytes_max")},
    }
    yield f"{json_text(header)}\n"
    for key, found in store.items():
        try:
            value = opened(found.value)
        except ValueUnreadable as broken:
            raise ValueUnreadable(
                f"the export stopped, because the value of key {key!r} cannot be decoded: {broken}. To export the "
                f"other keys, delete this key with {shell_command(store.name, 'delete --', key)}"
            ) from broken
        yield f"{json_text({**_identifying_fields(key), 'version': found.version, 'value': to_json_types(value)})}\n"
    yield f"{json_text(END)}\n"


def _identifying_fields(key: str) -> dict[str, object]:
    """Returns the fields of a line that say what its value is."""
    if isinstance(key, QueueName):
        details = key.details._asdict().items()
        return {"queue": key} | {name: field for name, field in details if field != ItemDetails._field_defaults[name]}
    if isinstance(key, SettingsName):
        return {"settings": key, "kind": key.kind.name.lower()}
    if isinstance(key, ExpiringKey):
        return {"key": key, "ttl_s": key.ttl_s}
    return {"key": key}


def check_version(header: Mapping[str, object]) -> None:
    """Raises ValueError unless this release reads the dump that begins with `header`."""
    if header[MARK] == 1:
        raise ValueError(
            "the dump has format 1, from before raft-actors 1.0.0, which this version cannot read: load it into a "
            "store with 1.0.0, and dump that store"
        )
    if header[MARK] != VERSION:
        raise ValueError(
            f"the dump has format {header[MARK]!r}, but this version reads only formats up to {VERSION}: upgrade "
            "raft-actors"
        )


def pair_of(found: object, warn: Callable[[str], None]) -> tuple[str, object]:
    """Returns the name and the value of a parsed record. Raises ValueError if it is none."""
    if type(found) is dict and "value" in found:
        if len(found) == 2 and type(key := found.get("key")) is str:  # the usual case, faster than `match`
            return key, found["value"]
        if "version" in found:
            warn("the version is not loaded: the store assigns a new one")
        fields = {name: field for name, field in found.items() if name not in ("version", "value")}
        match fields:
            case {"key": str(key), **rest} if not rest:
                return key, found["value"]
            case {"key": str(key), "ttl_s": ttl_s, **rest} if not rest:
                key_ttl_ms(ttl_s)  # only to reject an invalid time to live
                return ExpiringKey(key, ttl_s), found["value"]
            case {"queue": str(name), **rest} if rest.keys() <= set(ItemDetails._fields):
                return QueueName(name, _checked_details(ItemDetails(**rest))), found["value"]
            case {"settings": str(name), "kind": str(kind), **rest} if not rest:
                return _checked_settings(name, kind, found["value"]), found["value"]
    raise ValueError(
        f'expected {{"key": "...", "value": ...}} and nothing else, and found {found!r:.80}. To load two fields of '
        "other records, name them with --columns KEY VALUE"
    )


def _checked_details(details: ItemDetails) -> ItemDetails:
    """Returns a queue item's details, after checking `tries` and `error`. The client checks the key and the delay."""
    if type(details.tries) is not int or not 0 <= details.tries <= TRIES_MAX:
        raise ValueError(f'"tries" must be a whole number from 0 to {TRIES_MAX}')
    if not isinstance(details.error, str | None):
        raise ValueError('"error" must be a string')
    return details


def _checked_settings(name: str, kind: str, settings: object) -> SettingsName:
    try:
        checked = SettingsName(name, NameKind[kind.upper()])
        check_settings(checked.kind, settings)  # type: ignore[arg-type]
    except KeyError, AttributeError:
        raise ValueError(
            f"the value is not a valid set of settings for the kind {kind!r}: correct or remove the line"
        ) from None
    return checked
