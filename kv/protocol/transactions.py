"""Encodes and decodes the two requests of a transaction (kv/recipes/transaction.py), and their results.

`PointQuery` wraps a read, so that it sees the store at an earlier *point*, like a read at a revision in etcd. The store
numbers its writes, and the state at point n is the state after write n. `Transact` wraps a commit together with counter
additions and queue operations, which are applied atomically.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import COMMAND_MALFORMED
from raft_actors.kv.protocol import results
from raft_actors.kv.protocol.commands import Opcode, fields_of, require_count
from raft_actors.kv.protocol.encoded import pack_many
from raft_actors.kv.protocol.queues import Enqueue, decode_enqueue
from raft_actors.kv.protocol.results import Added, Committed, malformed


class PointQuery(NamedTuple):
    """A query that reads at a point. Its result is a `PointRead`, or the rejection `HistoryGone`."""

    point: int | None
    """None: the present, which the result names."""
    query: bytes
    """A get_many or a scan."""
    compare: bytes
    """A commit without changes, whose conditions are evaluated at present."""


class PointRead[T](NamedTuple):
    """What a `PointQuery` has found."""

    point: int
    failed: int | None
    """The index of the first condition that does not hold; None: all hold."""
    found: T


class Transact(NamedTuple):
    """A commit and further writes, which all happen or none. The further writes are plain commands."""

    commit: bytes
    adds: Sequence[bytes] = ()
    """Additions to counters. No two have the same key, and none has a key that the commit changes."""
    acks: Sequence[bytes] = ()
    enqueues: Sequence[bytes] = ()
    dequeues: Sequence[bytes] = ()
    """They are applied before the enqueues."""


# -- the client's side ------------------------------------------------------------------------------------------------


def encode_read_at(read: PointQuery) -> bytes:
    return bytes((Opcode.READ_AT,)) + pack_many(read)


def encode_transact(transact: Transact, *, limits: Limits) -> bytes:
    """Raises `SizeLimitExceeded`."""
    command = bytes((Opcode.TRANSACT,)) + pack_many(chain((transact.commit,), *transact[1:]))
    limits.check_batch(len(command))
    return command


def decode_point_read(result: bytes) -> PointRead[bytes]:
    """`found` is the result of the wrapped query."""
    match results.fields_of(result):
        case [int(point), None | int() as failed, bytes(found)]:
            return PointRead(point, failed, found)
        case _:
            raise malformed()


def decode_transacted(
    result: bytes, changed: Collection[str], counters: Collection[str]
) -> tuple[Committed, dict[str, Added]]:
    """Returns the result of the commit, with the versions of the counters, and the result of each add."""
    parts = results.fields_of(result)
    if not parts or any(type(part) is not bytes for part in parts):
        raise malformed()
    committed = results.decode_committed(parts[0], changed, ())
    if len(parts) - 1 != (len(counters) if committed.held else 0):
        raise malformed()
    sums = dict(zip(counters, map(results.decode_added, parts[1:]), strict=False))
    return replace(committed, versions=committed.versions | {key: each.version for key, each in sums.items()}), sums


# -- the store's side -------------------------------------------------------------------------------------------------


def decode_read_at(query: bytes) -> PointQuery:
    match fields_of(query):
        case [None | int() as point, bytes(wrapped), bytes(compare)] if _is_a(Opcode.COMMIT, compare) and (
            _is_a(Opcode.GET_MANY, wrapped) or _is_a(Opcode.SCAN, wrapped)
        ):
            return PointQuery(point, wrapped, compare)
        case _:
            raise COMMAND_MALFORMED.of()


def decode_transact(command: bytes) -> Transact:
    commit, *further = fields_of(command, least=1)
    require_count(len(further))
    kinds = Opcode.ADD, Opcode.ADD_V2, Opcode.ACKNOWLEDGE, Opcode.ENQUEUE, Opcode.DEQUEUE
    by_kind = [[each for each in further if _is_a(kind, each)] for kind in kinds]
    if not _is_a(Opcode.COMMIT, commit) or sum(map(len, by_kind)) != len(further):
        raise COMMAND_MALFORMED.of()
    older_adds, adds, *others = by_kind
    return Transact(commit, adds + older_adds, *others)


def decode_enqueues(transact: Transact) -> list[Enqueue]:
    """Decodes a transaction's enqueues. Raises `InvalidArgument` as soon as they have too many items together."""
    enqueues, count = [], 0
    for enqueue in map(decode_enqueue, transact.enqueues):
        if enqueue.waiter or enqueue.is_forced:
            raise COMMAND_MALFORMED.of()
        require_count(count := count + len(enqueue.items))
        enqueues.append(enqueue)
    return enqueues


def _is_a(opcode: Opcode, request: object) -> bool:
    return type(request) is bytes and request[:1] == bytes((opcode,))


def encode_transacted(committed: bytes, sums: Iterable[bytes] = ()) -> bytes:
    """Joins the result of the commit and those of the adds."""
    return results.encode_fields((committed, *sums))
