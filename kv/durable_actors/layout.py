"""Defines the keys under which a durable actor is stored, and the encoding of their values.

For example, the actor "jobs/counter" has these keys. docs/internals/formats.md#durable-actors has the exact formats.

    .durable/
      actors/jobs/counter       the *manifest*: the state's class and version, and the names of its two generations
      heads/jobs/counter        the *head*: names the one process (*instance*) that may write the state
      data/jobs%2Fcounter/
        notes                   the actor's warnings, for the command line
        guard                   exists while a copy writes new generations (admin/copying.py)
        deleted/...             for ten minutes after an entity's deletion, the ids of its calls (entities/deletion.py)
        5f0c1d2e3a4b/           the attributes' generation
          index                   the names and the order of the attributes
          a/count                 the pickle of `self.count`
          t/...                   the entries of each `kv.Table`, and the items of each `kv.List`
          d/...                   the large containers that are saved as diffs
          c/...                   the chunks of values above 64 KiB
          b/...                   for an entity: several of the paths above, compressed (commit/bundles.py)
          staged/...              a change that is too large for one commit (commit/staging.py)
        9b8a7c6d5e4f/           the records' generation
          000000000000002a        a *record*: the ids of some recent calls, and how each call has ended
          r/2a-0-0                a piece of a result that is too large to be part of its record
          r/large/...             the hashes of the ids of calls that Ray may repeat much later
          reserve                 the hashes of the ids of calls for which a full store took no record
      mail/jobs%2Fcounter/      the messages of `kv.send` for this actor (messages/stored.py)

A *generation* is a key prefix with a random name, and is unrelated to the archive's generations. A state that is
created after a deletion gets new generations, so leftover keys of the old state are never read as part of the new
state. A *path* is the part of a key after its generation, such as "a/count".

An *actor's key*, here "jobs/counter", names the whole state, and is no key of the store. A *copy* is the operation that
writes a whole state from outside the actor. A *full store* has reached its quota, but still accepts a write that needs
no further space. That is why some values here take care not to grow.

Releases only add to these formats: a reader ignores what it does not know, and rejects a manifest with a higher format
number.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, TypeAlias
from urllib.parse import quote, unquote

from raft_actors._version import __version__
from raft_actors.errors import IncompatibleVersion
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.protocol.encoded import Versioned

FORMAT: Final = 5
"""The format number that this release writes into the manifest of a state without bundles."""
BUNDLED_FORMAT: Final = 6
"""The format number of a state from its first bundle on (commit/bundles.py). This release reads no higher number."""
DURABLE: Final = ".durable/"
HEADS: Final = ".durable/heads/"
DATA: Final = ".durable/data/"
MANIFESTS: Final = ".durable/actors/"
UNNAMED: Final = ".unnamed/"
"""The key of an actor without a name or key is this prefix, and the actor's id."""
UNNAMED_OBJECTS: Final = UNNAMED + "object-"
"""The key of an unnamed durable object outside Ray, as in a test, is this prefix and a random id."""
ENTITIES: Final = ".entities/"
"""The key of an entity is this prefix, its collection's name, a slash and its id."""
MESSAGES: Final = ".durable/mail/"
KEYS_AT_ONCE: Final = 2000
"""The most keys in one page of a scan, and in one commit of a staged change or of a clean-up."""
REPLACED_MAX: Final = 32
"""The number of replaced actors that a manifest lists."""
NO_RAY_ACTOR: Final = "e" * 32
"""The actor id in the head of a state that belongs to no Ray actor, such as an entity's."""
_TIME_DIGITS: Final = 8
_BEFORE_TIME: Final = NO_RAY_ACTOR[:-_TIME_DIGITS]
"""An entity's head needs no actor id, so `ActorHead.changed_s` may use that space: the id is then these 24 letters "e",
followed by the time in 8 hex digits."""
_NO_ACTOR: Final = "-" * 32
"""Releases 1.x padded the manifest's list of replaced actors with this."""
MARKED: Final = " h"
"""The suffix of the head's value while a deletion or a copy is at work. Starts wait until this mark is gone
(commit/outside.py)."""
RELEASED: Final = " o"
"""The suffix of a head's value that a copy has written, and for which no start has to wait. The suffix makes the value
differ from all that the running instance has written, so the instance notices the copy."""
SERIALS: Final = 2**32
"""The number of values that fit into 8 hex digits. The head's serial number and its time wrap around here."""
RELEASE_TAG: Final = f"v{zlib.crc32(__version__.encode()) % 16**3:03x}"
"""The first four characters of each instance id, which show whether this release has written a head. So
admin/listing.py can find the actors that still run another release. The ids of releases 1.x have only hex digits, so
they never begin with "v". The tag is part of the id because a separate word would make the head longer, and an actor
could then not start in a full store after an upgrade."""

