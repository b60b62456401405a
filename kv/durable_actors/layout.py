"""The keys of a durable actor, and their values (docs/internals/formats.md#durable-actors).

- The *head* is the key that names the one process which may write the state.
- The *manifest* is the key that names the state's class, version and generations.
- A *generation* is a key prefix. One holds the attributes, and one the *records*: how recent calls have ended.

These formats only grow: a reader ignores what it does not know, and rejects a manifest with a higher format number.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, TypeAlias
from urllib.parse import quote

from raft_actors.errors import IncompatibleVersion
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.protocol.encoded import Versioned

FORMAT: Final = 3
MANIFESTS: Final = ".durable/actors/"
UNNAMED: Final = ".unnamed/"
"""The key of an actor without a name or key is this prefix, and the actor's id."""
UNNAMED_OBJECTS: Final = UNNAMED + "object-"
"""The prefix of the key of an object of Ray's subclass that a test has created directly."""
KEYS_AT_ONCE: Final = 2000
"""Keys of one page, and of one step of a staged change or a clean-up."""
REPLACED_MAX: Final = 32
"""The number of replaced actors that a manifest lists."""
NO_ACTOR: Final = "-" * 32
SERIALS: Final = 2**32

# A *path* is a key within a generation. These are the paths of the attributes' generation:
INDEX: Final = "index"
ATTRIBUTES: Final = "a/"
ALIASES: Final = "__table_aliases__"
"""Stored like an attribute, as the last pickle: the entries of tables that the attributes hold."""
TABLES: Final = "t/"
CONTAINERS: Final = "d/"
"""The large containers that are saved as diffs. The index names an attribute for each."""
CHUNKS: Final = "c/"
# And these, beside the records, are the paths of the records' generation:
RESULTS: Final = "r/"
LARGE_CALLS: Final = RESULTS + "large/"
"""Among the results, where release 1.0.0 does not take an unknown path for damage."""
RESERVE: Final = "reserve"

Changes: TypeAlias = dict[str, Any]
"""New values by path or by key. `MISSING` removes the key."""


class ActorKeys:
    """The keys of one actor in the store."""

    def __init__(self, key: str) -> None:
        self.manifest: Final = MANIFESTS + key
        self.head: Final = f".durable/heads/{key}"
        self.data: Final = f".durable/data/{quote(key, safe='', errors='surrogatepass')}/"
        """The prefix of all generations. The quoting keeps the keys of actor "a/b" out of the prefix of actor "a"."""
        self.notes: Final = self.data + "notes"

    def prefix(self, generation: str) -> str:
        return f"{self.data}{generation}/"


def attribute_of(path: str, holders: Mapping[str, str]) -> str:
    """Returns the attribute for a path under `ATTRIBUTES` or `CONTAINERS`. `holders`: from the index."""
    return holders["/".join(path.split("/")[:2])] if path.startswith(CONTAINERS) else path.removeprefix(ATTRIBUTES)


def new_generation() -> str:
    return os.urandom(6).hex()


class ActorHead(NamedTuple):
    """The value of the head key. Its size is constant, so that a full store rejects neither a restart nor a barrier
    write."""

    instance: str
    actor: str
    began: int
    """The version of the instance's first write of the head; 0 in that write."""
    serial: int
    """Counts the instance's writes of the head, modulo `SERIALS`."""
    committed_s: int = 0
    """The time of the last commit, in seconds since 1970; 0: unknown. Only listings read it."""

    def encode(self) -> str:
        return f"{self.instance} {self.actor} {self.began:016x} {self.committed_s % SERIALS:08x}{self.serial:08x}"

    @staticmethod
    def decode(found: Versioned[Any]) -> ActorHead:
        """Raises `ValueUnreadable`."""
        try:
            instance, actor, began, last_word, *_ = found.value.split(" ")
            committed_s, serial = divmod(int(last_word, 16), SERIALS)
            return ActorHead(instance, actor, int(began, 16) or found.version, serial, committed_s)
        except (AttributeError, TypeError, ValueError):
            raise damaged("head") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorManifest:
    """The value of the manifest key: what the stored state is, and where."""

    class_name: str
    version: int
    fields_generation: str
    records_generation: str
    """A migration keeps it, and a deletion does not."""
    initial: dict[str, str] = field(default_factory=dict)
    """The attributes that `__init__` has created, each with the fingerprint of its first value."""
    replaced: tuple[str, ...] = (NO_ACTOR,) * REPLACED_MAX
    """The Ray actors that have lost the state, latest first. The size is constant, as the head's is."""
    cluster: str | None = None
    """The Ray cluster whose actor has created the state; None: it is not known."""
    format: int = FORMAT

    def encode(self) -> dict[str, Any]:
        return {
            "class": self.class_name,
            "version": self.version,
            "fields_generation": self.fields_generation,
            "records_generation": self.records_generation,
            "replaced": self.replaced,
            "format": self.format,
            "initial": self.initial,
            **({} if self.cluster is None else {"cluster": self.cluster}),
        }

    @staticmethod
    def decode(value: Any) -> ActorManifest:
        """Raises `IncompatibleVersion` and `ValueUnreadable`."""
        match value:
            case {"format": int(number)} if number > FORMAT:
                raise IncompatibleVersion(
                    f"this durable actor's state has format {number}, and this release reads up to {FORMAT}: install "
                    "a newer raft-actors"
                )
            case {"format": 1}:
                raise IncompatibleVersion(
                    "this durable actor's state has format 1, from before raft-actors 1.0.0: start the actor once with "
                    "1.0.0, which converts the state, or remove the state with kv.delete_durable"
                )
            case {
                "format": 2 | 3 as number,
                "initial": dict(initial),
                "class": str(class_name),
                "version": int(version),
                "fields_generation": str(fields_generation),
                "records_generation": str(records_generation),
            }:
                return ActorManifest(
                    class_name=class_name,
                    version=version,
                    fields_generation=fields_generation,
                    records_generation=records_generation,
                    initial=initial,
                    replaced=value.get("replaced", (NO_ACTOR,) * REPLACED_MAX),
                    cluster=value.get("cluster"),
                    format=number,
                )
            case _:
                raise damaged("manifest")


