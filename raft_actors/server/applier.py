"""`Applier` applies committed log entries to a state machine, and answers the clients that wait for them.

The applier does no I/O and reads no clock. Its server (server.py) passes in clients' calls and the
messages of the peer. An *epoch* identifies one connection to that peer.

The server names each waiting caller by a *ticket*. It calls `take_answers` after every call to the applier, even one
that raised, and `expire` periodically. Every ticket gets exactly one answer, by its deadline at the latest.

The applier also keeps the *state hash*, a running hash of all applied entries and their results. Members compare it to
detect a state machine that is not deterministic: such a machine's results differ long before a user notices.
"""

from __future__ import annotations

import itertools
import os
import struct
import traceback
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from xxhash import xxh3_128

from raft_actors.core.entries import Command, Configuration, Entry, Noop, Payload
from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId, EntryId, LogIndex, Term
from raft_actors.errors import RaftActorsError
from raft_actors.protocol.application_messages import (
    Applied,
    Apply,
    ApplyAnswer,
    Epoch,
    Gap,
    HashPoint,
    LeadershipLost,
    ProposeRejection,
    Provenance,
    Stopped,
    WrongEpoch,
)
from raft_actors.protocol.batches import encode_outcomes, split_batches, tagged_version
from raft_actors.protocol.client_messages import Answer, Attempt, QueryAnswer, QueryDone, QueryFailed, Unknown
from raft_actors.protocol.codec import COUNT_MAX, FieldReader, Malformed, bad_snapshot, join_fragments, pack_fields
from raft_actors.server.machine import BatchMachine, StateMachine, contained
from raft_actors.server.proposals import EndedAttempts, Proposal, Proposals
from raft_actors.server.reads import ReadLease, Reads
from raft_actors.server.sessions import Sessions
from raft_actors.server.settings import HASH_POINT_INTERVAL, HASH_POINT_PERIOD_MS, HostLimits, SessionLimits, Ticket
from raft_actors.server.slow_calls import SlowCalls
from raft_actors.server.versions import VERSION_MAX, Versions

STATE_HASH_BYTES: Final = 16
BEGINNING: Final = bytes(STATE_HASH_BYTES)
"""The state hash of a state that has applied nothing."""

_ENTRY_HEAD: Final = struct.Struct("<QQQBQ")
"""index, term, stamp_ms, kind, length of the clients' batches. The length keeps them and the results apart."""
_KINDS: Final[dict[type[Payload], int]] = {Command: 0, Noop: 1, Configuration: 2}


class StateHash:
    """The running hash of all applied entries: h = XXH3(h, index, term, stamp, kind, payload, encoded results).

    A *hash point* is the hash at a multiple of `HASH_POINT_INTERVAL`, or at the first entry of a new
    `HASH_POINT_PERIOD_MS` of log time. The latest hash points are kept for the comparison with other members. The hash
    finds accidents, not enemies: a client could choose commands that collide.
    """

    def __init__(self, hash_points_max: int) -> None:
        self._hash_points_max = hash_points_max
        self.value = BEGINNING
        """The state hash up to the last entry applied."""
        self._hash_points: OrderedDict[LogIndex, bytes] = OrderedDict()
        self._period = 0
        """The period of the newest hash point. A restored state lacks it, which only adds a hash point."""

    def restore(self, value: bytes) -> None:
        """Continue from a snapshot's state hash, and drop the earlier hash points."""
        self.value = value
        self._hash_points.clear()

    def extend(self, entry: Entry, batches: bytes, results: bytes) -> None:
        """The next entry was applied; `results` are its encoded outcomes."""
        state_hash = xxh3_128(self.value)
        kind = _KINDS[type(entry.payload)]
        state_hash.update(_ENTRY_HEAD.pack(entry.index, entry.term, entry.stamp_ms, kind, len(batches)))
        state_hash.update(batches)
        state_hash.update(results)
        self.value = state_hash.digest()
        if entry.index % HASH_POINT_INTERVAL == 0 or entry.stamp_ms // HASH_POINT_PERIOD_MS > self._period:
            self._period = entry.stamp_ms // HASH_POINT_PERIOD_MS
            self._hash_points[entry.index] = self.value
            if len(self._hash_points) > self._hash_points_max:
                self._hash_points.popitem(last=False)

    def hash_points(self, first: LogIndex, last: LogIndex) -> tuple[HashPoint, ...]:
        """The kept hash points from `first` to `last`, both included, in order."""
        return tuple(
            HashPoint(index=index, state_hash=state_hash)
            for index, state_hash in self._hash_points.items()
            if first <= index <= last
        )