DELETE_IF_UNUSED: Final = "once no actor uses the state, remove it with kv.delete_durable"
"""The words that every error or warning uses to advise deleting a state. They include the condition because an actor
whose state is deleted while it runs starts over, without an error."""

DELETED: Final = "deleted/"
"""The part of a state's data that belongs to no generation, and outlasts deletions and copies until it expires."""

# The paths of the attributes' generation:
INDEX: Final = "index"
ATTRIBUTES: Final = "a/"
ALIASES: Final = "__table_aliases__"
"""The name of a pseudo-attribute, which is pickled last. It lists the entries of tables that attributes refer to, as
after `self.current = self.tasks[key]`."""
CANCELLED: Final = "__cancelled__"
"""The name of a pseudo-attribute that lists the cancelled tasks and timers of `__init__`
(state/objects/init_tasks.py)."""
TABLES: Final = "t/"
CONTAINERS: Final = "d/"
"""The prefix of the large containers that are saved as diffs. The index names an attribute for each container."""
CHUNKS: Final = "c/"
BUNDLES: Final = "b/"
# The paths of the records' generation, apart from the records themselves:
RESULTS: Final = "r/"
LARGE_CALLS: Final = RESULTS + "large/"
"""The prefix of the pages of hashes that commit/large_calls.py writes. The prefix is under `RESULTS` because release
1.0.0 would report an unknown path anywhere else as damage."""
RESERVE: Final = "reserve"

Changes: TypeAlias = dict[str, Any]
"""New values by path or by key. `MISSING` removes the key."""


class ActorKeys:
    """The keys of one actor in the store."""

    def __init__(self, key: str) -> None:
        self.manifest: Final = MANIFESTS + key
        self.head: Final = HEADS + key
        self.data: Final = data_prefix(key) + "/"
        """The prefix of all generations. The quoting keeps the keys of actor "a/b" out of the prefix of actor "a"."""
        self.notes: Final = self.data + "notes"
        self.guard: Final = self.data + "guard"
        self.deleted: Final = self.data + DELETED
        self.messages: Final = messages_prefix(key) + "/"
        """The prefix of the messages that wait for this actor."""
        self.own_messages: Final = self.messages + "s/"
        """The prefix of the messages that the actor has sent to itself. They are part of its state."""
        self.others_messages: Final = self.messages + "o/"

    def prefix(self, generation: str) -> str:
        return f"{self.data}{generation}/"


def _quoted(key: str) -> str:
    return quote(key, safe="", errors="surrogatepass")


def unquoted(quoted_key: str) -> str:
    """Reverses `_quoted`."""
    # `unquote` is slow unless it finds no escape, and in most keys only the slashes are escaped.
    return unquote(quoted_key.replace("%2F", "/"), errors="surrogatepass")


def data_prefix(key_prefix: str) -> str:
    """Returns the prefix of the generations of all actors whose keys begin with `key_prefix`."""
    return DATA + _quoted(key_prefix)


def messages_prefix(key_prefix: str) -> str:
    """Returns the prefix of the messages for all actors whose keys begin with `key_prefix`."""
    return MESSAGES + _quoted(key_prefix)


def state_of_key(store_key: str) -> str | None:
    """Reverses `ActorKeys`: returns the key of the actor to which a key of the store belongs, or None."""
    for prefix in (MANIFESTS, HEADS):
        if store_key.startswith(prefix):
            return store_key.removeprefix(prefix)
    for prefix in (DATA, MESSAGES):
        if store_key.startswith(prefix):
            quoted_key, _, _ = store_key.removeprefix(prefix).partition("/")
            return unquoted(quoted_key)
    return None


def attribute_of(path: str, holders: Mapping[str, str]) -> str:
    """Returns the name of the attribute to which a path under `ATTRIBUTES` or `CONTAINERS` belongs.

    `holders` comes from the index, and gives the attribute for each container, as in {"d/0": "items"}."""
    if path.startswith(CONTAINERS):
        container = "/".join(path.split("/")[:2])
        return holders[container]
    return path.removeprefix(ATTRIBUTES)


def new_generation() -> str:
    return os.urandom(6).hex()


def new_instance_id() -> str:
    """Returns 16 characters, with 72 random bits."""
    return RELEASE_TAG + secrets.token_urlsafe(9)