@dataclass(slots=True, eq=False)
class RecordedEnding:
    """What an actor remembers of one call."""

    kind: Literal["returned", "raised", "partial"]
    """"partial": the call was still open at the snapshot."""
    data: bytes | None = None
    """The encoded result or exception. None: it could not be encoded, or is no longer kept."""
    arguments: str | None = None
    """The fingerprint of the arguments of a `once` call. None: the call is identified by Ray's task id."""
    paths: tuple[str, ...] = ()
    """Where the pieces of `data` are stored, if `data` is too large to be part of the record."""
    was_raised: bool = False
    """Whether this process has raised the exception. This is not stored."""
    item_count: int | None = None
    """For a call of a generator, whose items are not stored: at least as many as the caller may have received."""
    is_resumable: bool = False
    """Whether this is the partial ending of a resumable call. This is not stored."""

    def encode(self) -> Any:
        if self.item_count is not None:
            return [self.kind, None, None, self.item_count]
        if self.kind == "returned" and self.data is not None and self.arguments is None and not self.paths:
            return self.data
        return [self.kind, self.paths or self.data, self.arguments]

    @staticmethod
    def decode(value: Any, pieces: Mapping[str, Any]) -> RecordedEnding:
        match value:
            case bytes():
                return RecordedEnding("returned", value)
            case [kind, None, None, int(item_count), *_]:
                return RecordedEnding(kind, item_count=item_count)
            case [kind, tuple(paths), arguments, *_] if all(path in pieces for path in paths):
                return RecordedEnding(kind, b"".join(pieces[path] for path in paths), arguments, paths)
            case [kind, data, arguments, *_]:
                return RecordedEnding(kind, data if isinstance(data, bytes) else None, arguments)
            case _:
                raise damaged("records")


class CallsRecord(NamedTuple):
    """The ids and endings of calls that were committed together."""

    number: int
    """Counts the actor's records. It is the last part of the key."""
    age_ms: int
    """The actor's age at the commit (commit/remembered_calls.py)."""
    start_ms: int
    """Its age at the start of the instance that made the commit."""
    endings: dict[str, RecordedEnding]

    @property
    def name(self) -> str:
        return f"{self.number:016x}"

    def encode(self) -> list[Any]:
        return [self.age_ms, self.start_ms, {call_id: ending.encode() for call_id, ending in self.endings.items()}]

    @staticmethod
    def decode(name: str, values: Mapping[str, Any]) -> CallsRecord:
        """`values`: the records' generation, by path. Raises `ValueUnreadable`."""
        with contextlib.suppress(ValueError):
            match values[name]:
                case [int(age_ms), int(start_ms), dict(stored), *_]:
                    endings = {call_id: RecordedEnding.decode(each, values) for call_id, each in stored.items()}
                    return CallsRecord(int(name, 16), age_ms, start_ms, endings)
                case _:
                    pass
        raise damaged("records")


class LoggedWarning(NamedTuple):
    """A line of an actor's log."""

    time_s: float
    """Seconds since 1970."""
    text: str
    is_event: bool
    """True: something that has happened. False: something that is wrong with the class."""


class ActorNotes(NamedTuple):
    """The value of the notes key: what one Ray actor tells the command line (monitoring/notes.py)."""

    unsaved: dict[str, str]
    """Why each attribute that is not saved is left out."""
    warnings: dict[str, LoggedWarning]
    """By a name that the same warning has in every process."""

    def encode(self, actor: str) -> list[Any]:
        return [actor, self.unsaved, {name: list(warning) for name, warning in self.warnings.items()}]

    @staticmethod
    def of_actor(actor: str | None, value: Any) -> ActorNotes:
        """Returns empty notes if the value is another actor's, missing or damaged: notes must never fail a start."""
        with contextlib.suppress(TypeError, ValueError, AttributeError):
            writer, unsaved, stored, *_ = value
            if writer == actor:
                warnings = {
                    name: LoggedWarning(float(time_s), str(text), bool(is_event))
                    for name, (time_s, text, is_event, *_) in stored.items()
                }
                return ActorNotes(dict(unsaved), warnings)
        return ActorNotes({}, {})


def damaged(part: str) -> ValueUnreadable:
    return ValueUnreadable(
        f"something else has written to the {part} of this durable actor, under .durable/: restore a backup, or remove "
        "the state with kv.delete_durable"
    )