STATE_FORMAT: Final = "raft-actors state 3"
"""First field of a snapshot that names no version: the store's, or one from before release 2.3."""
VERSIONED_STATE_FORMAT: Final = "raft-actors state 4"
"""First field of a snapshot of a user's class. The class's version follows, and then the fields of `STATE_FORMAT`."""

ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
"""Limit on the results of one query call, which only the last result may exceed. A thousand large values at once would
delay all other callers of this member."""

NOTHING_AGREED: Final = HashPoint(index=LogIndex(0), state_hash=bytes(STATE_HASH_BYTES))
"""Stored in a snapshot if the members have not yet agreed on any state hash."""

PEER_GONE: Final = Unknown(why="this member's peer went away; ask another member")
STOPPED: Final = Unknown(why="this member's state machine failed; ask another member")

_ONLY_BYTES: Final = frozenset({bytes})


class ApplicationStopped(RaftActorsError):
    """The state machine raised while applying, or refused data of another version; this replica is stopped.

    Carries `index` of the entry and `why`: which exception, and where, without any value of a user.
    """


class UnknownStateFormat(Malformed):
    """A snapshot is from a later release."""


class MachineFailed(RuntimeError):
    """`snapshot` or `restore` of a user's class raised `__cause__`, or lost state. The message has no user's value."""


class _WrongResult(TypeError):
    """A method of the machine returned something unusable. The message has no value of a user."""


class _WatchedChunks:
    """The chunks of a user's `restore`, with their size so far and the error that has ended them, if any."""

    def __init__(self, chunks: Iterator[memoryview]) -> None:
        self._chunks = chunks
        self._failure: Exception | None = None
        self.size_bytes = 0

    def __iter__(self) -> Iterator[memoryview]:
        """Yields the chunks that no earlier iterator has yielded."""
        try:
            for chunk in self._chunks:
                self.size_bytes += len(chunk)
                yield chunk
        except Exception as failure:
            self._failure = failure
            raise

    def raise_if_failed(self) -> None:
        if self._failure is not None:
            raise self._failure from None


