"""Commands and queries of queues, and their results, as bytes.

See also: what they do (kv/server/machine.py, kv/server/queues.py), waiting for an item (kv/recipes/queue.py).

A claim is a lease: requests that name only a claim are in leases.py. Encoders refuse early what the store would
refuse; decoders trust nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Final, NamedTuple

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import ArgumentInvalid, CommandMalformed
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import (
    HOLDER_BYTES_MAX,
    NAME_BYTES_MAX,
    Opcode,
    encode_name,
    fields_of,
    head_of,
    require_count,
)
from raft_actors.kv.protocol.encoded import Encoded, Field, is_encoded, pack_many
from raft_actors.kv.protocol.results import OK, Contender, malformed, refusal_in

CLAIM_VALUE_BYTES_MAX: Final = 4096
"""A larger value does not come with its claim, and is read afterwards: sessions keep results
(hazards.md#session-window)."""
ITEMS_MAX: Final = 2**31 - 1
TRIES_MAX: Final = 255
TIDIED_MAX: Final = 10_000
"""The most items that one purge command handles."""
ITEMS_SHOWN_MAX: Final = 1_000
"""The most items that one answer lists."""

_CLAIM: Final = Struct("<BQBQI")
"""Op, time to live in ms, tries, lease whose item is done or 0, length of the queue's name; then name and holder."""
_PURGE: Final = Struct("<BB")
"""Op, mode (`RETRY_DEAD`, `DROP_DEAD` or `DROP_ALL`); then the name."""
_QUEUE: Final = Struct("<BH")
"""Op, how many items to show; then the name."""
_CLAIMED: Final = Struct("<BQQB")
"""OK, lease (0: nothing was there), number and tries of the item; then its value, if that is small."""

RETRY_DEAD, DROP_DEAD, DROP_ALL = range(3)
"""The modes of a purge: requeue the dead letters, drop them, or drop them and all waiting items."""


class Item(NamedTuple):
    """One item of a queue."""

    number: int
    """Number of the write that enqueued the item. Items are delivered in this order."""
    tries: int
    """How often it was claimed."""
    value: bytes
    """Encoded."""


class Claimed(NamedTuple):
    """An item, and the lease that claims it."""

    lease_id: int
    number: int
    tries: int
    value: Encoded | None
    """None: the value is large, and must be read separately."""


class QueueItem(NamedTuple):
    """A queue item, for inspection."""

    number: int
    """Rises in the order in which items were enqueued."""
    state: str
    """"waiting", "claimed" or "dead"."""
    tries: int
    """How often it was claimed."""
    value: Encoded | None
    """None: the value is larger than 4 KiB."""
    claim: Contender | None
    """The lease that claims the item, if any."""


class QueueState(NamedTuple):
    """A queue's counts and first items, for inspection."""

    waiting: int
    claimed: int
    dead: int
    """Number of items that have used up their tries. `retry_dead` requeues them."""
    items: list[QueueItem]
    """The first 1,000 items at most, starting with the dead letters."""

    @property
    def has_more(self) -> bool:
        """Whether the queue holds items that `items` does not list."""
        return len(self.items) < self.waiting + self.claimed + self.dead


def checked_maxsize(count_max: int) -> int:
    """How many items a queue may have; 0: no bound. Raises `ArgumentInvalid`."""
    if type(count_max) is not int or not 0 <= count_max <= ITEMS_MAX:
        raise ArgumentInvalid(f"maxsize={count_max!r:.80} must be a whole number, and 0 for no bound")
    return count_max


def encode_enqueue(name: str, values: Iterable[Encoded], count_max: int, *, limits: Limits) -> bytes:
    """Appends all values to a queue, or none if it would exceed `count_max` items; 0: no bound. Raises `ValueTooLarge`,
    `BatchTooLarge`, `ArgumentInvalid`."""
    fields: list[Field] = [encode_name(name), checked_maxsize(count_max)]
    for value in values:
        limits.check_value(value.size_bytes)
        fields.append(value.data)
    limits.check_batch(sum(len(field) for field in fields if isinstance(field, bytes)))
    command = bytes((Opcode.ENQUEUE,)) + pack_many(fields)
    limits.check_batch(len(command))
    return command


def encode_claim(name: str, ttl_ms: int, tries_max: int, done: int, holder: bytes, *, limits: Limits) -> bytes:
    """Claims the first waiting item with a new lease. `done`: a claim to acknowledge first; 0: none. Raises
    `LeaseTtlInvalid`, `ArgumentInvalid`."""
    limits.check_ttl(ttl_ms)
    if type(tries_max) is not int or not 1 <= tries_max <= TRIES_MAX:
        raise ArgumentInvalid(f"tries={tries_max!r} must be a whole number from 1 to {TRIES_MAX}")
    encoded = encode_name(name)
    return _CLAIM.pack(Opcode.CLAIM, ttl_ms, tries_max, done, len(encoded)) + encoded + holder[:HOLDER_BYTES_MAX]


def encode_purge(name: str, how: int) -> bytes:
    """`RETRY_DEAD`, `DROP_DEAD` or `DROP_ALL`, for at most `TIDIED_MAX` items."""
    return _PURGE.pack(Opcode.PURGE, how) + encode_name(name)


def encode_queue_query(name: str, items_max: int = ITEMS_SHOWN_MAX) -> bytes:
    return _QUEUE.pack(Opcode.QUEUE, items_max) + encode_name(name)


def decode_claimed(result: bytes) -> Claimed | None:
    """Returns the claimed item, or None if no item was waiting."""
    if len(result) < _CLAIMED.size or result[0] != OK:
        raise refusal_in(result)
    _, lease_id, number, tries = _CLAIMED.unpack_from(result)
    data = result[_CLAIMED.size :]
    try:
        return Claimed(lease_id, number, tries, Encoded(data) if data else None) if lease_id else None
    except ValueError:
        raise malformed() from None


def decode_queue(result: bytes) -> QueueState:
    match results.fields_of(result):
        case [int(waiting), int(claimed), int(dead), *fields] if len(fields) % 7 == 0:
            rows = [fields[at : at + 7] for at in range(0, len(fields), 7)]
            try:
                return QueueState(waiting, claimed, dead, [_queue_item(*row) for row in rows])
            except (TypeError, ValueError):
                pass
    raise malformed()


def _queue_item(
    number: int, is_dead: bool, tries: int, value: bytes | None, lease_id: int, remaining_ms: int, holder: bytes
) -> QueueItem:
    claim = Contender(b"", 0, 0, lease_id, remaining_ms, holder, holds=False) if lease_id else None
    state = "dead" if is_dead else "claimed" if claim else "waiting"
    return QueueItem(number, state, tries, None if value is None else Encoded(value), claim)


def decode_enqueue(command: bytes) -> tuple[bytes, int, list[bytes]]:
    """Returns the queue's name, its capacity (0: unbounded), and the encoded values."""
    name, count_max, *values = fields_of(command, least=2)
    if type(count_max) is not int or not 0 <= count_max <= ITEMS_MAX or not _is_name(name):
        raise CommandMalformed.of()
    if not all(map(is_encoded, values)):
        raise CommandMalformed.of()
    require_count(len(values))
    return name, count_max, values


def decode_claim(command: bytes) -> tuple[bytes, int, int, int, bytes]:
    """Name, time to live in ms, tries, the claim that is done or 0, and the holder's description."""
    _, ttl_ms, tries_max, done, name_bytes = head_of(_CLAIM, command)
    holder_at = _CLAIM.size + name_bytes
    name, holder = command[_CLAIM.size : holder_at], command[holder_at : holder_at + HOLDER_BYTES_MAX]
    if not tries_max or len(name) != name_bytes or not _is_name(name):
        raise CommandMalformed.of()
    return name, ttl_ms, tries_max, done, holder


def decode_purge(command: bytes) -> tuple[bytes, int]:
    _, how = head_of(_PURGE, command)
    name = command[_PURGE.size :]
    if how > DROP_ALL or not _is_name(name):
        raise CommandMalformed.of()
    return name, how


def decode_queue_query(query: bytes) -> tuple[bytes, int]:
    """Name, and how many items to show."""
    _, items_max = head_of(_QUEUE, query)
    return query[_QUEUE.size :], min(items_max, ITEMS_SHOWN_MAX)


def encode_claimed(lease_id: int, item: Item | None) -> bytes:
    """Result of claim; None: nothing waits."""
    if item is None:
        return _CLAIMED.pack(OK, 0, 0, 0)
    value = item.value if len(item.value) <= CLAIM_VALUE_BYTES_MAX else b""
    return _CLAIMED.pack(OK, lease_id, item.number, item.tries) + value


def _is_name(name: object) -> bool:
    """Whether this is a valid queue name. It must be UTF-8, or the keys of two queues could collide."""
    if type(name) is not bytes or not 1 <= len(name) <= NAME_BYTES_MAX:
        return False
    try:
        name.decode("utf-8")
    except UnicodeDecodeError:
        return False
    return True
