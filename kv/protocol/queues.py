"""Encodes and decodes the requests and results of the store's durable queues.

The client (kv/recipes/queue_calls.py) sends them, and kv/server/queues.py executes them. A *claim* is a lease on the
items that a consumer works on. A *waiter* is the lease of a blocked consumer or producer, and a *reservation* is its
short-lived right to the next item or free place. A *dead letter* is an item that has used up its tries.

A command is its opcode and the fields of its class, in order; a claim, which every member decodes for each item, has a
fixed header. Encoders reject early what the store would reject; decoders trust nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from itertools import chain
from struct import Struct
from typing import Any, Final, NamedTuple

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import COMMAND_MALFORMED
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX, HOLDER_BYTES_MAX, Opcode, fields_of, head_of, require_count
from raft_actors.kv.protocol.encoded import INT64_MAX, Encoded, Field, is_encoded, pack_many
from raft_actors.kv.protocol.names import YEAR_S, Declared, NameKind, decode_declared, decode_name, encode_declared
from raft_actors.kv.protocol.results import Contender, malformed

TRIES: Final = 5
"""How often an item is claimed before it is a dead letter, by default."""
BACKOFF_S: Final = (1, 60)
"""The default pause after an item's first try, and the longest one. It doubles with each try."""
TRIES_MAX: Final = 255
DELAY_MS_MAX: Final = YEAR_S * 1000
TEXT_BYTES_MAX: Final = 1024
"""Limit on an item's key, and on a dead letter's error, which is cut off there."""
PROCESS_BYTES: Final = 8
"""Length of the random id that the waiters of one process share."""
WAITER_TTL_MS: Final = 15_000
INLINE_BYTES_MAX: Final = 4096
"""Items that are larger together do not come with their claim, and are read afterwards: a session keeps each result
until its client acknowledges it, and large results would fill the session's window."""
PURGED_MAX: Final = 2_000
"""The most items that one purge command handles."""
RESERVATIONS_MAX: Final = 1_000
"""The most reservations that the waiters of one wait queue hold at a time. This bounds the work of one command."""
ITEMS_SHOWN_MAX: Final = 1_000
"""The most items that one answer lists."""
_CLAIM: Final = Struct(f"<BQHHQQ{PROCESS_BYTES}sBHH")
"""Op, time to live in ms, least, most, ack, a `Wait`, two lengths; then the name, the declared settings, the holder."""


# -- commands ---------------------------------------------------------------------------------------------------------


class NewItem(NamedTuple):
    """An item to enqueue. The last two fields are set only by `raft-kv load`."""

    value: bytes
    """Encoded."""
    key: bytes = b""
    """The item is not added while another with this key is unfinished; empty: no key."""
    delay_ms: int = 0
    tries: int = 0
    error: bytes | None = None
    """Not None: the item is a dead letter."""


class ItemDetails(NamedTuple):
    """The fields of an item, besides its value, in the file that `raft-kv dump` writes."""

    item_key: str | None = None
    delay_s: float = 0
    tries: int = 0
    error: str | None = None
    """Not None: the item is a dead letter."""


class Enqueue(NamedTuple):
    """Adds all items, or none if the queue lacks capacity. Its result is the number added: a duplicate is skipped."""

    name: bytes
    declared: Declared
    items: Sequence[NewItem]
    waiter: int = 0
    """The lease with which the producer has waited; it ends. 0: none."""
    is_forced: bool = False
    """Whether to ignore `maxsize` and the quota, as clients before 4.0 did instead of a `PUT_BACK`."""


class Dequeue(NamedTuple):
    """Removes the unfinished item that has this key, if there is one. It is a write of a transaction."""

    name: bytes
    key: bytes


