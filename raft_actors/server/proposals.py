"""Packs clients' writes into log entries, and tracks each write until it has an answer.

The server combines several clients' attempts to submit a batch, and proposes them to its peer as one log entry. A
*ticket* names a waiting caller. applier.py drives this class and passes in the time.

An attempt is queued, until `next_proposal` puts it into a numbered proposal with others. It then ends in one of three
ways:

- The peer rejects the proposal, and the attempt gets that rejection.
- The proposal's number comes back when the entry is applied here. The attempt gets the outcome of its batch in that
  entry.
- The peer loses leadership, the peer changes, or the deadline passes. The attempt's outcome is unknown.

A client id and sequence could not replace the number: they name a batch and not its copies, so the rejection of one
copy would be reported for another copy that is then applied.

Each attempt is proposed at most once, even if the network duplicates the request. Otherwise the client could be told
that an attempt had no effect, and a late duplicate could then prove that answer wrong (`EndedAttempts`).

A client cannot tell a slow attempt from a lost one, and sends a *repeat*: the same batch under a new attempt number. If
the batch is in a proposal in flight, the repeat *joins* that attempt: it leaves the queue, and gets the same answer. It
is never proposed itself, so even a rejection is true of it.

A batch is applied only once, so its results are true of all its attempts. If an attempt has timed out when its entry is
applied, all the batch's other attempts get them, joined or not. Otherwise a commit that takes longer than an attempt
may wait would answer nobody: each repeat would wait for an entry of its own, and time out too.

A repeat does not join in two cases:

- The earlier attempt is still queued, so that under overload each can expire as not done.
- The earlier attempt has used half of its time in flight, at most 1 s. Its entry may be stuck behind full disks, and
  only the peer can reject the repeat with that reason in time.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, TypeAlias

from raft_actors.core.types import LogIndex, Term, WriteClass
from raft_actors.protocol.application_messages import NotLeader, Overloaded, ProposeRejection
from raft_actors.protocol.batches import (
    PREFIX_BYTES,
    ClientId,
    Computed,
    Outcome,
    SequenceTaken,
    join_batches,
    raw_batch,
    version_tag,
)
from raft_actors.protocol.client_messages import Answer, Attempt, AttemptKey, Done, TooLarge, Unknown
from raft_actors.server.pipeline import Pipeline
from raft_actors.server.settings import HostLimits, Ticket

DEADLINE: Final = Unknown(why="not known to be applied within the time given")
DUPLICATE: Final = Unknown(why="a late duplicate of an attempt that was answered before")
JOINED_TOO_MANY: Final = Unknown(why="a duplicate of a waiting attempt, and too many wait")
LEADERSHIP_LOST: Final = Unknown(why="the peer lost its leadership after the append")
PEER_CHANGED: Final = Unknown(why="the peer was replaced or restarted after the append")


URGENT_SHARE: Final = 16
"""A sixteenth of the waiting capacity is reserved for urgent attempts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Proposal:
    """One entry for the log. server.py passes its number and data to the peer."""

    number: int
    """Rises with every proposal of one `Proposals`."""
    data: bytes
    write_class: WriteClass


class EndedAttempts:
    """Attempts that were answered, so that a late duplicate of one is not proposed: the client may have been told that
    the attempt had no effect.

    All appliers of a process share one instance: the applier may be created or replaced between a call and its
    duplicate.
    """

    def __init__(self, attempts_max: int) -> None:
        self._attempts_max = attempts_max
        self._keys: OrderedDict[AttemptKey, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, key: AttemptKey) -> bool:
        return key in self._keys

    def add(self, key: AttemptKey) -> None:
        """Remember this attempt, and forget the oldest if the limit is exceeded."""
        self._keys[key] = None
        if len(self._keys) > self._attempts_max:
            self._keys.popitem(last=False)


