"""Client sessions, which make a retried batch of commands take effect exactly once (dissertation §6.3).

A client numbers its batches (`sequence`), and says with `acked_below` which results it no longer needs. applier.py
passes each committed entry through `Sessions`, which runs a new batch and answers a duplicate from the stored results.
A window limits how many results are kept. `Sessions` drops a session when it has been idle for too long, or when there
are too many sessions. `dropped_to` is the highest log index at which a dropped session was used.

The rules, and what goes wrong without each:

1. A batch is applied whole or not at all, and its results are kept until its sequence is acknowledged, so a retry gets
   the first answer, not a second server. Sequences may arrive in any order; one says nothing about another.
2. A sequence below the highest `acked_below` applied is never applied, whatever it carries. Its results are gone, so a
   late duplicate could not be distinguished from a new batch; this also retires the batches that the client gave up as
   unknown.
3. An unknown session is opened only by a batch whose `opens` is above `dropped_to`. `opens` is a log index that was
   applied before the batch was first sent. For example, a batch with `opens` = 40 opens a session at index 41. Once the
   session is dropped, `dropped_to` is at least 41, so a late duplicate of the batch is rejected, and not applied again.
4. Sessions are dropped at each entry, lowest (last used index, client_id) first, an order that does not depend on how
   a replica came to its state. Iteration over a set would (PYTHONHASHSEED).
5. The window has two bounds on what a session keeps: the number of commands, and the bytes of their results. (A bound
   on batches would count 1,024 commands as one.) A batch's own `acked_below` takes effect before this check, because it
   may free capacity.
   A client never exceeds the bound on commands if it counts them from `acked_below` on whenever it builds a batch. For
   example, it builds batch 9 with `acked_below` = 7 only if batches 7, 8 and 9 fit together. When batch 9 arrives, the
   session forgets everything below 7. So until a later batch arrives, the session keeps at most those three batches,
   in whichever order they come. The same argument then holds for the later batch.
   The client cannot foresee the bytes, and does not know of smaller bounds in the genesis. So its oldest unfinished
   batch is applied even if the window is full: no other batch lets `acked_below` rise, and the session would stall.
6. A batch without commands only acknowledges. It needs no capacity, keeps nothing, and reaches no machine.
7. Other commands under a sequence that was applied are not a retry. They are rejected, or their client would take the
   results of the first ones for its own.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final, NamedTuple, TypeAlias
from weakref import ReferenceType, ref

from raft_actors.protocol.batches import (
    CLIENT_ID_BYTES,
    NO_SESSION,
    Batch,
    ClientId,
    Computed,
    Outcome,
    Retired,
    SequenceTaken,
    SessionExpired,
    Unreadable,
    WindowExceeded,
    checksum_commands,
)
from raft_actors.protocol.codec import FieldReader, bad_snapshot, join_fragments, split_fragments
from raft_actors.server.frozen import Frozen, SortedKeys
from raft_actors.server.settings import SessionLimits

Run: TypeAlias = Callable[[list[bytes]], bytes]
"""Applies these commands, one or more, and returns their results as fragments."""

NOTHING_DROPPED: Final = -1
"""`dropped_to` before the first drop. Below 0, so that a client that learned of an empty log (index 0) can open."""
_NO_RESULTS: Final = join_fragments([])


class AppliedBatch(NamedTuple):
    """A batch that was applied, and that the client has not acknowledged."""

    sequence: int
    checksum: int
    """`checksum_commands`, which distinguishes a retry from a different batch."""
    command_count: int
    results: bytes


@dataclass(slots=True, kw_only=True, eq=False)
class Session:
    """The replicated state of one client. Whatever sequences the client picks, a batch costs three binary searches, and
    moves 8 bytes of memory for each kept batch with a higher sequence."""

    index: int
    """Index of the entry that holds the session's latest batch."""
    stamp_ms: int
    acked_below: int = 0
    applied: list[AppliedBatch] = field(default_factory=list)
    """Sorted by sequence."""
    command_count: int = 0
    result_bytes: int = 0
    """This and `command_count` are totals over `applied`."""

    def find(self, sequence: int) -> AppliedBatch | None:
        position = bisect_left(self.applied, (sequence,))  # this tuple sorts right before the batch with that sequence
        found = self.applied[position] if position < len(self.applied) else None
        return found if found is not None and found.sequence == sequence else None

    def keep(self, batch: AppliedBatch) -> None:
        insort(self.applied, batch)
        self.command_count += batch.command_count
        self.result_bytes += len(batch.results)

    def acknowledge(self, below: int) -> None:
        """Forget the batches below this sequence: the client waits for none of them."""
        if below <= self.acked_below:
            return
        self.acked_below = below
        count = bisect_left(self.applied, (below,))
        for batch in self.applied[:count]:
            self.command_count -= batch.command_count
            self.result_bytes -= len(batch.results)
        del self.applied[:count]