class ActorHead(NamedTuple):
    """The value of the head key (commit/owner.py). Its size is constant, so that even a full store accepts a write of
    the head alone."""

    instance: str
    """The random id of the process that may write the state."""
    actor: str
    """The id of that process's Ray actor."""
    began: int
    """The version that the head key got when this instance first wrote it. A higher version means a later instance.
    That first write cannot know its own version, so it stores 0, and `decode` fills in the key's version."""
    serial: int
    """Counts the instance's writes of the head, modulo `SERIALS`."""
    committed_s: int = 0
    """The time of the last commit, in seconds since 1970; 0: unknown. Records that expire depend on this time, as in
    entities/host/expiring_calls.py."""
    changed_s: int = 0
    """The time of the last commit that `Entities.prune` counts as a change. Only a head with `NO_RAY_ACTOR` stores this
    time. For any other head, `decode` returns `committed_s` here."""

    @property
    def is_of_this_release(self) -> bool:
        return self.instance.startswith(RELEASE_TAG)

    def encode(self) -> str:
        """Returns four words. The last word holds both `committed_s` and `serial`."""
        actor = self.actor
        if actor == NO_RAY_ACTOR and self.changed_s != self.committed_s:
            actor = f"{_BEFORE_TIME}{self.changed_s % SERIALS:08x}"
        return f"{self.instance} {actor} {self.began:016x} {self.committed_s % SERIALS:08x}{self.serial:08x}"

    @staticmethod
    def decode(found: Versioned[Any]) -> ActorHead:
        """Raises `ValueUnreadable`."""
        try:
            instance, actor, began, last_word, *_ = found.value.split(" ")
            committed_s, serial = divmod(int(last_word, 16), SERIALS)
            changed_s = committed_s
            if actor != NO_RAY_ACTOR and actor.startswith(_BEFORE_TIME):
                changed_s = int(actor[-_TIME_DIGITS:], 16)
                actor = NO_RAY_ACTOR
            return ActorHead(instance, actor, int(began, 16) or found.version, serial, committed_s, changed_s)
        except (AttributeError, TypeError, ValueError):
            raise damaged("head") from None


def head_from_outside(found: Versioned[Any], ending: str, now_s: int) -> str:
    """Returns the value that a deletion or a copy writes to the head. The value names the same instance as `found`, but
    has a suffix that no instance writes: `ending`, which is `MARKED` or `RELEASED`.

    `began` loses its leading zeros to make space for the suffix, so that even a full store accepts the value. If
    `found` is damaged, the state must still be deletable, so the new value names no instance."""
    try:
        head = ActorHead.decode(found)
    except ValueUnreadable:
        head = ActorHead(instance="-", actor=_NO_ACTOR, began=1, serial=0)
    return f"{head.instance} {head.actor} {head.began:x} {now_s % SERIALS:08x}{head.serial:08x}{ending}"


def is_from_outside(head: Versioned[Any]) -> bool:
    """Whether a deletion or a copy has written this head: `head_from_outside` adds a fifth word to the usual four."""
    return bool(head.value.count(" ") > 3)


def is_marked(head: Versioned[Any] | None) -> bool:
    return head is not None and isinstance(head.value, str) and head.value.endswith(MARKED)


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorManifest:
    """The value of the manifest key: what the stored state is, and where."""

    class_name: str
    version: int
    fields_generation: str
    """The attributes' generation."""
    records_generation: str
    """The records' generation."""
    initial: dict[str, str] = field(default_factory=dict)
    """The attributes that `__init__` has created, each with the fingerprint (a hash) of its first value. A later start
    compares them, to notice that `__init__` has changed (start/versions.py)."""
    replaced: tuple[str, ...] = ()
    """The ids of the Ray actors from which a later actor has taken the state, latest first. If Ray restarts such an
    actor, it finds its id here, and does not take the state back (start/succession.py)."""
    cluster: str | None = None
    """The Ray cluster whose actor has created the state; None: it is not known."""
    deployment: str | None = None
    """The deployment of a collection that has created the state; None: it is not known, or there is none."""
    job: str | None = None
    """The job whose actor has last started with the state, as `Process.job` names it. None: the state is an
    entity's, or from before release 2.0.0."""
    sent_by_init: tuple[str, ...] = ()
    """The names of the methods to which `__init__` has sent a message with `kv.send`, at any start of this state
    (messages/init_messages.py). A method with several named timers is listed once for each. A manifest below format 5
    does not have this field."""
    format: int = FORMAT

    def encode(self) -> dict[str, Any]:
        value: dict[str, object] = {
            "class": self.class_name,
            "version": self.version,
            "fields_generation": self.fields_generation,
            "records_generation": self.records_generation,
            "replaced": self.replaced,
            "format": self.format,
            "initial": self.initial,
        }
        if self.cluster is not None:
            value["cluster"] = self.cluster
        if self.deployment is not None:
            value["deployment"] = self.deployment
        if self.job is not None:
            value["job"] = self.job
        if self.sent_by_init:
            value["sent_by_init"] = self.sent_by_init
        return value

    @staticmethod
    def decode(value: Any) -> ActorManifest:
        """Raises `IncompatibleVersion` and `ValueUnreadable`."""
        match value:
            case {"format": int(number)} if number > BUNDLED_FORMAT:
                raise IncompatibleVersion(
                    f"this durable actor's state has format {number}, and this release reads up to {BUNDLED_FORMAT}: "
                    "install a newer raft-actors"
                )
            case {"format": 1}:
                raise IncompatibleVersion(
                    "this durable actor's state has format 1, from before raft-actors 1.0.0: start the actor once with "
                    f"1.0.0, which converts the state, or {DELETE_IF_UNUSED}"
                )
            case {
                "format": 2 | 3 | 4 | 5 | 6 as number,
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
                    replaced=tuple(actor_id for actor_id in value.get("replaced", ()) if actor_id != _NO_ACTOR),
                    cluster=value.get("cluster"),
                    deployment=value.get("deployment"),
                    job=value.get("job"),
                    sent_by_init=tuple(value.get("sent_by_init", ())),
                    format=number,
                )
            case _:
                raise damaged("manifest")