@dataclass(slots=True, kw_only=True, eq=False)
class _Waiting:
    """An attempt and the callers that wait for its answer."""

    attempt: Attempt
    tickets: dict[Ticket, int] = field(default_factory=dict)
    """Callers that wait, and until when (deadline in ms); empty when all of them gave up."""
    is_proposed: bool = False
    joinable_until_ms: int = 0
    """Halfway from its proposal to its deadline, so that a later repeat still has time to be rejected."""
    repeats: list[_Waiting] = field(default_factory=list)
    """The attempts that have joined this one, and end with it or at their own deadline."""


_Entry: TypeAlias = tuple[_Waiting, ...]
"""Attempts whose batches share a log entry."""


class Proposals:
    """The waiting attempts of one server. Answers collect until `take_answers`."""

    def __init__(self, limits: HostLimits, ended: EndedAttempts, version: int | None = None) -> None:
        """`version` is that of a user's class. Each entry with commands is tagged with it."""
        self._tags = [] if version is None else [version_tag(version)]
        self._limits = limits
        self._ended = ended
        self._answers: list[tuple[Ticket, Answer]] = []
        self._waiting: dict[AttemptKey, _Waiting] = {}
        """All attempts that have not ended: queued, in a proposal in flight, or joined to an attempt in flight."""
        self._by_batch: dict[tuple[ClientId, int], list[_Waiting]] = {}
        """The same attempts, by client id and sequence."""
        self._queue: OrderedDict[AttemptKey, _Waiting] = OrderedDict()
        """The attempts that are not in a proposal yet, in the order in which they will be proposed."""
        self._in_flight: dict[int, _Entry] = {}
        """Proposals in flight, by number. An entry stays even if all its callers give up: the peer still holds it."""
        self._pipeline = Pipeline(limits.proposals_in_flight_max)
        self._proposal_count = 0
        self.waiting_count = 0
        """Tickets without an answer."""
        self._waiting_commands = 0
        self._waiting_bytes = 0
        """This and `_waiting_commands` are totals over `_waiting`. The next two are totals over `_queue`."""
        self._queued_commands = 0
        self._queued_bytes = 0
        self._earliest_deadline_ms: int | None = None
        """No ticket has an earlier deadline, so `expire` has nothing to do before it."""
        self._checked_ms = 0
        """The time of the latest `expire`."""
        self._attached = False

    def take_answers(self) -> list[tuple[Ticket, Answer]]:
        """Returns the answers collected since the last call, one per ticket."""
        answers, self._answers = self._answers, []
        return answers

    # -- an attempt arrives -------------------------------------------------------------------------------------------

    def submit(self, ticket: Ticket, attempt: Attempt, deadline_ms: int) -> None:
        """Handles an attempt according to its key, which is its client id, sequence and attempt number:

        - The key has ended before: this is a late duplicate, and gets `Unknown`.
        - The key is waiting, with other bytes: the attempt is rejected, or it would get the other attempt's results.
        - The key is waiting, with the same bytes: this duplicate waits for the same answer, unless too many wait.
        - The key is new: the attempt is queued, joins an attempt in flight, or is rejected. A rejected key counts as
          ended, because the client learns that the attempt had no effect, and so a late duplicate must not be proposed.
        """
        waiting = self._waiting.get(attempt.key)
        if attempt.key in self._ended:
            self._answers.append((ticket, DUPLICATE))
        elif waiting is not None and waiting.attempt.batch != attempt.batch:
            self._answers.append((ticket, SequenceTaken()))
        elif waiting is not None:
            if self.waiting_count < self._limits.attempts_waiting_max:
                self._wait(ticket, waiting, deadline_ms)
            else:
                self._answers.append((ticket, JOINED_TOO_MANY))
        else:
            rejection = self._rejection(attempt)
            if rejection is None:
                self._wait(ticket, self._enqueue(attempt), deadline_ms)
                for earlier in self._by_batch[attempt.key[:2]]:
                    # An entry that takes very long may be stuck, as when the followers' disks have filled.
                    # Only the peer can name the reason, so the repeat must reach it.
                    if earlier.is_proposed and self._checked_ms < earlier.joinable_until_ms:
                        self._join_repeats(earlier)
            else:
                self._ended.add(attempt.key)
                self._answers.append((ticket, rejection))

    def _enqueue(self, attempt: Attempt) -> _Waiting:
        waiting = self._waiting[attempt.key] = self._queue[attempt.key] = _Waiting(attempt=attempt)
        self._by_batch.setdefault(attempt.key[:2], []).append(waiting)
        if attempt.write_class is WriteClass.URGENT:
            self._queue.move_to_end(attempt.key, last=False)
        self._waiting_commands += attempt.command_count
        self._waiting_bytes += attempt.size_bytes
        self._queued_commands += attempt.command_count
        self._queued_bytes += attempt.size_bytes
        return waiting

    def _join_repeats(self, proposed: _Waiting) -> None:
        """Join the queued attempts with the same bytes to this one. Until one is proposed, each stays in the queue by
        itself, so that `expire` can say of each that it had no effect."""
        for waiting in self._by_batch[proposed.attempt.key[:2]]:
            if waiting.attempt.key in self._queue and waiting.attempt.batch == proposed.attempt.batch:
                self._dequeue(waiting)
                proposed.repeats.append(waiting)

    def _rejection(self, attempt: Attempt) -> Answer | None:
        limits = self._limits
        if not self._attached:
            return NotLeader(leader=None)
        if attempt.size_bytes > limits.proposal_bytes_max:
            return TooLarge(bytes_max=limits.proposal_bytes_max - PREFIX_BYTES)
        attempts_max, commands_max, bytes_max = (
            capacity if attempt.write_class is WriteClass.URGENT else capacity - capacity // URGENT_SHARE
            for capacity in (
                limits.attempts_waiting_max,
                limits.attempts_waiting_commands_max,
                limits.attempts_waiting_bytes_max,
            )
        )
        if (
            self.waiting_count >= attempts_max
            or self._waiting_commands + attempt.command_count > commands_max
            or self._waiting_bytes + attempt.size_bytes > bytes_max
        ):
            return Overloaded()
        return None

    def _wait(self, ticket: Ticket, waiting: _Waiting, deadline_ms: int) -> None:
        assert ticket not in waiting.tickets, f"ticket {ticket} was given to two callers"
        waiting.tickets[ticket] = deadline_ms
        self.waiting_count += 1
        if self._earliest_deadline_ms is None or deadline_ms < self._earliest_deadline_ms:
            self._earliest_deadline_ms = deadline_ms

    # -- towards the peer ---------------------------------------------------------------------------------------------

    @property
    def has_queued(self) -> bool:
        """Whether an attempt waits for the next proposal."""
        return bool(self._queue)

    def next_proposal(self, preface: Sequence[bytes], now_ms: int, *, is_held: bool = False) -> Proposal | None:
        """Returns the next log entry, oldest attempts first; None if nothing is queued or the pipeline is full.

        Urgent attempts go first, the newest in front. An entry holds one class, by which the peer accepts or rejects
        it. `preface`: commands without a session, applied right before the clients' commands. `is_held`: only
        measure the rounds that have ended, so that the gate's wait does not count as their time.
        """
        assert not preface or not self._tags, "only the store has a preface, and only a user's class a version"
        self._pipeline.measure(now_ms)
        if is_held or not self._queue:
            return None
        if not self._pipeline.has_space(self._first_class, self._queued_commands, self._queued_bytes, now_ms):
            return None
        preface_batches = [raw_batch(preface)] if preface else self._tags
        entry: list[_Waiting] = []
        command_count, size_bytes = 0, sum(PREFIX_BYTES + len(batch) for batch in preface_batches)
        if preface_batches and self._reject_above(self._limits.proposal_bytes_max - size_bytes):
            return self.next_proposal(preface, now_ms)
        key_count = 0
        for waiting in list(self._of_first_class()):
            if waiting.attempt.key not in self._queue:
                continue  # it has joined an attempt of this entry
            command_count += waiting.attempt.command_count
            key_count += waiting.attempt.key_count
            size_bytes += waiting.attempt.size_bytes
            if entry and (
                command_count > self._limits.proposal_commands_max
                or key_count > self._limits.proposal_keys_max
                or size_bytes > self._limits.proposal_bytes_max
            ):
                break
            entry.append(waiting)
            self._dequeue(waiting)
            waiting.is_proposed = True
            waiting.joinable_until_ms = (now_ms + max(waiting.tickets.values())) // 2
            self._join_repeats(waiting)
        if self._tags and not any(waiting.attempt.command_count for waiting in entry):
            preface_batches = []  # such as a start's first write, which every version may apply
        self._proposal_count += 1
        self._pipeline.begin(self._proposal_count, entry[0].attempt.write_class, now_ms)
        self._in_flight[self._proposal_count] = tuple(entry)
        return Proposal(
            number=self._proposal_count,
            write_class=entry[0].attempt.write_class,
            data=join_batches([*preface_batches, *(waiting.attempt.batch for waiting in entry)]),
        )

    @property
    def _first_class(self) -> WriteClass:
        return next(iter(self._queue.values())).attempt.write_class

    def _of_first_class(self) -> Iterator[_Waiting]:
        """Yields the queued attempts of the first attempt's class. None overtakes an attempt of its own client."""
        write_class = self._first_class
        skipped_clients: set[ClientId] = set()
        for (client_id, _, _), waiting in islice(self._queue.items(), self._limits.proposal_commands_max):
            if waiting.attempt.write_class is write_class and client_id not in skipped_clients:
                yield waiting
            else:
                skipped_clients.add(client_id)

    def _reject_above(self, free_bytes: int) -> bool:
        """Reject as `TooLarge` the queued attempts that exceed `free_bytes`, the space in an entry beside the preface.
        Returns whether there were any. The peer would reject them as `Overloaded`, which clients retry."""
        too_large = [waiting for waiting in self._queue.values() if waiting.attempt.size_bytes > free_bytes]
        for waiting in too_large:
            self._dequeue(waiting)
            self._end(waiting, TooLarge(bytes_max=free_bytes - PREFIX_BYTES))
        return bool(too_large)

    def _dequeue(self, waiting: _Waiting) -> None:
        del self._queue[waiting.attempt.key]
        self._queued_commands -= waiting.attempt.command_count
        self._queued_bytes -= waiting.attempt.size_bytes

    def rejected(self, number: int, rejection: ProposeRejection) -> None:
        """The peer did not append this proposal."""
        self._end_proposal(number, rejection)

    # -- the log moves on ---------------------------------------------------------------------------------------------

    def applied(self, number: int, index: LogIndex, term: Term, outcomes: Sequence[Outcome]) -> None:
        """The entry at (index, term) is this proposal, and was applied with these outcomes."""
        entry = self._in_flight.pop(number, None)
        if entry is None:
            return  # it was given up before
        self._pipeline.end(number, is_applied=True)
        surplus = len(outcomes) - len(entry)  # 1 if the entry begins with a preface or a tag, for which no caller waits
        assert surplus in (0, 1), f"entry {index}: {len(outcomes)} outcomes for {len(entry)} batches and a preface"
        for waiting, outcome in zip(entry, outcomes[surplus:], strict=True):
            match outcome:
                case Computed(results=results):
                    done = Done(results=results, index=index, term=term)
                    self._end(waiting, done)
                    if not waiting.tickets:  # else the client would take the calls that a repeat overtakes for lost
                        self._answer_other_attempts(waiting.attempt, done)
                case rejection:
                    self._end(waiting, rejection)

    def _answer_other_attempts(self, applied: Attempt, done: Done) -> None:
        """Give a batch's results to the callers of its other attempts. Those in flight stay until their entry ends."""
        for waiting in list(self._by_batch.get(applied.key[:2], ())):
            if waiting.attempt.batch != applied.batch:
                continue
            if waiting.attempt.key in self._queue:
                self._dequeue(waiting)
                self._end(waiting, done)
            else:
                for ticket in waiting.tickets:
                    self._end_ticket(ticket, done)
                waiting.tickets.clear()

    def leadership_lost(self, numbers: Sequence[int]) -> None:
        """The peer appended these proposals and lost leadership. The next leader may or may not commit them."""
        for number in numbers:
            self._end_proposal(number, LEADERSHIP_LOST)

    def attach(self) -> None:
        """Attach to a new or restarted peer. Earlier proposals end as unknown: it will not report their outcome."""
        self._end_in_flight(PEER_CHANGED)
        self._attached = True

    def detach(self, answer: Unknown) -> None:
        """The peer is gone: proposals in flight end with `answer`; queued and future attempts get `NotLeader`."""
        self._end_in_flight(answer)
        for waiting in list(self._queue.values()):
            self._dequeue(waiting)
            self._end(waiting, NotLeader(leader=None))
        self._attached = False

    def _end_in_flight(self, answer: Unknown) -> None:
        for number in list(self._in_flight):
            self._end_proposal(number, answer)

    def expire(self, now_ms: int) -> None:
        """Answer callers whose deadline has passed: as unknown, or definitely if the attempt was never proposed."""
        self._checked_ms = now_ms
        if self._earliest_deadline_ms is None or now_ms < self._earliest_deadline_ms:
            return
        for waiting in self._waiting.values():
            # `Overloaded` promises that the attempt had no effect. That holds only for a queued attempt with one
            # ticket, which the next loop drops. With a second ticket, the attempt may stay queued and be proposed.
            is_never_proposed = waiting.attempt.key in self._queue and len(waiting.tickets) == 1
            answer = Overloaded() if is_never_proposed else DEADLINE
            for ticket in [ticket for ticket, deadline_ms in waiting.tickets.items() if deadline_ms <= now_ms]:
                del waiting.tickets[ticket]
                self._end_ticket(ticket, answer)
        for waiting in [waiting for waiting in self._queue.values() if not waiting.tickets]:
            self._dequeue(waiting)
            self._end(waiting, DEADLINE)
        # A stuck entry may stay for hours. Its repeats would fill the capacity, and even deletes would be rejected.
        for proposed in [waiting for waiting in self._waiting.values() if waiting.repeats]:
            for repeat in [repeat for repeat in proposed.repeats if not repeat.tickets]:
                proposed.repeats.remove(repeat)
                self._end(repeat, DEADLINE)
        deadlines = [deadline for waiting in self._waiting.values() for deadline in waiting.tickets.values()]
        self._earliest_deadline_ms = min(deadlines, default=None)

    # -- the end ------------------------------------------------------------------------------------------------------

    def _end_proposal(self, number: int, answer: Answer) -> None:
        if number in self._in_flight:
            self._pipeline.end(number, is_applied=False)
        for waiting in self._in_flight.pop(number, ()):
            self._end(waiting, answer)

    def _end(self, waiting: _Waiting, answer: Answer) -> None:
        attempt = waiting.attempt
        del self._waiting[attempt.key]
        of_batch = self._by_batch[attempt.key[:2]]
        of_batch.remove(waiting)
        if not of_batch:
            del self._by_batch[attempt.key[:2]]
        self._waiting_commands -= attempt.command_count
        self._waiting_bytes -= attempt.size_bytes
        self._ended.add(attempt.key)
        for ticket in waiting.tickets:
            self._end_ticket(ticket, answer)
        for repeat in waiting.repeats:
            self._end(repeat, answer)

    def _end_ticket(self, ticket: Ticket, answer: Answer) -> None:
        self.waiting_count -= 1
        self._answers.append((ticket, answer))
