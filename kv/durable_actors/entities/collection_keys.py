"""Names the keys that describe a *collection* of entities, and encodes their values.

For example, the collection "chat" with two hosts has these keys, beside the ordinary state of each entity (layout.py):

    .durable/
      collections/chat          the *plan*: names the present hosts, and describes their class
      hosts/chat/0              what each host reports about itself, for listings (`HostStatus`)
      hosts/chat/1

A reader ignores what it does not know. docs/internals/formats.md#durable-actors has the exact formats.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raft_actors.kv.durable_actors.layout import ENTITIES, ActorNotes, damaged

PLANS: Final = ".durable/collections/"
STATUSES: Final = ".durable/hosts/"

MethodKind: TypeAlias = Literal["call", "stream", "resumable"]


def state_prefix(name: str) -> str:
    """Returns the prefix of the keys of this collection's entities. The rest of such a key is the entity's id."""
    return f"{ENTITIES}{name}/"


def status_prefix(name: str) -> str:
    """Returns the prefix of the statuses of this collection's hosts. The rest of such a key is the host's index."""
    return f"{STATUSES}{name}/"


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectionPlan:
    """The value of the plan key."""

    generation: str
    """A random name for one deployment's hosts."""
    hosts: int
    """The number of hosts. 0: the collection is stopped."""
    class_name: str
    version: int
    code: str
    """A hash of the class's methods. Only a warning depends on it."""
    is_async: bool
    methods: dict[str, MethodKind]
    """The methods that a handle may call."""
    idle_s: float
    live_max: int

    def host_of(self, entity_id: str) -> int:
        """Returns the index of the entity's host, which is the same in every process."""
        return int.from_bytes(hashlib.blake2b(entity_id.encode(), digest_size=8).digest()) % self.hosts

    def encode(self) -> dict[str, Any]:
        return {stored: getattr(self, name) for name, stored in _PLAN_FIELDS.items()}

    @staticmethod
    def decode(value: Any) -> CollectionPlan:
        """Raises `ValueUnreadable`."""
        try:
            return CollectionPlan(**{name: value[stored] for name, stored in _PLAN_FIELDS.items()})
        except (KeyError, TypeError):
            raise damaged("collection") from None


_PLAN_FIELDS: Final = {name: name.removesuffix("_name") for name in CollectionPlan.__dataclass_fields__}
"""The stored name of each field."""


class HostStatus(NamedTuple):
    """The value of a status key."""

    generation: str
    actor: str
    """The id of the host's Ray actor."""
    live: int
    """The number of entities in the host's memory."""
    overdue: int
    """The number of messages that have been due for over a minute."""
    failing: int
    """The number of messages that will run again, because their last delivery has raised."""
    notes: ActorNotes

    def encode(self) -> list[Any]:
        return [*self[:-1], self.notes.encode(self.actor)]

    @staticmethod
    def decode(value: Any) -> HostStatus | None:
        """Returns None for a damaged value: a status must never fail a listing."""
        match value:
            case [str(generation), str(actor), int(live), int(overdue), int(failing), notes, *_]:
                return HostStatus(generation, actor, live, overdue, failing, ActorNotes.of_actor(actor, notes))
            case _:
                return None