class Applier:
    """One state machine, its sessions and its callers. Used by one thread at a time."""

    def __init__(
        self,
        machine: StateMachine,
        sessions: SessionLimits,
        limits: HostLimits | None = None,
        ended: EndedAttempts | None = None,
        versions: Versions | None = None,
    ) -> None:
        """`machine` and `sessions` follow the genesis record. `limits` are local to this process, and so is `ended`,
        which holds the attempts that ended at earlier appliers. `versions` are those of a user's class."""
        limits = limits or HostLimits()
        self.machine = machine
        self._batch_machine = BatchMachine(machine)
        self._sessions = Sessions(sessions)
        self._state_hash = StateHash(limits.hash_points_max)
        ended = EndedAttempts(limits.attempts_remembered_max) if ended is None else ended
        self._proposals = Proposals(limits, ended, None if versions is None else versions.own)
        self._versions = versions
        self._has_own_commands = False
        """Whether this applier has applied commands that were tagged with its own version."""
        self._reads = Reads(limits)
        self.epoch: Epoch | None = None
        """The epoch of the current attachment; None while detached."""
        self.read_lease = ReadLease()
        """The read lease of the current epoch. Each epoch gets a new one, so that no lease outlives its attachment."""
        self.applied_index = LogIndex(0)
        """The last entry applied; 0 before the first."""
        self._applied_term = Term(0)
        self._caught_up_index: LogIndex | None = None
        """What a leader had committed at some time after this member's start; None until the peer has said so."""
        self.stopped: Stopped | None = None
        """Why this applier has stopped applying, as reported to the peer; None while it runs."""
        self.provenance: Provenance | None = None
        """Provenance of the snapshot that this state was restored from; None: every entry was applied here."""
        self.slow_calls = SlowCalls()
        """Times the machine's methods, if the server replaces it with one that has a clock."""

    @property
    def applied(self) -> EntryId:
        return EntryId(self._applied_term, self.applied_index)

    @property
    def has_caught_up(self) -> bool:
        """Whether this state may answer stale reads. That never ends, even if the peer is cut off or restarts."""
        return self._caught_up_index is not None and self.applied_index >= self._caught_up_index

    @property
    def state_hash(self) -> bytes:
        """The state hash at `applied_index`, 16 bytes."""
        return self._state_hash.value

    @property
    def state_bytes(self) -> int:
        """Size of the state as the machine reports it; 0 if it reports none."""
        return self._reported("size_bytes") or 0

    @property
    def state_bytes_max(self) -> int | None:
        """The limit that the machine sets on `state_bytes`; None if it reports none."""
        return self._reported("size_bytes_max")

    @property
    def waiting_count(self) -> int:
        """Callers without an answer."""
        return self._proposals.waiting_count + self._reads.waiting_count

    def next_due_ms(self) -> int | None:
        """The log time at which the machine next needs an entry; None if nothing is due."""
        return self._reported("next_due_ms")

    def hash_points(self) -> tuple[HashPoint, ...]:
        """The state hashes kept for comparison with other members, oldest first. The last is the current hash: in an
        idle group, no apply call would tell it to the peer."""
        if self.applied_index == 0:
            return ()
        earlier = self._state_hash.hash_points(LogIndex(0), LogIndex(self.applied_index - 1))
        return *earlier, HashPoint(index=self.applied_index, state_hash=self.state_hash)

    def take_answers(self) -> tuple[list[tuple[Ticket, Answer]], list[tuple[Ticket, QueryAnswer]]]:
        """Returns the answers collected since the last call: those for attempts, and those for queries."""
        return self._proposals.take_answers(), self._reads.take_answers()

    # -- the peer -----------------------------------------------------------------------------------------------------

    def attach(self, epoch: Epoch) -> None:
        """The peer accepted `epoch` and sends entries from `applied_index + 1`. Raises `ApplicationStopped`.

        Earlier proposals end as unknown. If the peer cannot continue from this state, the server detaches this applier
        and creates a new one instead.
        """
        self._raise_if_stopped()
        assert epoch != self.epoch, "every attachment needs a new epoch"
        self.epoch, self.read_lease = epoch, ReadLease()
        self._proposals.attach()

    def detach(self) -> None:
        """The peer is gone: answer all waiting callers, and reject new attempts until the next `attach`."""
        self._end_epoch(PEER_GONE)

    def apply(self, request: Apply, is_time_up: Callable[[], bool] = lambda: False) -> ApplyAnswer | None:
        """Apply the new entries, provided that they leave no gap and belong to the current epoch.

        `is_time_up` is asked after each entry, and after each query call that waited for one. If it says so, the result
        is None, and a later call with the same request continues from there.

        Raises `ApplicationStopped` if the machine raises, and on every later call: the failed command may be partly
        applied.
        """
        self._raise_if_stopped()
        if request.epoch != self.epoch:
            return WrongEpoch()
        if request.first_index > self.applied_index + 1:
            return Gap(applied_index=self.applied_index)
        already_applied_count = self.applied_index + 1 - request.first_index
        for entry in request.entries[already_applied_count:]:
            self.slow_calls.begin()
            self._apply_entry(entry, request.proposals.get(entry.index))
            self.slow_calls.end("apply")
            if is_time_up():
                return None
        if not self._reads.applied(self.applied_index, self._query, is_time_up):
            return None
        last_index = LogIndex(request.first_index + len(request.entries) - 1)
        return Applied(
            applied_index=self.applied_index,
            state_hash=self._state_hash.value,
            hash_points=self._state_hash.hash_points(request.first_index, last_index),
            next_due_ms=self.next_due_ms(),
            state_bytes=self._reported("size_bytes"),
        )

    def leadership_lost(self, notice: LeadershipLost) -> None:
        """Handles the peer's notice that it has lost leadership. A notice from an earlier epoch is ignored."""
        if notice.epoch == self.epoch:
            self._proposals.leadership_lost(notice.proposals)

    def peer_caught_up(self, index: LogIndex) -> None:
        """Handles the notice that the attached peer has caught up at `index`. The first notice stays in force."""
        if self.epoch is not None and self._caught_up_index is None:
            self._caught_up_index = index

    # -- snapshots ----------------------------------------------------------------------------------------------------

    def snapshot(self, provenance: Provenance) -> Iterator[bytes]:
        """Returns the current state, up to `applied`, as a stream of byte strings. Entries that are applied after this
        call do not affect the stream.

        The stream has the state hash, the provenance, the sessions, and then the machine's own snapshot
        (docs/internals/formats.md). Raises `ApplicationStopped`.
        """
        if self.stopped is None or not self.stopped.wants_snapshot:
            self._raise_if_stopped()
        agreed = provenance.agreed
        # `agreed` is the last hash point on which a majority agreed. This state may not have reached it yet.
        if agreed is None or agreed.index > self.applied_index:
            agreed = NOTHING_AGREED
        fields: list[int | bytes | str] = (
            [STATE_FORMAT] if self._versions is None else [VERSIONED_STATE_FORMAT, self._versions.own]
        )
        fields += [self.applied_index, self._applied_term, self._state_hash.value]
        fields += [provenance.computed_by, agreed.index, agreed.state_hash]
        machine = self._machine_snapshot()
        # A generator reads the machine's state only when its first fragment is requested, so request that now.
        first = itertools.islice(machine, 1)
        return itertools.chain(pack_fields(itertools.chain(fields, self._sessions.fields())), tuple(first), machine)

    def restore(self, chunks: Iterable[memoryview]) -> None:
        """Restore a snapshot into an applier that has applied nothing yet.

        Raises `ApplicationStopped` if the class refuses the snapshot's version. Also raises `Malformed`,
        `MachineFailed`, or any exception from `chunks` or from the store's `restore`. The applier is then unusable.
        """
        assert self.applied_index == 0, "an applier that has applied something is not restored, another one is made"
        assert self.epoch is None, "an applier is restored before it is attached"
        reader = FieldReader(chunks)
        version = read_version(reader)
        applied_index, applied_term, state_hash = reader.read(int), reader.read(int), reader.read(bytes)
        if applied_index < 1 or applied_term < 0 or len(state_hash) != STATE_HASH_BYTES:
            raise bad_snapshot(
                f"the snapshot has an invalid index ({applied_index}), term ({applied_term}) or state hash"
            )
        cure = "Shut the store down with flush=False, and start it"
        if self._versions is not None and (why := self._versions.snapshot_refusal(version, cure)):
            raise self._refuse(Stopped(index=LogIndex(applied_index), why=why))
        provenance = _read_provenance(reader, applied_index)
        sessions = Sessions.read(self._sessions.limits, reader, applied_index)
        if self._versions is None:  # the store checks by itself that it has read everything
            with contained():
                self.machine.restore(reader.rest())
        else:
            self._restore_class(_WatchedChunks(reader.rest()), is_own_version=version == self._versions.own)
        self._sessions = sessions
        self._state_hash.restore(state_hash)
        self.applied_index, self._applied_term = LogIndex(applied_index), Term(applied_term)
        self.provenance = provenance

    # -- callers ------------------------------------------------------------------------------------------------------

    def submit(self, ticket: Ticket, attempt: Attempt, deadline_ms: int) -> None:
        """A client's attempt at a batch arrived; its answer comes with `take_answers`. Raises `ApplicationStopped`."""
        self._raise_if_stopped()
        self._proposals.submit(ticket, attempt, deadline_ms)

    @property
    def has_queued(self) -> bool:
        """Whether an attempt waits for the next proposal."""
        return self._proposals.has_queued

    def next_proposal(
        self, preface: Sequence[bytes] = (), *, now_ms: int = 0, is_held: bool = False
    ) -> Proposal | None:
        """Returns the next proposal for the peer, or None. Call it after `submit` and `expire`, and whenever a proposal
        may have ended.

        `preface`: commands for the machine that must be applied right before those of the callers. `now_ms` measures
        how long proposals take (pipeline.py); without it they count as fast. `is_held`: only measure, and return None.
        """
        return self._proposals.next_proposal(preface, now_ms, is_held=is_held)

    def proposal_rejected(self, number: int, rejection: ProposeRejection) -> None:
        self._proposals.rejected(number, rejection)

    def read(self, ticket: Ticket, requests: Sequence[bytes], index: LogIndex, deadline_ms: int) -> None:
        """Query a state that has applied `index` (the peer's `ReadAt`; 0 for a stale read), now or once it has.

        One answer for all requests comes with `take_answers`. Raises `ApplicationStopped`.
        """
        self._raise_if_stopped()
        self._reads.read(ticket, requests, index, self.applied_index, deadline_ms, self._query)

    def expire(self, now_ms: int) -> None:
        """Answer the callers whose deadline has passed. Call it a few times a second; it is cheap if none expire."""
        self._proposals.expire(now_ms)
        self._reads.expire(now_ms)

    # -- inside -------------------------------------------------------------------------------------------------------

    def _apply_entry(self, entry: Entry, proposal: int | None) -> None:
        """Apply one entry. `proposal`: this applier's number for the entry, if callers here may be waiting for it."""
        index = entry.index
        assert index == self.applied_index + 1, (
            f"entry {index} after {self.applied_index}: they come in the log's order"
        )
        assert entry.term >= self._applied_term, f"entry {index}: terms never fall along a log (Raft §5.3)"
        data = entry.payload.data if isinstance(entry.payload, Command) else b""
        batches = split_batches(data)
        if self._versions is not None:
            self._check_version(self._versions, index, tagged_version(batches))
        try:
            self._batch_machine.begin_entry(index, entry.stamp_ms)
        except BaseException as failure:
            raise self._stop(index, failure) from failure
        outcomes = self._sessions.apply_entry(index, entry.stamp_ms, batches, partial(self._run, index))
        self._state_hash.extend(entry, data, encode_outcomes(outcomes))
        self.applied_index, self._applied_term = index, entry.term
        if proposal is not None:
            self._proposals.applied(proposal, index, entry.term, outcomes)

    def _check_version(self, versions: Versions, index: LogIndex, logged: int | None) -> None:
        """Stop before an entry whose commands the class must not apply."""
        if (why := versions.refusal(logged)) is not None:
            # Take a snapshot only if one is needed, because the other class may be unable to read it.
            raise self._refuse(Stopped(index=index, why=why, wants_snapshot=self._has_own_commands))
        self._has_own_commands = self._has_own_commands or logged == versions.own

    def _refuse(self, stopped: Stopped) -> ApplicationStopped:
        """Stop this applier before the class sees data of a version that it does not allow."""
        self.stopped = stopped
        self._end_epoch(STOPPED)
        return ApplicationStopped(stopped.describe(), index=stopped.index, why=stopped.why)

    def _restore_class(self, chunks: _WatchedChunks, *, is_own_version: bool) -> None:
        """Call `restore` of a user's class, and raise unless the class has got its whole state."""
        with contained():
            try:
                self.machine.restore(iter(chunks))
            except (Exception, SystemExit) as failure:
                raise MachineFailed(_describe_failure(failure)) from failure
            finally:
                chunks.raise_if_failed()  # the class may have caught the error, or raised another in its place
        # A class may rightly skip padding, or an index that it rebuilds. But then its own snapshot has them again.
        if is_own_version and (unread_bytes := sum(map(len, chunks))):
            missing_bytes = chunks.size_bytes - sum(map(len, self._machine_snapshot()))
            if missing_bytes > unread_bytes / 2:
                raise MachineFailed(
                    f"`restore` left {unread_bytes} of {chunks.size_bytes} bytes unread, and the state has shrunk by "
                    f"{missing_bytes} bytes: read all chunks, even those that you mean to skip, because the chunks are "
                    "not the fragments that `snapshot` yielded"
                )

    def _machine_snapshot(self) -> Iterator[bytes]:
        with contained():
            try:
                yield from map(partial(_bytes, "snapshot"), self.machine.snapshot())
            except (Exception, SystemExit) as failure:
                if self._versions is None:
                    raise
                raise MachineFailed(_describe_failure(failure)) from failure

    def _query(self, requests: Sequence[bytes]) -> QueryDone:
        """Answer the first requests: as many as `ANSWER_BYTES_MAX` allows, and at least one."""
        results: list[bytes] = []
        failed: list[QueryFailed] = []
        size_bytes = 0
        self.slow_calls.begin()
        for request in requests:
            try:
                result = _bytes("query", self.machine.query(request))
            except BaseException as failure:  # sys.exit() as well (machine.contained)
                failed.append(QueryFailed(position=len(results), why=_describe_failure(failure)))
                result = b""
            results.append(result)
            size_bytes += len(result)
            if size_bytes >= ANSWER_BYTES_MAX:
                break
        self.slow_calls.end("query")
        return QueryDone(results=join_fragments(results), failed=tuple(failed), applied_index=self.applied_index)

    def _reported(self, name: str) -> int | None:
        """Returns an optional property of the machine; None if it has none, or means something else by that name."""
        number = getattr(self.machine, name, None)
        return number if type(number) is int and 0 <= number <= COUNT_MAX else None

    def _run(self, index: LogIndex, commands: list[bytes]) -> bytes:
        """Apply the commands to the machine and return their results (`sessions.Run`)."""
        try:
            results = self._batch_machine.apply_batch(commands)
            if len(results) != len(commands):
                raise _WrongResult(
                    f"the state machine's apply_batch returned {len(results)} results for {len(commands)} commands: "
                    "return one result for each command"
                )
            if not _ONLY_BYTES.issuperset(map(type, results)):
                for result in results:
                    _bytes("apply_batch" if hasattr(self.machine, "apply_batch") else "apply", result)
            return join_fragments(results)
        except BaseException as failure:
            raise self._stop(index, failure) from failure

    def _stop(self, index: LogIndex, failure: BaseException) -> ApplicationStopped:
        """Stop this applier: the machine raised, and may have applied part of the change."""
        self.stopped = Stopped(index=index, why=_describe_failure(failure))
        self._end_epoch(STOPPED)
        return self._stop_error(self.stopped)

    def _end_epoch(self, answer: Unknown) -> None:
        self.epoch, self.read_lease = None, ReadLease()
        self._proposals.detach(answer)
        self._reads.end_all(answer)

    def _raise_if_stopped(self) -> None:
        if self.stopped is not None:
            raise self._stop_error(self.stopped)

    @staticmethod
    def _stop_error(stopped: Stopped) -> ApplicationStopped:
        return ApplicationStopped(
            f"the state machine could not apply entry {stopped.index} ({stopped.why}): "
            "shut the store down, and start it with a class that can",
            index=stopped.index,
            why=stopped.why,
        )


