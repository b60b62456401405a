"""Defines the keys under which a durable actor is stored, and encodes its manifest and its notes.

For example, the actor "jobs/counter" has these keys. docs/internals/formats.md#durable-actors has the exact formats.

    .durable/
      actors/jobs/counter       the *manifest*: the state's class and version, and the names of its two subtrees
      heads/jobs/counter        the *head*: names the one process (*instance*) that may write the state (head.py)
      data/jobs%2Fcounter/
        notes                   the actor's warnings, for the command line
        guard                   exists while a copy writes new subtrees (admin/copying.py)
        deleted/...             for ten minutes after an entity's deletion, its tombstones (entities/deletion.py)
        5f0c1d2e3a4b/           the attributes' subtree
          index                   the names and the order of the attributes
          a/count                 the pickle of `self.count`
          t/...                   the entries of each `kv.Table`, and the items of each `kv.List`
          d/...                   the large containers that are saved as diffs
          c/...                   the chunks of values above 64 KiB
          b/...                   for an entity: several of the paths above, compressed (commit/bundles.py)
          staged/...              a change that is too large for one commit (commit/staging.py)
        9b8a7c6d5e4f/           the records' subtree
          000000000000002a        a *record*: the ids of some recent calls, and how each has ended (records.py)
          r/2a-0-0                a chunk of a result that is too large to be part of its record
          r/large/...             the hashes of the ids of calls that Ray may repeat much later
          once/...                for a day, the hashes of the `kv.once` ids whose records are gone
          reserve                 the hashes of the ids of calls for which a full store took no record
      mail/jobs%2Fcounter/      the messages of `kv.send` for this actor (messages/stored.py)

A *subtree* is all keys under one prefix with a random name. A state that is
created after a deletion gets new subtrees, so leftover keys of the old state are never read as part of the new
state. A *path* is the part of a key after its subtree, such as "a/count".

An *actor's key*, here "jobs/counter", names the whole state, and is no key of the store. A *copy* is the operation that
writes a whole state from outside the actor.

Releases only add to these formats: a reader ignores what it does not know, and rejects a manifest with a higher format
number.

Values under `.durable/` are unpickled, so clients reject public writes there. Servers cannot check that, since they
must apply old logs as before.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeAlias
from urllib.parse import quote, unquote

from raft_actors.errors import IncompatibleVersion
from raft_actors.kv.errors import ValueUnreadable

FORMAT: Final = 7
"""The format number that this release writes into the manifest of a state without bundles."""
BUNDLED_FORMAT: Final = 8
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
BLANK_ACTOR_ID: Final = "-" * 32
"""Releases 1.x padded the manifest's list of replaced actors with this."""

DELETE_IF_UNUSED: Final = "once no actor uses the state, remove it with kv.delete_durable"
"""The words that every error or warning uses to advise deleting a state. They include the condition because an actor
whose state is deleted while it runs starts over, without an error."""

DELETED: Final = "deleted/"
"""The part of a state's data that belongs to no subtree, and outlasts deletions and copies until it expires."""

# The paths of the attributes' subtree:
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
# The paths of the records' subtree, apart from the records themselves:
RESULTS: Final = "r/"
LARGE_CALLS: Final = RESULTS + "large/"
"""The prefix of the pages of hashes that commit/large_calls.py writes. The prefix is under `RESULTS` because release
1.0.0 would report an unknown path anywhere else as damage."""
ONCE_HASHES: Final = "once/"
FALLBACK: Final = "reserve"
"""The path of the *fallback key* (commit/remembered_calls.py)."""

Changes: TypeAlias = dict[str, Any]
"""New values by path or by key. `MISSING` removes the key."""


class ActorKeys:
    """The keys of one actor in the store."""

    def __init__(self, key: str) -> None:
        self.manifest: Final = MANIFESTS + key
        self.head: Final = HEADS + key
        self.data: Final = data_prefix(key) + "/"
        """The prefix of all subtrees. The quoting keeps the keys of actor "a/b" out of the prefix of actor "a"."""
        self.notes: Final = self.data + "notes"
        self.guard: Final = self.data + "guard"
        self.deleted: Final = self.data + DELETED
        self.messages: Final = messages_prefix(key) + "/"
        """The prefix of the messages that wait for this actor."""
        self.own_messages: Final = self.messages + "s/"
        """The prefix of the messages that the actor has sent to itself. They are part of its state."""
        self.others_messages: Final = self.messages + "o/"

    def prefix(self, subtree: str) -> str:
        return f"{self.data}{subtree}/"


def _quoted(key: str) -> str:
    return quote(key, safe="", errors="surrogatepass")


def unquoted(quoted_key: str) -> str:
    """Reverses `_quoted`."""
    # `unquote` is slow unless it finds no escape, and in most keys only the slashes are escaped.
    return unquote(quoted_key.replace("%2F", "/"), errors="surrogatepass")


def data_prefix(key_prefix: str) -> str:
    """Returns the prefix of the subtrees of all actors whose keys begin with `key_prefix`."""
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


def random_name() -> str:
    return os.urandom(6).hex()


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorManifest:
    """The value of the manifest key: what the stored state is, and where."""

    class_name: str
    version: int
    attributes_subtree: str
    """The name of the subtree with the attributes. Stored as "fields_generation"."""
    records_subtree: str
    """The name of the subtree with the records of calls. Stored as "records_generation"."""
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

    @property
    def is_bundled(self) -> bool:
        """Whether the state has had a bundle. Releases up to 3.2 marked that with format 6."""
        return self.format in (6, BUNDLED_FORMAT)

    def encode(self) -> dict[str, Any]:
        value: dict[str, object] = {
            "class": self.class_name,
            "version": self.version,
            "fields_generation": self.attributes_subtree,
            "records_generation": self.records_subtree,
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
                "format": 2 | 3 | 4 | 5 | 6 | 7 | 8 as number,
                "initial": dict(initial),
                "class": str(class_name),
                "version": int(version),
                "fields_generation": str(attributes_subtree),
                "records_generation": str(records_subtree),
            }:
                return ActorManifest(
                    class_name=class_name,
                    version=version,
                    attributes_subtree=attributes_subtree,
                    records_subtree=records_subtree,
                    initial=initial,
                    replaced=tuple(actor_id for actor_id in value.get("replaced", ()) if actor_id != BLANK_ACTOR_ID),
                    cluster=value.get("cluster"),
                    deployment=value.get("deployment"),
                    job=value.get("job"),
                    sent_by_init=tuple(value.get("sent_by_init", ())),
                    format=number,
                )
            case _:
                raise damaged("manifest")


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
