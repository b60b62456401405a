"""One member of the rig (rig.py): the real peer engine, storage and application host, connected by queues.

When the engine asks for a write, a message or an apply call, `Member` only queues it. The rig decides when it happens.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import groupby

from raft_actors.application.host import ApplicationHost
from raft_actors.application.settings import Ticket
from raft_actors.clock import Clock
from raft_actors.config import RaftConfig
from raft_actors.core.effects import Answer, ChangeRejected, ChangeStarted, Compact, Persist, Record, TransferEnded
from raft_actors.core.entries import Genesis
from raft_actors.core.messages import Envelope
from raft_actors.core.state import State
from raft_actors.core.types import DirectoryId, Incarnation, LogIndex, MemberId, RequestId, RpcId
from raft_actors.peer.effect_runner import METHODS
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.feed import ApplyCall
from raft_actors.peer.snapshot_files import FileOrder
from raft_actors.peer.snapshots import SaveAnswer
from raft_actors.peer.state_hash import HASH_REPORT, HashReport
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import AskSlice, Attached, Epoch, Restore
from raft_actors.protocol.client_messages import Attempt
from raft_actors.protocol.peer_messages import Join, encode_envelope, encode_join
from raft_actors.protocol.slices import SLICE_REQUEST, SliceRequest
from raft_actors.storage.interface import Storage
from tests.simulation.rig.application import Application
from tests.simulation.rig.network import Flight, Network, Part
from tests.simulation.rig.snapshots import Snapshots
from tests.simulation.rig.waiting import ManualClock, Read, Waiting
from tests.simulation.sim.checks import Checks

LATE_MS = 10**12


class Member:
    """One slot of the group. Implements the engine's `Ports`, and `SimMember` for the checks."""

    def __init__(self, member_id: MemberId, network: Network, tell: Callable[[str], None], checks: Checks) -> None:
        self.member_id = member_id
        self.directory_id: DirectoryId | None = None
        self.incarnation: Incarnation | None = None
        """The incarnation of the member's newest process."""
        self.engine: PeerEngine | None = None
        self.storage: Storage | None = None
        self.empty: Storage | None = None
        """The storage of a process that waits for an invitation, and has no log yet."""
        self.application: Application | None = None
        self.waiting = Waiting()
        self.disk_held = self.application_held = self.restore_held = False
        self.reattaches = False
        """The peer cut its application off."""
        self.save_answers: dict[int, SaveAnswer] = {}
        self.reads: dict[int, Read] = {}
        self.notes: list[tuple[str, dict[str, object]]] = []
        self.failure: str | None = None
        self.archive_uri: str | None = None
        self.is_pending = False
        self.beaten_ms = 0
        self.start = 0
        self._writing: tuple[Record, ...] = ()
        self._snapshots: Snapshots | None = None
        self._clock: Clock | None = None
        self._request_count = 0
        self._proposal_count = 0
        self._proposal_answers: dict[int, application_messages.ProposeAnswer] = {}
        self._numbers_of_application: dict[int, int] = {}
        """By proposal: how the application numbered it."""
        self.change_answers: dict[int, ChangeStarted | ChangeRejected] = {}
        self.transfer_answers: dict[int, TransferEnded] = {}
        self._network = network
        self._tell = tell
        self._checks = checks

    # -- life ---------------------------------------------------------------------------------------------------------

    def begin(
        self, storage: Storage, genesis: Genesis, config: RaftConfig, clock: ManualClock, rng: random.Random
    ) -> None:
        """Starts a peer process from the durable contents of its disk."""
        found = storage.recovered
        self.directory_id = found.incarnation.directory_id
        self.incarnation = found.incarnation
        self._checks.recovered(self.directory_id, found, found.snapshot)
        if found.genesis is None:
            storage.write_genesis(genesis)  # as `join` or `bootstrap` do
        self.storage = storage
        self._clock = clock
        self.waiting = Waiting()
        self.start += 1
        self.failure = None
        state = State.restore(
            settings=config.core(),
            member_id=self.member_id,
            incarnation=found.incarnation,
            genesis=genesis,
            hard_state=found.hard_state,
            entries=found.entries,
            base=found.base,
            snapshot=found.snapshot,
        )
        self.reattaches = False
        self._snapshots = Snapshots(storage, clock, self._checks)
        self.engine = PeerEngine(
            state=state,
            genesis=genesis,
            config=config,
            clock=clock,
            rng=rng,
            ports=self,
            log_bytes=storage.log_bytes,
            archive_uri=self.archive_uri,
            is_pending=self.is_pending,
        )
        self._checks.started(self)

    def wait(self, storage: Storage) -> None:
        """A process starts on an empty directory, and belongs to no group yet."""
        assert storage.recovered.genesis is None, f"the directory of member {self.member_id} is not empty"
        self.directory_id, self.empty = storage.recovered.incarnation.directory_id, storage

    def end(self) -> list[Flight]:
        """Ends the peer process. Returns the requests that it leaves unanswered."""
        self._checks.stopped(self, self._writing)
        self._writing = ()
        self.engine = self.storage = self.empty = self._snapshots = None
        requests = list(self.waiting.requests.values())
        self.waiting = Waiting()
        if self.application is not None:
            self.application.host.detach()
            self.application.take_answers()
        return requests

    def running(self) -> PeerEngine:
        """The engine of a member that runs."""
        assert self.engine is not None, f"member {self.member_id} is down"
        return self.engine

    def _now_ms(self) -> int:
        assert self._clock is not None, f"member {self.member_id} never ran"
        return self._clock.now_ms()

    @property
    def snapshots(self) -> Snapshots:
        """The snapshot files of a running member."""
        assert self._snapshots is not None, f"member {self.member_id} is down"
        return self._snapshots

    # -- disk ---------------------------------------------------------------------------------------------------------

    def write(self, persist: Persist) -> None:
        self.waiting.writes.append(persist)

    def compact(self, to: LogIndex) -> None:
        self.waiting.writes.append(Compact(to=to))

    def sync(self, count: int | None = None) -> list[Callable[[PeerEngine], None]]:
        """Makes the oldest writes durable as one group. Returns a function that reports this to the engine."""
        assert self.storage is not None
        count = len(self.waiting.writes) if count is None else count
        done, self.waiting.writes = self.waiting.writes[:count], self.waiting.writes[count:]
        notifications: list[Callable[[PeerEngine], None]] = []
        for is_group, works in groupby(done, key=lambda work: isinstance(work, Persist)):
            if is_group:
                notifications.append(self._write_group([work for work in works if isinstance(work, Persist)]))
            else:
                notifications += [self._compact(work.to) for work in works if isinstance(work, Compact)]
        return notifications

    def _write_group(self, group: list[Persist]) -> Callable[[PeerEngine], None]:
        assert self.storage is not None
        records: list[Record] = [record for persist in group for record in persist.records]
        self._writing = tuple(records)
        self.storage.write(records)
        self._writing = ()
        self._checks.wrote(self.running().state.directory_id, records)
        seq, log_bytes = group[-1].seq, self.storage.log_bytes
        return lambda engine: engine.written(seq, log_bytes)

    def _compact(self, to: LogIndex) -> Callable[[PeerEngine], None]:
        assert self.storage is not None
        self.storage.compact(to)
        self._checks.compacted(self.running().state.directory_id, to)
        self._tell(f"{self.member_id} compacts its log to {to}")
        log_bytes = self.storage.log_bytes
        return lambda engine: engine.compacted(log_bytes)

    def file(self, order: FileOrder) -> None:
        self.waiting.files.append(order)

    def do_filing(self) -> Callable[[PeerEngine], None]:
        """Runs the oldest queued operation on a snapshot file. Returns a function that reports it to the engine."""
        return self.snapshots.do(self.waiting.files.pop(0))

    # -- network ------------------------------------------------------------------------------------------------------

    def call(self, rpc_id: RpcId, envelope: Envelope) -> None:
        self._checks.called(self, rpc_id, envelope)
        method = METHODS[type(envelope.message)]
        self._network.send(
            Flight(
                src=self.member_id,
                dst=envelope.to,
                method=method,
                part=Part.REQUEST,
                data=encode_envelope(envelope),
                rpc_id=rpc_id,
                caller_start=self.start,
            )
        )

    def next_request(self, flight: Flight, envelope: Envelope) -> RequestId:
        """Registers an incoming request, and returns its id."""
        self._request_count += 1
        request_id = RequestId(self._request_count)
        self.waiting.requests[request_id] = flight
        self._checks.received(self, request_id, envelope)
        return request_id

    def answer(self, request_id: RequestId, envelope: Envelope | None) -> None:
        self._checks.answered(self, request_id, envelope)
        request = self.waiting.requests.pop(request_id)
        self._network.send(reply_to(request, None if envelope is None else encode_envelope(envelope)))

    def report_hashes(self, to: MemberId, report: HashReport) -> None:
        data = HASH_REPORT.encode(report)
        self._network.send(Flight(src=self.member_id, dst=to, method="report_hashes", part=Part.NOTICE, data=data))

    def ask_peer(self, to: MemberId, job: int, request: SliceRequest) -> None:
        self._network.send(
            Flight(
                src=self.member_id,
                dst=to,
                method="read_snapshot",
                part=Part.REQUEST,
                data=SLICE_REQUEST.encode(request),
                rpc_id=RpcId(job),
                caller_start=self.start,
            )
        )

    # -- application --------------------------------------------------------------------------------------------------

    def ask_application(self, asked: AskSlice) -> None:
        self.waiting.application_calls.append(asked)

    def cut_application(self) -> None:
        self.reattaches = True
        if self.application is not None:
            self.application.host.detach()
            self.application.take_answers()

    def save_ended(self, number: int, answer: SaveAnswer) -> None:
        assert number not in self.save_answers, f"save {number} was answered twice"
        self.save_answers[number] = answer

    def apply(self, call: ApplyCall) -> None:
        self.waiting.application_calls.append(call)

    def term_lost(self, news: application_messages.TermLost) -> None:
        self.waiting.application_calls.append(news)

    def application_work(self) -> Callable[[PeerEngine], None] | None:
        """Has the application handle the oldest call. Returns a function that reports the result to the engine."""
        call = self.waiting.application_calls.pop(0)
        if self.application is not None:
            return self.application.work(call, self._now_ms())
        return (lambda engine: engine.applied(call.call_id, None)) if isinstance(call, ApplyCall) else None

    def attach(self, epoch: Epoch, settings: bytes) -> Callable[[PeerEngine], None]:
        """Returns a function that attaches the application, which is restarted or restored from a
        snapshot if needed.
        """
        if self.application is None:
            self.application = Application(settings)
        self.reattaches = False

        def attach(engine: PeerEngine) -> None:
            application = self.application
            assert application is not None
            answer = application.attach(engine, epoch)
            if isinstance(answer, Restore):
                application.host.detach()
                application.take_answers()
                self.application = application = self.snapshots.restored(answer)
                self._tell(f"{self.member_id} restores its application from the snapshot of {answer.index}")
                if self.restore_held:
                    return
                answer = application.attach(engine, epoch)
            assert isinstance(answer, Attached)
            assert answer.first_index == application.host.applied_index + 1
            application.cluster_id = answer.cluster_id
            application.host.attach(epoch)
            engine.tick()  # its entries follow behind the answer

        return attach

    def submit(self, attempt: Attempt) -> int:
        """A client's attempt arrives at the application."""
        assert self.application is not None
        self.application.ticket_count += 1
        self.application.host.submit(Ticket(self.application.ticket_count), attempt, LATE_MS)
        return self.application.ticket_count

    # -- who asked ----------------------------------------------------------------------------------------------------

    def next_proposal_id(self, number: int | None = None) -> int:
        """`number`: the application's own."""
        self._proposal_count += 1
        if number is not None:
            self._numbers_of_application[self._proposal_count] = number
        return self._proposal_count

    def proposal_ended(self, proposal_id: int, answer: application_messages.ProposeAnswer) -> None:
        assert proposal_id not in self._proposal_answers, f"proposal {proposal_id} was answered twice"
        self._proposal_answers[proposal_id] = answer
        number = self._numbers_of_application.get(proposal_id)
        if number is None or self.application is None:
            return
        if isinstance(answer, application_messages.Started):
            self.running().feed.appended(answer.index, number)
        else:
            self.application.host.proposal_rejected(number, answer)

    def proposal_answer(self, proposal_id: int) -> application_messages.ProposeAnswer:
        """Returns the answer, which is known when `PeerEngine.propose` returns."""
        return self._proposal_answers[proposal_id]

    def read_ended(self, read_id: int, answer: application_messages.ReadAnswer) -> None:
        read = self.reads[read_id]
        assert read.answer is None, f"read {read_id} was answered twice"
        read.answer = answer
        if isinstance(answer, application_messages.ReadAt):
            assert answer.index >= read.must_see, f"stale read at {answer.index}: {read.must_see} was committed before"

    def answered(self, answer: Answer) -> None:
        if isinstance(answer, TransferEnded):
            assert answer.question_id not in self.transfer_answers, f"transfer {answer.question_id} was answered twice"
            self.transfer_answers[answer.question_id] = answer
        else:
            assert answer.question_id not in self.change_answers, f"change {answer.question_id} was answered twice"
            self.change_answers[answer.question_id] = answer

    # -- the rest -----------------------------------------------------------------------------------------------------

    def tick_soon(self) -> None:
        """Does nothing: the test decides when the engine ticks."""

    def timers_changed(self, *, is_redrawn: bool = False) -> None:
        """Does nothing: the rig reads the timers itself."""

    def invite(self, to: MemberId, directory_id: DirectoryId) -> None:
        data = encode_join(Join(directory_id=directory_id, genesis=self.running().genesis))
        self._network.send(
            Flight(src=self.member_id, dst=to, method="join", part=Part.REQUEST, data=data, caller_start=self.start)
        )

    def others_changed(self, others: tuple[MemberId, ...]) -> None: ...

    def note(self, kind: str, details: dict[str, object]) -> None:
        self.notes.append((kind, details))
        if kind == "role":
            leader = details["leader"]
            self._tell(
                f"{self.member_id} {details['role']} term={details['term']}"
                + (f" follows {leader}" if leader not in (None, self.member_id) else "")
                + f" ({details['why']})"
            )
        elif kind == "snapshot":
            self._tell(f"{self.member_id} has {details['how']} a snapshot of {details['index']}")
        elif kind == "snapshot_failed":
            self._tell(f"{self.member_id} gave a snapshot up: {details['why']}")
        elif kind == "state_replaced":
            self._tell(f"{self.member_id} goes on behind the snapshot of {details['index']}")
        elif kind == "config":
            self._tell(f"{self.member_id} configuration of {details['index']} in force")

    def failed(self, why: str) -> None:
        self.failure = why
        self._tell(f"{self.member_id} failed: {why}")

    @property
    def host(self) -> ApplicationHost | None:
        """The host of the running application, if any."""
        return None if self.application is None else self.application.host

    def applied_index(self) -> LogIndex:
        """Returns the application's applied index."""
        return self.application.host.applied_index if self.application is not None else LogIndex(0)


def reply_to(request: Flight, data: bytes | None) -> Flight:
    """Builds the reply to a request."""
    return Flight(
        src=request.dst,
        dst=request.src,
        method=request.method,
        part=Part.REPLY,
        data=data,
        rpc_id=request.rpc_id,
        caller_start=request.caller_start,
    )