class Wait(NamedTuple):
    """The part of a command that says whether the caller has been waiting, and whether it wants to keep waiting."""

    waiter: int = 0
    """The lease with which the caller has waited so far; it ends. 0: none."""
    process: bytes = bytes(PROCESS_BYTES)
    """The id of the caller's process. If a reservation goes unused, the store removes that process's other waiters."""
    goes_on: bool = False
    """Whether the caller waits if it cannot be served now."""


class ClaimItems(NamedTuple):
    """Claims from `least` to `most` items with a new lease. Its result is a `Granted`, or None."""

    name: bytes
    declared: Declared
    ttl_ms: int
    least: int = 1
    most: int = 1
    ack: int = 0
    """A claim to acknowledge first; 0: none."""
    holder: bytes = b""
    wait: Wait = Wait()


class AwaitCapacity(NamedTuple):
    """Asks for a reservation to add one item to a full queue. Its result is a `Granted`, or None."""

    name: bytes
    declared: Declared
    wait: Wait


class Release(NamedTuple):
    """How the items of a claim return to their queue."""

    is_try: bool
    """Whether the claim counts as one of the items' tries."""
    delay_ms: int | None = 0
    """None: the queue's back-off."""
    error: bytes = b""
    """Kept if the item becomes a dead letter."""
    only: int = 0
    """If not 0, these fields apply only to the item with this number, and the others return without using a try."""


UNTRIED: Final = Release(is_try=False)
EXPIRED: Final = Release(is_try=True, error=b"the claim expired: its process died, stood still or was cut off")
REVOKED: Final = Release(is_try=True, error=b"the claim was ended from outside")


class PurgeMode(IntEnum):
    """What a purge does. The numbers are in the log: never give one another meaning."""

    RETRY_DEAD = 0
    DROP_DEAD = 1
    DROP_UNCLAIMED = 2
    DROP_ALL = 3


class Purge(NamedTuple):
    """One bounded step through the items with numbers from `first` to `last`. Its result is a `Purged`."""

    name: bytes
    mode: PurgeMode
    first: int = 0
    last: int = INT64_MAX


# -- results ----------------------------------------------------------------------------------------------------------


class Item(NamedTuple):
    """A claimed item or a dead letter, with its whole value."""

    number: int
    """Number of the write that enqueued the item. Items are delivered in this order."""
    tries: int
    """The number of times that the item was claimed."""
    key: bytes
    error: bytes
    value: bytes
    """Encoded."""


class Granted(NamedTuple):
    """A new lease: a claim on items, or a waiter."""

    lease_id: int
    has_reservation: bool = False
    """Whether a producer may send its item now."""
    item_count: int = 0
    """The number of claimed items; 0: the lease is a waiter."""
    items: Sequence[Item] = ()
    """The claimed items; none if they are large, and must be read."""


class Purged(NamedTuple):
    """What one step of a purge has done."""

    handled: int
    first: int
    """Where the next step begins; 0: the purge is complete."""
    last: int
    """Where it ends: items that came after the first step are left alone."""


class Peeked(NamedTuple):
    """A page of waiting items."""

    is_cut: bool
    """Whether items that were asked for are missing, because the answer would be too large."""
    items: list[Item]


class QueueItem(NamedTuple):
    """A queue item, for inspection."""

    number: int
    """Increases in the order in which items were enqueued."""
    state: str
    """"dead", "claimed", "waiting" or "delayed"."""
    tries: int
    """The number of times that the item was claimed."""
    value: Encoded | None
    """The item's value, or None if the value is larger than 4 KiB."""
    key: str | None
    """The deduplication key that was passed to `put`, if any."""
    error: str | None
    """Why a dead letter's last try failed."""
    delay_s: float
    """Seconds until a delayed item can be claimed, measured from the last applied entry."""
    claim: Contender | None
    """The lease that claims the item, if any."""


