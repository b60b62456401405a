"""Builders of batches, entries and answers for the tests of `Applier`, and the state machine `Journal`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from raft_actors.core.entries import Command, Entry, Noop, Payload
from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.protocol.application_messages import Applied, Apply, Epoch, encode_apply
from raft_actors.protocol.batches import Batch, ClientId, Computed, encode_batch, join_batches, raw_batch, split_batches
from raft_actors.protocol.client_messages import Answer, Attempt, Done, QueryAnswer, QueryDone
from raft_actors.protocol.codec import join_fragments
from raft_actors.server.applier import Applier
from raft_actors.server.machine import BatchMachine, StateMachine
from raft_actors.server.proposals import Proposal
from raft_actors.server.sessions import Sessions
from raft_actors.server.settings import HostLimits, SessionLimits, Ticket

EPOCH = Epoch(b"epoch-0123456789")
OTHER_EPOCH = Epoch(b"epoch-9876543210")
LATE_MS = 10_000


def client(name: str) -> ClientId:
    return ClientId(name.encode().ljust(16, b"-"))


def batch(
    sequence: int,
    *commands: bytes,
    by: str = "c",
    acked_below: int = 0,
    opens: int | None = None,
) -> Batch:
    """Builds a batch. By default its only command is the sequence number as text."""
    return Batch(
        client_id=client(by),
        sequence=sequence,
        acked_below=acked_below,
        opens=opens,
        commands=list(commands) or [b"%d" % sequence],
    )


def fence(sequence: int, *, by: str = "c", acked_below: int = 0, opens: int | None = None) -> Batch:
    """Builds a batch without commands, which only carries `acked_below`."""
    return batch(sequence, by=by, acked_below=acked_below, opens=opens)._replace(commands=[])


def computed(*numbers: int) -> Computed:
    """Returns the results that a `Journal` gives for the commands at these positions."""
    return Computed(results=join_fragments([b"%d" % number for number in numbers]))


class Journal:
    """A state machine that keeps a list of its commands. Each command returns the length of the list."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []

    def apply(self, index: int, command: bytes) -> bytes:
        self.commands.append(command)
        return b"%d" % len(self.commands)

    def query(self, request: bytes) -> bytes:
        return request + b":" + b",".join(self.commands)

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"".join(len(command).to_bytes(4, "little") + command for command in self.commands)])

    def restore(self, chunks: Iterator[memoryview]) -> None:
        data, self.commands = b"".join(chunks), []
        while data:
            end = 4 + int.from_bytes(data[:4], "little")
            self.commands.append(data[4:end])
            data = data[end:]


@dataclass(frozen=True, slots=True)
class Committed:
    """An entry that gets its index from its place in an apply call."""

    payload: Payload
    term: int = 1
    stamp_ms: int = 0
    proposal: int | None = None


def entry(*batches: Batch | bytes, term: int = 1, stamp_ms: int = 0) -> Committed:
    """Builds an entry of these batches. Plain bytes become a command without a session."""
    data = join_batches(raw_batch([each]) if isinstance(each, bytes) else encode_batch(each) for each in batches)
    return Committed(Command(data=data), term, stamp_ms)


def noop(*, term: int = 1, stamp_ms: int = 0) -> Committed:
    return Committed(Noop(), term, stamp_ms)


def apply_request(first_index: int, *entries: Committed, epoch: Epoch = EPOCH) -> Apply:
    numbered = [(LogIndex(index), each) for index, each in enumerate(entries, first_index)]
    return Apply(
        epoch=epoch,
        first_index=LogIndex(first_index),
        entries=tuple(
            Entry(id=EntryId(Term(each.term), index), payload=each.payload, stamp_ms=each.stamp_ms)
            for index, each in numbered
        ),
        proposals={index: each.proposal for index, each in numbered if each.proposal is not None},
    )


def encoded(request: Apply) -> bytes:
    """An apply call as the peer sends it."""
    return b"".join(encode_apply(request.epoch, request.first_index, request.entries, request.proposals))