class Sessions:
    """All sessions of one replica: a function of the log alone (Raft §8, dissertation §6.3)."""

    def __init__(self, limits: SessionLimits) -> None:
        self.limits = limits
        """Limits from the genesis record."""
        self._sessions: dict[ClientId, Session] = {}
        self._order = SortedKeys()
        """Keys of the sessions (`_key`), in the order in which they are dropped."""
        self._counts: dict[int, int] = {}
        """Maps an entry's index to the number of sessions last used there."""
        self._last_index = 0
        """Index of the last entry that was applied."""
        self.dropped_to = NOTHING_DROPPED
        """Highest index at which any dropped session was last used; -1 before the first drop."""
        self._frozen: list[ReferenceType[Frozen[Session]]] = []
        """Weak references to the snapshots that are being read; some may have finished."""
        self._frozen_index = 0
        """Sessions last used at or below this index may be in a snapshot, so they are copied before a change."""

    def apply_entry(self, index: int, stamp_ms: int, batches: Sequence[Batch | None], run: Run) -> list[Outcome]:
        """Apply the batches of the entry at `index` through `run`, each as the rules above say. One outcome per batch.

        None stands for an unreadable batch. Call this for every entry, even without batches, because each advances log
        time. An exception from `run` propagates and leaves the sessions unusable.
        """
        assert index > self._last_index, f"entry {index} applied after {self._last_index}: not in the order of the log"
        self._last_index = index
        self._drop(stamp_ms)
        outcomes = [self._apply(index, stamp_ms, batch, run) for batch in batches]
        if len(self._sessions) > self.limits.sessions_max:
            self._drop(stamp_ms)
        return outcomes

    # -- snapshots ----------------------------------------------------------------------------------------------------

    def fields(self) -> Iterator[int | bytes]:
        """Returns all sessions, as they are at this call, as a flat stream. Equal sessions give equal fields.

        Nothing is copied here, so the call takes constant time. Call it between two entries; further entries may be
        applied while the fields are read.
        """
        find, until = self._sessions.get, _key(self._last_index, _LAST_CLIENT)
        frozen: Frozen[Session] = Frozen(self._order, lambda key: find(_client_in(key)), until)
        self._frozen.append(ref(frozen))
        self._frozen_index = self._last_index
        return _fields(frozen, self.dropped_to, len(self._counts))

    @classmethod
    def read(cls, limits: SessionLimits, reader: FieldReader, applied_index: int) -> Sessions:
        """The reverse of `fields`; `_fields` shows the layout. Raises `Malformed` for sessions that contradict `limits`
        or `applied_index`."""
        sessions = cls(limits)
        sessions.dropped_to = reader.read(int)
        if not NOTHING_DROPPED <= sessions.dropped_to <= applied_index:
            raise bad_snapshot(
                f"the snapshot has dropped sessions up to index {sessions.dropped_to}, which is impossible at its "
                f"applied index {applied_index}"
            )
        before_index, before_ms = 0, None
        for _ in range(reader.read_count(limits.sessions_max)):
            index, stamp_ms = reader.read(int), reader.read(int)
            if not before_index < index <= applied_index or (before_ms is not None and stamp_ms < before_ms):
                raise bad_snapshot(
                    f"the snapshot lists a session last used at index {index} after one last used at {before_index}"
                )
            sessions._read_clients(reader, index, stamp_ms)
            before_index, before_ms = index, stamp_ms
        sessions._last_index = before_index
        return sessions

    def _read_clients(self, reader: FieldReader, index: int, stamp_ms: int) -> None:
        count = reader.read_count(self.limits.sessions_max - len(self._sessions))
        if count == 0:
            raise bad_snapshot(f"the snapshot lists an empty set of sessions for index {index}")
        before = b""
        for _ in range(count):
            client_id = ClientId(reader.read(bytes))
            if len(client_id) != CLIENT_ID_BYTES or client_id <= before or client_id in self._sessions:
                raise bad_snapshot("the snapshot lists client sessions out of order, or one client twice")
            session = Session(index=index, stamp_ms=stamp_ms, acked_below=reader.read(int))
            self._read_applied(reader, session)
            self._put(client_id, session)
            before = client_id

    def _read_applied(self, reader: FieldReader, session: Session) -> None:
        previous = session.acked_below - 1
        if previous < -1:
            raise bad_snapshot("a session in the snapshot has a negative acked_below")
        bounded_count = 0
        for _ in range(reader.read_count(self.limits.commands_max + 1)):
            sequence, checksum, results = reader.read(int), reader.read(int), reader.read(bytes)
            command_count = len(split_fragments(results))
            if sequence <= previous or command_count == 0:
                raise bad_snapshot(
                    f"a session in the snapshot has an empty or misordered batch ({command_count} results of sequence "
                    f"{sequence}, after sequence {previous})"
                )
            session.keep(AppliedBatch(sequence, checksum, command_count, results))
            previous = sequence
            # The batch at `acked_below` is the client's oldest unfinished batch, which may exceed the window (rule 5).
            bounded_count += command_count if sequence > session.acked_below else 0
        if bounded_count > self.limits.commands_max:
            raise bad_snapshot(
                f"a session in the snapshot keeps the results of {session.command_count} commands, "
                "more than the limit allows"
            )

    # -- one batch ----------------------------------------------------------------------------------------------------

    def _apply(self, index: int, stamp_ms: int, batch: Batch | None, run: Run) -> Outcome:
        if batch is None:
            return Unreadable()
        if batch.client_id == NO_SESSION:
            return Computed(results=run(batch.commands) if batch.commands else _NO_RESULTS)
        session = self._sessions.get(batch.client_id)
        if session is None:
            if batch.opens is None or batch.opens <= self.dropped_to:
                return SessionExpired(applied_index=index)
            session = Session(index=index, stamp_ms=stamp_ms)
            self._put(batch.client_id, session)
        elif session.index != index:  # the session's first batch in this entry: move it to the end of the drop order
            self._remove_from_order(batch.client_id, session)
            if self._frozen and session.index <= self._frozen_index:
                session = replace(session, applied=session.applied.copy())
            session.index, session.stamp_ms = index, stamp_ms
            self._put(batch.client_id, session)
        session.acknowledge(batch.acked_below)
        if batch.sequence < session.acked_below:
            return Retired()
        checksum = checksum_commands(batch.commands)
        applied = session.find(batch.sequence)
        if applied is not None:
            return Computed(results=applied.results) if applied.checksum == checksum else SequenceTaken()
        if not batch.commands:
            return Computed(results=_NO_RESULTS)
        if not self._has_space(session, batch):
            return WindowExceeded()
        results = run(batch.commands)
        session.keep(AppliedBatch(batch.sequence, checksum, len(batch.commands), results))
        return Computed(results=results)

    def _has_space(self, session: Session, batch: Batch) -> bool:
        if batch.sequence == session.acked_below:  # the client's oldest unfinished batch always fits (rule 5)
            return True
        command_count = session.command_count + len(batch.commands)
        return command_count <= self.limits.commands_max and session.result_bytes < self.limits.result_bytes_max

    def _put(self, client_id: ClientId, session: Session) -> None:
        self._sessions[client_id] = session
        self._order.add(_key(session.index, client_id))
        self._counts[session.index] = self._counts.get(session.index, 0) + 1

    def _remove_from_order(self, client_id: ClientId, session: Session) -> None:
        """Remove the session from the drop order. Snapshots that are being read keep its current state."""
        key = _key(session.index, client_id)
        if self._frozen:
            readers = [frozen for reference in self._frozen if (frozen := reference()) is not None]
            self._frozen = list(map(ref, readers))
            for frozen in readers:
                frozen.before_change(key)
        self._order.remove(key)
        self._counts[session.index] -= 1
        if not self._counts[session.index]:
            del self._counts[session.index]

    def _drop(self, stamp_ms: int) -> None:
        """Drop idle sessions, and those beyond `sessions_max`. Index and stamp both rise along the log, so the sessions
        idle for longest come first."""
        while self._sessions:
            client_id = _client_in(next(iter(self._order)))
            session = self._sessions[client_id]
            is_idle = stamp_ms - session.stamp_ms >= self.limits.idle_ms_max
            if not is_idle and len(self._sessions) <= self.limits.sessions_max:
                return
            self._remove_from_order(client_id, session)
            del self._sessions[client_id]
            self.dropped_to = max(self.dropped_to, session.index)


_LAST_CLIENT: Final = ClientId(b"\xff" * CLIENT_ID_BYTES)


def _key(index: int, client_id: ClientId) -> bytes:
    """Returns a key that sorts sessions by last use, then by client id."""
    return index.to_bytes(8, "big") + client_id


def _client_in(key: bytes) -> ClientId:
    return ClientId(key[8:])


def _fields(frozen: Frozen[Session], dropped_to: int, use_count: int) -> Iterator[int | bytes]:
    """Yields the sessions, grouped by the entry in which they were last used. `use_count` is the number of groups.

        dropped_to, number of groups
          for each group:    index, stamp_ms, number of sessions
            for each session:  client id, acked_below, number of kept batches
              for each batch:    sequence, checksum, results

    Each step reads at most one session's results, or finds the sessions of one entry.
    """
    yield dropped_to
    yield use_count
    for _, group in groupby(frozen.items(), lambda item: item[1].index):
        sessions = list(group)
        yield sessions[0][1].index
        yield sessions[0][1].stamp_ms
        yield len(sessions)
        for key, session in sessions:
            yield from (_client_in(key), session.acked_below, len(session.applied))
            for batch in session.applied:
                yield from (batch.sequence, batch.checksum, batch.results)