class QueueState(NamedTuple):
    """A queue's counts and first items, for inspection."""

    waiting: int
    """Number of items that can be claimed now."""
    claimed: int
    dead: int
    """Number of items that have used up their tries (dead letters)."""
    delayed: int
    """Number of items that pause between two tries, or were put with a delay."""
    consumers: int
    """Number of calls that wait for an item."""
    producers: int
    """Number of calls that wait for free capacity."""
    maxsize: int
    """The maximum number of unfinished items, or 0 for no limit."""
    items: list[QueueItem]
    """The first 1,000 items at most, starting with the dead letters."""

    @property
    def unfinished(self) -> int:
        """Number of items that wait, are delayed or are claimed."""
        return self.waiting + self.delayed + self.claimed

    @property
    def has_more(self) -> bool:
        """Whether the queue holds items that `items` does not list."""
        return len(self.items) < self.unfinished + self.dead


# -- the client's side ------------------------------------------------------------------------------------------------


def encode_enqueue(enqueue: Enqueue, *, limits: Limits) -> bytes:
    """Raises `SizeLimitExceeded`."""
    name, declared, items, *rest = enqueue
    for item in items:
        limits.check_value(len(item.value) - 1)
    limits.check_batch(sum(len(item.value) for item in items))  # a batch that is far too large is not copied
    command = _encode(Opcode.ENQUEUE, name, encode_declared(declared), *rest, *chain.from_iterable(items))
    limits.check_batch(len(command))
    return command


def encode_dequeue(dequeue: Dequeue) -> bytes:
    return _encode(Opcode.DEQUEUE, *dequeue)


def encode_claim(claim: ClaimItems, *, limits: Limits) -> bytes:
    """Raises `InvalidArgument`."""
    name, declared, ttl_ms, least, most, ack, holder, wait = claim
    limits.check_ttl(ttl_ms)
    settings = encode_declared(declared)
    head = _CLAIM.pack(Opcode.CLAIM, ttl_ms, least, most, ack, *wait, len(name), len(settings))
    return head + name + settings + holder[:HOLDER_BYTES_MAX]


def encode_await_capacity(asked: AwaitCapacity) -> bytes:
    return _encode(Opcode.AWAIT_CAPACITY, asked.name, encode_declared(asked.declared), *asked.wait)


def encode_release(lease_id: int, release: Release) -> bytes:
    """Ends a claim or a waiter. Its result is like a delete's."""
    return _encode(Opcode.RELEASE, lease_id, *release._replace(error=release.error[:TEXT_BYTES_MAX]))


def encode_put_back(name: bytes, claim: int, items: Iterable[Item]) -> bytes:
    """Undoes the acknowledgement of a `get` whose items have reached no consumer. Its result is the number added."""
    return _encode(Opcode.PUT_BACK, name, claim, *chain.from_iterable(items))


def encode_purge(purge: Purge) -> bytes:
    return _encode(Opcode.PURGE, *purge)


def encode_queue_query(name: bytes, items_max: int = ITEMS_SHOWN_MAX) -> bytes:
    return _encode(Opcode.QUEUE, name, items_max)


def encode_claimed_query(lease_id: int, start_after: int) -> bytes:
    """Query for a page of a claim's items."""
    return _encode(Opcode.CLAIMED, lease_id, start_after)


def encode_dead_query(name: bytes, start_after: int, limit: int) -> bytes:
    """Query for a page of dead letters."""
    return _encode(Opcode.DEAD_LETTERS, name, start_after, limit)


def encode_peek(name: bytes, start_after: int, limit: int) -> bytes:
    """Query for a page of waiting items."""
    return _encode(Opcode.PEEK, name, start_after, limit)


def _encode(opcode: Opcode, *fields: Any) -> bytes:
    return bytes((opcode,)) + pack_many(fields)


def decode_granted(result: bytes) -> Granted | None:
    match results.fields_of(result):
        case []:
            return None
        case [int(lease_id), bool(has_reservation), int(item_count), *fields] if lease_id > 0:
            return Granted(lease_id, has_reservation, item_count, _items(fields))
        case _:
            raise malformed()