def attached_applier(
    machine: Journal | None = None,
    *,
    sessions: SessionLimits | None = None,
    limits: HostLimits | None = None,
) -> Applier:
    applier = Applier(machine or Journal(), sessions or SessionLimits(), limits)
    applier.attach(EPOCH)
    return applier


def replace_machine(applier: Applier, machine: StateMachine) -> None:
    """Swaps the applier's state machine, so that its results diverge from now on."""
    applier.machine, applier._batch_machine = machine, BatchMachine(machine)


def apply(applier: Applier, first_index: int, *entries: Committed) -> Applied:
    """Applies the entries, and asserts that the applier accepts them."""
    answer = applier.apply(apply_request(first_index, *entries))
    assert isinstance(answer, Applied)
    return answer


def attempt(sequence: int = 1, *commands: bytes, number: int = 1, by: str = "c") -> Attempt:
    return attempt_at(batch(sequence, *commands, by=by, opens=0), number=number)


def attempt_at(given: Batch, *, number: int = 1) -> Attempt:
    """Wraps a batch in an `Attempt`, as a server does with a client's call."""
    return Attempt(
        key=(given.client_id, given.sequence, number), batch=encode_batch(given), command_count=len(given.commands)
    )


def sequences_in(proposal: Proposal) -> list[int]:
    """Returns the sequence numbers of the proposal's batches, in order."""
    return [each.sequence for each in split_batches(proposal.data) if each is not None]


def submit(applier: Applier, ticket: int, given: Attempt, *, deadline_ms: int = LATE_MS) -> None:
    applier.submit(Ticket(ticket), given, deadline_ms)


def propose(applier: Applier) -> Proposal:
    """Returns the applier's next proposal, and asserts that there is one."""
    proposal = applier.next_proposal()
    assert proposal is not None
    return proposal


def entry_of(proposal: Proposal, *, term: int = 1) -> Committed:
    """Returns the committed entry as its proposer receives it while its peer still leads."""
    return replace(copy_of(proposal, term=term), proposal=proposal.number)


def copy_of(proposal: Proposal, *, term: int = 1) -> Committed:
    """Returns the entry without its proposal number, as if another server had proposed or committed it."""
    return Committed(Command(data=proposal.data), term)


def done(result: bytes | list[bytes], index: int, term: int = 1, cluster_id: bytes = b"") -> Done:
    results = [result] if isinstance(result, bytes) else result
    return Done(results=join_fragments(results), index=LogIndex(index), term=Term(term), cluster_id=cluster_id)


def found(*results: bytes, applied_index: int, cluster_id: bytes = b"") -> QueryDone:
    """Builds the answer to a call whose queries all succeeded."""
    return QueryDone(
        results=join_fragments(results), failed=(), applied_index=LogIndex(applied_index), cluster_id=cluster_id
    )


def answers(applier: Applier) -> dict[int, Answer]:
    """Returns the new answers to submits, by ticket. Asserts that no ticket is answered twice."""
    ended, _ = applier.take_answers()
    return _each_once(ended)


def query_answers(applier: Applier) -> dict[int, QueryAnswer]:
    """Returns the new answers to queries, by ticket. Asserts that no ticket is answered twice."""
    _, ended = applier.take_answers()
    return _each_once(ended)


def _each_once[A](ended: Sequence[tuple[Ticket, A]]) -> dict[int, A]:
    by_ticket: dict[int, A] = {int(ticket): answer for ticket, answer in ended}
    assert len(by_ticket) == len(ended), f"a ticket ended twice: {ended}"
    return by_ticket


def clients_of(sessions: Sessions) -> list[ClientId]:
    """Returns the clients that have a session, in eviction order."""
    return [ClientId(key[8:]) for key in sessions._order]


def result_count(sessions: Sessions) -> int:
    """Returns the number of stored results in all sessions."""
    return sum(session.command_count for session in sessions._sessions.values())