@dataclass(slots=True, eq=False)
class RecordedEnding:
    """How one call has ended, as the actor remembers it in order to answer a repeat of the call."""

    kind: Literal["returned", "raised", "partial"]
    """"partial": the call had not ended yet, but some of its changes were saved."""
    data: bytes | None = None
    """The encoded result or exception. None: it could not be encoded, or is no longer kept."""
    once_fingerprint: str | None = None
    """The fingerprint of the arguments of a `once` call. None: the call is identified by Ray's task id."""
    paths: tuple[str, ...] = ()
    """Where the pieces of `data` are stored, if `data` is too large to be part of the record."""
    task_id: str | None = None
    """Ray's id of an entity's `once` call. A deletion of the entity forgets the `once` id, but keeps this task id, so
    that Ray's retry of the call is still recognised."""
    was_raised: bool = False
    """Whether this process has raised the exception to the caller. Only then can a repeat of the call count as a retry
    by Ray's `retry_exceptions`, which has to run again (calls/decision.py). This is not stored."""
    is_stream: bool = False
    """Whether this is the ending of a generator's call, whose items may be large. This is not stored."""
    is_resumable: bool = False
    """Whether this is the partial ending of a call of a `kv.resumable` method. This is not stored."""

    def encode(self) -> bytes | list[object]:
        """Returns one of two shapes:

        - the usual call, with a small result and without `kv.once`: only the result's bytes
        - any other call: [kind, the paths of the pieces or else the data, the fingerprint of the arguments], to which
          a `task_id` is added
        """
        if self.kind == "returned" and self.data is not None and self.once_fingerprint is None and not self.paths:
            return self.data
        fields: list[object] = [self.kind, self.paths or self.data, self.once_fingerprint]
        if self.task_id:
            fields.append(self.task_id)
        return fields

    @staticmethod
    def decode(value: Any, pieces: Mapping[str, Any]) -> RecordedEnding:
        """Reverses `encode`. `pieces`: the records' generation, by path. If a piece is gone, `data` is None."""
        match value:
            case bytes():
                return RecordedEnding("returned", value)
            case [kind, data_or_paths, fingerprint, *rest]:
                ending = RecordedEnding(kind, once_fingerprint=fingerprint)
                if rest and isinstance(rest[0], str):
                    ending.task_id = rest[0]
                if isinstance(data_or_paths, bytes):
                    ending.data = data_or_paths
                elif isinstance(data_or_paths, tuple) and all(path in pieces for path in data_or_paths):
                    ending.paths = data_or_paths
                    ending.data = b"".join(pieces[path] for path in ending.paths)
                return ending
            case _:
                raise damaged("records")


class CallsRecord(NamedTuple):
    """The ids and endings of calls that were committed together."""

    number: int
    """Counts the actor's records. It is the last part of the key."""
    age_ms: int
    """The actor's *age* at the commit: for how long its processes had run in all (commit/remembered_calls.py)."""
    start_ms: int
    """The actor's age when the instance that made the commit loaded the state. This tells the records of different
    instances apart, for `keep_after_start_s`."""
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
                    endings = {call_id: RecordedEnding.decode(ending, values) for call_id, ending in stored.items()}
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
    """For each attribute that is not saved, the reason."""
    warnings: dict[str, LoggedWarning]
    """The warnings, each under a name that is the same in every process, so that a restart adds no duplicate."""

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
    """Returns the error for a stored value that cannot be decoded. `part`: which value, such as "head"."""
    return ValueUnreadable(
        f"something else has written to the {part} of this durable actor, under .durable/: restore a backup, or "
        + DELETE_IF_UNUSED
    )