def decode_items(result: bytes) -> list[Item]:
    return _items(results.fields_of(result))


def decode_peeked(result: bytes) -> Peeked:
    match results.fields_of(result):
        case [bool(is_cut), *fields] if fields or not is_cut:
            return Peeked(is_cut, _items(fields))
        case _:
            raise malformed()


def _items(fields: list[Any]) -> list[Item]:
    items = []
    for row in _rows(fields, len(Item._fields)):
        match row:
            case [int(), int(), bytes(), bytes(), value] if is_encoded(value):
                items.append(Item._make(row))
            case _:
                raise malformed()
    return items


def decode_purged(result: bytes) -> Purged:
    match results.fields_of(result):
        case [int(handled), int(first), int(last)]:
            return Purged(handled, first, last)
        case _:
            raise malformed()


def decode_queue(result: bytes) -> QueueState:
    match results.fields_of(result):
        case [int(waiting), int(claimed), int(dead), int(delayed), int(consumers), int(producers), int(most), *fields]:
            items = list(map(_queue_item, _rows(fields, 10)))
            return QueueState(waiting, claimed, dead, delayed, consumers, producers, most, items)
        case _:
            raise malformed()


def _queue_item(row: list[Any]) -> QueueItem:
    """The last three fields describe the item's claim: its lease (0: none), the ms until it expires, and its holder."""
    match row:
        case [int(number), str(state), int(tries), value, bytes(key), bytes(error), int(delay_ms), int(), int(), _] if (
            value is None or is_encoded(value)
        ):
            lease_id, remaining_ms, holder = row[-3:]
            claim = Contender(b"", 0, 0, lease_id, remaining_ms, holder, False) if lease_id else None
            texts = text_of(key) or None, text_of(error) if state == "dead" else None
            return QueueItem(number, state, tries, value and Encoded(value), *texts, delay_ms / 1000, claim)
        case _:
            raise malformed()


def text_of(data: bytes) -> str:
    """Decodes a key or an error. An error may have been cut off within a character."""
    return data.decode("utf-8", "ignore")


def _rows(fields: list[Any], width: int) -> Iterable[list[Any]]:
    """Cuts fields into rows. The last row may be too short."""
    return (fields[at : at + width] for at in range(0, len(fields), width))


# -- the store's side -------------------------------------------------------------------------------------------------


