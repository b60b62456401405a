"""Encodes the value of a state's *head key*, which names the one process (*instance*) that may write the state.

Suppose that an instance first wrote the head at version 20 (hex 14), and now writes it for the third time:

                               instance   Ray actor   began              time and serial    suffix
    the instance writes        v1a2...    9f3c...     0000000000000014   6b36ec8000000003
    a copy begins its switch   v1a2...    9f3c...     14                 6b36ec8500000003   h (`MARKED`)
    the copy has ended         v1a2...    9f3c...     14                 6b36ec8600000003   o (`RELEASED`)

commit/owner.py explains the first row, and commit/outside.py and admin/copying.py the other two. No row is longer than
the first, because a store that has reached its quota still accepts a write that needs no further space.
"""

from __future__ import annotations

import secrets
import zlib
from typing import Any, Final, NamedTuple

from raft_actors._version import __version__
from raft_actors.addons.durable_actors.layout import BLANK_ACTOR_ID, damaged
from raft_actors.addons.durable_actors.store import Versioned
from raft_actors.kv.errors import ValueUnreadable

NO_RAY_ACTOR: Final = "e" * 32
"""The actor id in the head of a state that belongs to no Ray actor, such as an entity's."""
_TIME_DIGITS: Final = 8
_BEFORE_TIME: Final = NO_RAY_ACTOR[:-_TIME_DIGITS]
"""An entity's head needs no actor id, so `ActorHead.changed_s` may use that space: the id is then these 24 letters "e",
followed by the time in 8 hex digits."""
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
        except AttributeError, TypeError, ValueError:
            raise damaged("head") from None


def head_from_outside(found: Versioned[Any], suffix: str, now_s: int) -> str:
    """Returns the value that a deletion or a copy writes to the head. The value names the same instance as `found`, but
    has a `suffix` that no instance writes: `MARKED` or `RELEASED`.

    `began` loses its leading zeros to make space for the suffix, so that even a full store accepts the value. If
    `found` is damaged, the state must still be deletable, so the new value names no instance."""
    try:
        head = ActorHead.decode(found)
    except ValueUnreadable:
        head = ActorHead(instance="-", actor=BLANK_ACTOR_ID, began=1, serial=0)
    return f"{head.instance} {head.actor} {head.began:x} {now_s % SERIALS:08x}{head.serial:08x}{suffix}"


def is_from_outside(head: Versioned[Any]) -> bool:
    """Whether a deletion or a copy has written this head: `head_from_outside` adds a fifth word to the usual four."""
    return bool(head.value.count(" ") > 3)


def is_marked(head: Versioned[Any] | None) -> bool:
    return head is not None and isinstance(head.value, str) and head.value.endswith(MARKED)
