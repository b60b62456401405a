"""Names the keys that describe a collection of entities, and encodes their values.

A collection is the set of entities that `kv.entities(Session, "chat")` returns. The entities run in Ray actors, which
are called hosts. With two hosts, "chat" has these keys, beside the ordinary state of each entity (layout.py):

    .durable/
      collections/chat          the plan (`CollectionPlan`): names the present hosts, and describes the entities' class
      hosts/chat/0              what each host reports about itself, for listings (`HostStatus`)
      hosts/chat/1

A *generation* is one set of hosts. A *deployment* by `kv.entities` starts a new generation. So does a *relocation*, in
which the hosts replace themselves, as when their node is draining (entities/host/relocator.py). Earlier generations
may still run while their entities pass to the new hosts:

    event                                       generation   deployment   hosts   earlier
    kv.entities(..., hosts=2)                   "a"          "x"          2
    a relocation                                "b"          "x"          2       ("a", 2)
    the hosts of "a" end, and then
    kv.entities(..., hosts=3, replace=True)     "c"          "y"          3       ("b", 2)
    stop()                                      "d"          "y"          0       ("b", 2), ("c", 3)

Decoding ignores unknown fields, so that a later release can add some. docs/internals/formats.md#durable-actors has the
exact formats.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raft_actors._version import __version__
from raft_actors.addons.durable_actors.layout import ENTITIES, ActorNotes, damaged

PLANS: Final = ".durable/collections/"
STATUSES: Final = ".durable/hosts/"

PROTOCOL: Final = __version__
"""Hosts and callers work together only if they run the same release, like a store and its clients."""

MethodKind: TypeAlias = Literal["call", "stream", "resumable"]
"""A generator is a "stream". Any other method is "resumable" if it has `kv.resumable`, and otherwise a "call"."""
StoredParameter: TypeAlias = tuple[str, int, bool]
"""A parameter's name, its `inspect.Parameter.kind`, and whether it has a default."""


def state_prefix(name: str) -> str:
    """Returns the prefix of the keys of this collection's entities. The rest of such a key is the entity's id."""
    return f"{ENTITIES}{name}/"


def status_prefix(name: str) -> str:
    """Returns the prefix of the statuses of this collection's hosts. The rest of such a key is the host's index."""
    return f"{STATUSES}{name}/"


class HostId(NamedTuple):
    generation: str
    index: int  # type: ignore[assignment]  # hides `tuple.index`


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectionPlan:
    """The value of the plan key."""

    generation: str
    """A random string that is part of the hosts' actor names. Each deployment or relocation has a new one."""
    deployment: str = ""
    """A random string that names the call of `kv.entities`. A relocation keeps it."""
    hosts: int
    """The number of hosts. 0: the collection is stopped."""
    class_name: str
    version: int
    code: str
    """A hash of the class's methods and of `ray_actor_options`, which shows whether a caller has other code or options
    than the hosts. The options themselves are not stored, because a runtime environment may hold secrets."""
    is_async: bool
    methods: dict[str, MethodKind]
    """The methods that a handle may call."""
    parameters: dict[str, tuple[StoredParameter, ...]] = field(default_factory=dict)
    """Each method's parameters, with `self`, against which a map checks its columns. Release 2.2 has stored none."""
    transient: tuple[str, ...] = ()
    """The names in the class's `transient=`, for `raft-kv actor`."""
    idle_s: float
    """Seconds without a call after which a host removes an entity from its memory."""
    live_max: int
    """The number of entities in memory above which idle entities are removed before `idle_s` has passed."""
    graceful_shutdown_timeout_s: float | None = 60.0
    """Seconds for which an open call may keep its entity in a host of an earlier generation. None: no limit."""
    max_pending_calls: int = -1
    """The most unfinished calls that one caller may have of one entity. -1: no limit."""
    earlier: tuple[tuple[str, int], ...] = ()
    """The earlier generations that had running hosts at this deployment, each with its number of hosts."""
    protocol: str | int = 0
    """The `PROTOCOL` of the hosts. Releases before 2.5 have stored a number."""

    @property
    def generations(self) -> tuple[tuple[str, int], ...]:
        """`earlier`, followed by this plan's own generation unless the collection is stopped."""
        if self.hosts == 0:
            return self.earlier
        return (*self.earlier, (self.generation, self.hosts))

    def newest_hosts(self) -> list[HostId]:
        """Returns the hosts of the last of the `generations`."""
        return hosts_in(self.generations[-1])

    def hosts_of(self, entity_id: str) -> list[HostId]:
        """Returns the entity's host in each of the `generations`."""
        return [HostId(generation, _hash(entity_id) % count) for generation, count in self.generations]

    def host_of(self, entity_id: str) -> int:
        """Returns the index of the entity's host, which is the same in every process."""
        return _hash(entity_id) % self.hosts

    def encode(self) -> dict[str, Any]:
        return {stored: getattr(self, name) for name, stored in _PLAN_FIELDS.items()}

    @staticmethod
    def decode(value: Any) -> CollectionPlan:
        """Raises `ValueUnreadable`."""
        try:
            return CollectionPlan(**{name: value[stored] for name, stored in _PLAN_FIELDS.items() if stored in value})
        except KeyError, TypeError:
            raise damaged("collection") from None


def _hash(entity_id: str) -> int:
    return int.from_bytes(hashlib.blake2b(entity_id.encode(), digest_size=8).digest())


def hosts_in(*generations: tuple[str, int]) -> list[HostId]:
    """Returns all hosts of these generations. Each argument is a generation and its number of hosts."""
    return [HostId(generation, index) for generation, count in generations for index in range(count)]


_PLAN_FIELDS: Final = {name: name.removesuffix("_name") for name in CollectionPlan.__dataclass_fields__}
"""The stored name of each field. Only `class_name` differs: it is stored as "class"."""


class HostStatus(NamedTuple):
    """The value of a status key."""

    generation: str
    """The `generation` of the plan that the host was started for."""
    actor: str
    """The id of the host's Ray actor."""
    live: int
    """The number of entities in the host's memory."""
    overdue: int
    """The number of messages that have been due for over a minute."""
    failing: int
    """The number of messages that will run again, because their last delivery has raised."""
    notes: ActorNotes
    """The latest warnings of the host."""
    hanging: tuple[tuple[str, str], ...] = ()
    """The ids and methods of a few entities whose call has given no answer or item for over a minute."""
    overloaded: tuple[tuple[str, int], ...] = ()
    """The ids of a few entities with very many open calls, each with the number of those calls."""
    class_mismatch: str | None = None
    """Why the host loads no entity, as the rest of a sentence about the host. None: its class is the deployed one."""

    def encode(self) -> list[Any]:
        """Returns the fields in their order, so add a new field last."""
        values = self._asdict() | {"notes": self.notes.encode(self.actor)}
        return list(values.values())

    @staticmethod
    def decode(value: Any) -> HostStatus | None:
        """Returns None for a damaged value: a status must never fail a listing."""
        match value:
            case [str(generation), str(actor), int(live), int(overdue), int(failing), notes, *rest]:
                padded: list[object] = [*rest, None, None, None]  # earlier releases wrote fewer fields
                hanging, overloaded, mismatch = padded[:3]
                return HostStatus(
                    generation,
                    actor,
                    live,
                    overdue,
                    failing,
                    ActorNotes.of_actor(actor, notes),
                    hanging if isinstance(hanging, tuple) else (),
                    overloaded if isinstance(overloaded, tuple) else (),
                    mismatch if isinstance(mismatch, str) else None,
                )
            case _:
                return None