def decode_enqueue(command: bytes) -> Enqueue:
    match fields_of(command):
        case [name, declared, int(waiter), bool(is_forced), *fields] if len(fields) % len(NewItem._fields) == 0:
            require_count(len(fields) // len(NewItem._fields))
            items = list(map(_new_item, _rows(fields, len(NewItem._fields))))
            return Enqueue(decode_name(name), _declared(declared), items, waiter, is_forced)
        case _:
            raise COMMAND_MALFORMED.of()


def _new_item(row: list[Any]) -> NewItem:
    value, key, delay_ms, tries, error = row
    is_valid = is_encoded(value) and _is_text(key) and (error is None or _is_text(error))
    if not (is_valid and _is_within(delay_ms, DELAY_MS_MAX) and _is_within(tries, TRIES_MAX)):
        raise COMMAND_MALFORMED.of()
    return NewItem(value, key, delay_ms, tries, error)


def decode_dequeue(command: bytes) -> Dequeue:
    match fields_of(command):
        case [name, key] if _is_text(key) and key:
            return Dequeue(decode_name(name), key)
        case _:
            raise COMMAND_MALFORMED.of()


def decode_claim(command: bytes) -> ClaimItems:
    _, ttl_ms, least, most, ack, waiter, process, goes_on, name_bytes, declared_bytes = head_of(_CLAIM, command)
    declared_at = _CLAIM.size + name_bytes
    holder_at = declared_at + declared_bytes
    # A reservation stands for one item, so a claim that needs more items cannot wait. `goes_on` is a raw byte, and
    # `goes_on > can_wait` rejects both a 1 from such a claim and any value above 1.
    can_wait = least == 1
    if not 1 <= least <= most <= CALL_KEYS_MAX or goes_on > can_wait or holder_at > len(command):
        raise COMMAND_MALFORMED.of()
    name, declared = decode_name(command[_CLAIM.size : declared_at]), _declared(command[declared_at:holder_at])
    holder = command[holder_at : holder_at + HOLDER_BYTES_MAX]
    return ClaimItems(name, declared, ttl_ms, least, most, ack, holder, Wait(waiter, process, bool(goes_on)))


def decode_await_capacity(command: bytes) -> AwaitCapacity:
    match fields_of(command):
        case [name, declared, int(waiter), bytes(process), bool(goes_on)] if len(process) == PROCESS_BYTES:
            return AwaitCapacity(decode_name(name), _declared(declared), Wait(waiter, process, goes_on))
        case _:
            raise COMMAND_MALFORMED.of()


def decode_release(command: bytes) -> tuple[int, Release]:
    match fields_of(command):
        case [int(lease_id), bool(is_try), delay_ms, error, int(only)] if _is_text(error) and (
            delay_ms is None or _is_within(delay_ms, DELAY_MS_MAX)
        ):
            return lease_id, Release(is_try, delay_ms, error, only)
        case _:
            raise COMMAND_MALFORMED.of()


def decode_put_back(command: bytes) -> tuple[bytes, int, list[Item]]:
    match fields_of(command):
        case [name, int(claim), *fields] if len(fields) % len(Item._fields) == 0:
            require_count(len(fields) // len(Item._fields))
            items = list(map(Item._make, _rows(fields, len(Item._fields))))
            if all(_is_within(x.number) and _new_item([x.value, x.key, 0, x.tries, x.error]) for x in items):
                return decode_name(name), claim, items
    raise COMMAND_MALFORMED.of()


def decode_purge(command: bytes) -> Purge:
    match fields_of(command):
        case [name, mode, first, last] if _is_within(mode, max(PurgeMode)) and _is_within(first) and _is_within(last):
            return Purge(decode_name(name), PurgeMode(mode), first, last)
        case _:
            raise COMMAND_MALFORMED.of()


def decode_queue_query(query: bytes) -> tuple[bytes, int]:
    match fields_of(query):
        case [name, items_max] if _is_within(items_max, ITEMS_SHOWN_MAX):
            return decode_name(name), items_max
        case _:
            raise COMMAND_MALFORMED.of()


def decode_claimed_query(query: bytes) -> tuple[int, int]:
    match fields_of(query):
        case [int(lease_id), int(start_after)]:
            return lease_id, start_after
        case _:
            raise COMMAND_MALFORMED.of()


def decode_page_query(query: bytes) -> tuple[bytes, int, int]:
    """The reverse of `encode_dead_query` and of `encode_peek`."""
    match fields_of(query):
        case [name, start_after, limit] if _is_within(start_after) and _is_within(limit, ITEMS_SHOWN_MAX):
            return decode_name(name), start_after, limit
        case _:
            raise COMMAND_MALFORMED.of()


def encode_granted(granted: Granted | None) -> bytes:
    fields: Iterable[Field] = () if granted is None else chain(granted[:3], *granted.items)
    return results.encode_fields(fields)


def encode_items(items: Iterable[Item]) -> bytes:
    return results.encode_fields(chain.from_iterable(items))


def encode_peeked(peeked: Peeked) -> bytes:
    return results.encode_fields(chain((peeked.is_cut,), *peeked.items))


def _declared(field: object) -> Declared:
    return decode_declared(NameKind.QUEUE, field)


def _is_within(number: Any, most: int = INT64_MAX) -> bool:
    return type(number) is int and 0 <= number <= most


def _is_text(text: Any) -> bool:
    return type(text) is bytes and len(text) <= TEXT_BYTES_MAX