def read_version(reader: FieldReader) -> int | None:
    """Reads the beginning of a snapshot. Returns the version of the class that wrote it; None if it names none.

    Raises `UnknownStateFormat` and `Malformed`.
    """
    state_format = reader.read(str)
    if state_format not in (STATE_FORMAT, VERSIONED_STATE_FORMAT):
        raise UnknownStateFormat(
            f"the snapshot holds a state of format {state_format!r}, but this version of raft-actors reads only up to "
            f"{VERSIONED_STATE_FORMAT!r}: upgrade raft-actors"
        )
    return reader.read_count(VERSION_MAX) if state_format == VERSIONED_STATE_FORMAT else None


def _read_provenance(reader: FieldReader, applied_index: int) -> Provenance:
    computed_by, agreed = reader.read(bytes), reader.read_count(applied_index)
    state_hash = reader.read(bytes)
    if len(computed_by) != DIRECTORY_ID_BYTES or len(state_hash) != STATE_HASH_BYTES:
        raise bad_snapshot("the snapshot's record of its origin has an invalid directory id or state hash")
    return Provenance(
        computed_by=DirectoryId(computed_by),
        agreed=HashPoint(index=LogIndex(agreed), state_hash=state_hash) if agreed else None,  # 0: `NOTHING_AGREED`
    )


def _bytes(method: str, result: object) -> bytes:
    """Check that the machine returned `bytes`; a mutable buffer could change after hashing."""
    if type(result) is not bytes:
        raise _WrongResult(f"{method} returned {type(result).__name__}, not bytes: encode the result")
    return result


def _describe_failure(failure: BaseException) -> str:
    """Returns the exception's type and location, without its message, which may contain user values.

    The location is the last line in the state machine's own file, and not a line of a library that the machine called.
    """
    if isinstance(failure, _WrongResult):  # the method has returned, so no line of it is in the traceback
        return f"TypeError: {failure}"
    frames = traceback.extract_tb(failure.__traceback__)
    files = (frame.filename for frame in frames if os.path.dirname(frame.filename) != os.path.dirname(__file__))
    machine_file = next(files, frames[-1].filename)
    where = [frame for frame in frames if frame.filename == machine_file][-1]
    return f"{type(failure).__name__} in {where.name} ({where.filename}:{where.lineno})"
