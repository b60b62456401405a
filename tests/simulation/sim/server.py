"""A simulated application process: the real `ApplicationHost`, with scheduled events in place of asyncio and Ray.

This file repeats the few decisions of raft_actors/application/actor.py: when to attach, which state to keep, and which
reads share one request for a read index. restoring.py restores snapshots.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raft_actors.application.host import ApplicationHost, ApplicationStopped
from raft_actors.application.pipeline import LATE_MS
from raft_actors.application.settings import Ticket, decode_settings
from raft_actors.core.state import State
from raft_actors.core.types import LogIndex
from raft_actors.faults.model.rules import Message, Part
from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.server.machine import KVMachine
from raft_actors.peer.feed import ApplyCall
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import AttachAnswer, ClusterId, Epoch, Restore
from raft_actors.protocol.batches import decode_batch
from raft_actors.protocol.client_messages import (
    ANSWER,
    QUERY_ANSWER,
    Answer,
    Done,
    QueryAnswer,
    Unknown,
    decode_query,
    decode_submit,
)
from tests.simulation.rig.application import SliceGiver
from tests.simulation.sim.batches import Call, Reply
from tests.simulation.sim.link import Link
from tests.simulation.sim.machine import WatchedMachine
from tests.simulation.sim.restoring import Restoring
from tests.simulation.sim.timeline import Process

if TYPE_CHECKING:
    from tests.simulation.sim.member import Member
    from tests.simulation.sim.peer import PeerProcess

ATTACH_RETRY_US: Final = (50_000, 1_000_000)
PEER_TIMEOUT_US: Final = 2_000_000
EXPIRE_MS: Final = 50
BEGAN_US: Final = 1_800_000_000_000_000
"""When a world begins, by the wall clock."""
NO_STATE: Final = Unknown(why="this member has no state yet")


class ServerProcess(Process):
    """One run of an application's process."""

    def __init__(self, member: Member) -> None:
        super().__init__(f"s{member.member_id}")
        self.member = member
        self.host: ApplicationHost | None = None
        self.machine: WatchedMachine | None = None
        self.calls: dict[Call, None] = {}
        """Calls of clients that are not answered."""
        self._world = member.world
        self._timeline = member.world.timeline
        self._cluster_id: ClusterId | None = None
        self._link: Link | None = None
        self._watched: PeerProcess | None = None
        """The peer process to which this server last attached."""
        self._epoch: Epoch | None = None
        self._answered = False
        """The peer answered to this epoch's attach."""
        self.slices = SliceGiver()
        self.restoring = Restoring(self)
        self._retry_us = ATTACH_RETRY_US[0]
        self._tickets = 0
        self._waiting: dict[Ticket, Call] = {}
        self._numbers = 0
        self._reads_under_way: list[Callable[[application_messages.ReadAnswer | None], object]] | None = None
        self._read_number = 0
        self._reads_next: list[Callable[[application_messages.ReadAnswer | None], object]] = []
        self._renewals: dict[int, Callable[[application_messages.ReadAnswer | None], None]] = {}
        self._renewing = False
        self._expiring = False
        self._connect()

    # -- life ---------------------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        peer = self.member.peer
        if peer is None:
            self._later()
            return
        self._link = link = Link(self._world, peer, self)
        peer.links.append(link)
        self._attach(link)

    def _attach(self, link: Link) -> None:
        self._epoch = Epoch(self._world.rng.randbytes(16))
        self._answered = False
        self.slices = SliceGiver()  # jobs are numbered again by each process of the peer
        host = self.host
        request = application_messages.Attach(
            epoch=self._epoch,
            cluster_id=self._cluster_id,
            applied_index=host.applied_index if host is not None else LogIndex(0),
            checkpoints=host.checkpoints() if host is not None else (),
            provenance=host.provenance if host is not None else None,
        )
        link.to_peer(link.peer.application_attaches, link, request)
        self._timeline.after(PEER_TIMEOUT_US, self, self._attach_is_late, link, self._epoch)

    def _attach_again(self, link: Link) -> None:
        if link is self._link:
            self._attach(link)

    def _attach_is_late(self, link: Link, epoch: Epoch) -> None:
        if link is self._link and epoch is self._epoch and not self._answered:
            link.close()

    def _later(self) -> None:
        self._timeline.after(self._retry_us, self, self._connect)
        self._retry_us = min(2 * self._retry_us, ATTACH_RETRY_US[1])

    def link_ended(self, link: Link) -> None:
        """The peer's process ended, or one side closed."""
        if link is not self._link:
            return
        self._link = None
        self.restoring.stop()
        if self.host is not None and self.host.stopped is None and self.host.epoch is not None:
            self.host.detach()
            self._deliver()
        self._read_index_known(None)
        self._later()

    def process_ended(self, peer: PeerProcess) -> None:
        """A process of the peer beside us is gone: the other peers are told (application/peer_link.py)."""
        if peer is self._watched:
            self._watched = None
            self._timeline.after(self._world.socket_us(), self, self.report_end, peer.engine.state)

    def report_end(self, state: State) -> None:
        """Say that this start of our peer has ended, be it true or not."""
        for member in state.configurations.others(state.member_id):
            callee = self._world.members[member.member_id]
            message = Message(self.name, callee.member_id, "peer_ended", Part.REQUEST)
            self._world.network.send(message, None, callee.notify, lambda peer: peer.hear_end(state), None)

    def end(self) -> None:
        """The process is gone: its callers learn so, and its peer."""
        calls, self.calls = self.calls, {}
        for call in calls:
            call.fail()
        for act, arguments in self.backlog:
            if getattr(act, "__func__", None) in (ServerProcess.submit, ServerProcess.query):
                arguments[-1]()
        if self._link is not None:
            self._link.close()

    # -- the peer -----------------------------------------------------------------------------------------------------

    @property
    def link(self) -> Link | None:
        """The link to the peer."""
        return self._link

    def peer_attached(self, link: Link, answer: AttachAnswer) -> None:
        """Take up the new epoch at once: entries may stand right behind this answer. Or continue from a snapshot."""
        if link is not self._link:
            return
        self._answered = True
        if isinstance(answer, application_messages.NotReady):
            self._world.watch.count("server waited for the read lease of another")
            self._timeline.after(ATTACH_RETRY_US[0], self, self._attach_again, link)
            return
        self._cluster_id = answer.cluster_id
        if isinstance(answer, Restore):
            self._drop_host()
            self.restoring.begin(link, answer)
            return
        assert self._epoch is not None, "attached without having asked"
        self._watched = link.peer
        if self.host is None or answer.first_index != self.host.applied_index + 1:
            self._drop_host()
            self.machine, self.host = self.fresh_host(answer.settings)
        self.host.attach(self._epoch)
        self._retry_us = ATTACH_RETRY_US[0]
        self._deliver()

    def _drop_host(self) -> None:
        if self.host is not None:
            self.host.detach()
            self._deliver()
        self.machine = self.host = None

    def fresh_host(self, settings: bytes) -> tuple[WatchedMachine, ApplicationHost]:
        """Returns a new, empty state machine and its host."""
        decoded = decode_settings(settings)
        machine = WatchedMachine(decoded.machine, self.member)
        return machine, ApplicationHost(machine, decoded.sessions, self._world.options.host)

    def restored(self, link: Link, machine: WatchedMachine, host: ApplicationHost) -> None:
        """Continue from a snapshot: attach again, with its state."""
        self.machine, self.host = machine, host
        self._world.restored(self.member)
        self._attach(link)

    def peer_asks_slice(self, link: Link, asked: application_messages.AskSlice) -> None:
        """The peer takes a snapshot of our state."""
        if link is not self._link or self.host is None:
            return
        given = self.slices.give(self.host, asked)
        link.to_peer(link.peer.transfers.given, link, asked, given)

    def peer_applies(self, link: Link, call: ApplyCall) -> None:
        """Committed entries, from the peer beside us."""
        if link is not self._link:
            return
        codec, host = self._world.options.codec, self.host
        request = application_messages.decode_apply(
            b"".join(application_messages.encode_apply(call.epoch, call.first_index, call.entries, call.proposals))
        )
        answer: application_messages.ApplyAnswer = application_messages.WrongEpoch()
        if host is not None:
            try:
                answer = host.apply(request)
            except ApplicationStopped:
                assert host.stopped is not None, "stopped without saying why"
                answer = host.stopped
            self._pump_proposals()
            self._deliver()
            self._world.after_apply(self.member)
        if codec:
            answer = application_messages.APPLY_ANSWER.decode(application_messages.APPLY_ANSWER.encode(answer))
        link.to_peer(link.peer.application_applied, link, call.call_id, answer)
        if isinstance(answer, application_messages.WrongEpoch):
            link.close()

    def peer_lost_term(self, news: application_messages.TermLost) -> None:
        """The peer beside us no longer leads."""
        if self.host is not None:
            self.host.term_lost(news)
            self._pump_proposals()
            self._deliver()

    def peer_rejects(self, link: Link, number: int, rejection: application_messages.ProposeRejection) -> None:
        """The peer did not append a proposal."""
        if link is self._link and self.host is not None:
            self.host.proposal_rejected(number, rejection)
            self._pump_proposals()
            self._deliver()

    def _pump_proposals(self) -> None:
        host, link = self.host, self._link
        if host is not None and link is not None:
            while (proposal := host.next_proposal(self._preface(), now_ms=self.member.clock.now_ms())) is not None:
                link.to_peer(link.peer.application_proposes, link, proposal)

    def _preface(self) -> bytes | None:
        """Returns the command that precedes a new store's first write, as in kv/server/actor.py."""
        machine = self.machine and self.machine.machine
        if not isinstance(machine, KVMachine) or machine.write_count:
            return None
        return encode_skip(BEGAN_US + self._timeline.now_us, from_a_state=False)

    # -- clients ------------------------------------------------------------------------------------------------------

    def submit(self, data: bytes, reply: Reply, fail: Callable[[], object]) -> None:
        """One attempt at one batch of commands; answered when all of them have their result."""
        attempt, timeout_ms = decode_submit(data)
        deadline_ms = self.member.clock.now_ms() + timeout_ms
        commands = decode_batch(attempt.batch).commands
        call = Call(deadline_ms, lambda answer: reply(ANSWER.encode(answer)), fail, commands)
        ticket = self._ticket(call)
        try:
            if self.host is None:
                self._end(ticket, application_messages.NotLeader(leader=None))
            else:
                self.host.submit(ticket, attempt, deadline_ms)
        except ApplicationStopped:
            self._end(ticket, application_messages.NotLeader(leader=None))
        self._pump_proposals()
        self._deliver()
        self._expire_later(deadline_ms)

    def query(self, data: bytes, reply: Reply, fail: Callable[[], object]) -> None:
        """Queries, all answered from one state."""
        request = decode_query(data)
        deadline_ms = self.member.clock.now_ms() + request.timeout_ms
        call = Call(deadline_ms, lambda answer: reply(QUERY_ANSWER.encode(answer)), fail)
        self.calls[call] = None
        if request.consistency == "stale":
            self._query(call, request.requests, LogIndex(0))
            return
        if request.consistency == "lease" and (index := self._leased_index()) is not None:
            self._world.watch.count("read answered under a read lease")
            self._query(call, request.requests, index)
            return

        def known(verdict: application_messages.ReadAnswer | None) -> None:
            if call not in self.calls:
                return  # given up
            if isinstance(verdict, application_messages.ReadAt):
                self._query(call, request.requests, verdict.index)
            else:
                self._answer(call, verdict or Unknown(why="the peer did not answer"))

        self._read_index(known)
        if call in self.calls:
            self._timeline.after(self.member.clock.until_us(deadline_ms), self, self._read_index_is_late, call)

    def _leased_index(self) -> LogIndex | None:
        if self.host is None:
            return None
        lease, now_ms = self.host.read_lease, self.member.clock.now_ms()
        lease.want(now_ms)
        self._renew_read_lease()
        if not self._renewing:
            self._keep_renewing()
        return lease.index_at(now_ms)

    def _keep_renewing(self) -> None:
        self._renewing = self.host is not None and self.host.read_lease.is_wanted(self.member.clock.now_ms())
        if self._renewing:
            self._renew_read_lease()
            self._timeline.after(EXPIRE_MS * 1000, self, self._keep_renewing)

    def _renew_read_lease(self) -> None:
        host, link, clock = self.host, self._link, self.member.clock
        if host is None or host.epoch is None or link is None or not host.read_lease.begin_renewal(clock.now_ms()):
            return
        lease = host.read_lease

        def ended(answer: application_messages.ReadAnswer | None) -> None:
            lease.end_renewal(answer)
            self._world.checks.read_leases.granted(self.name, host, lease, clock)

        self._numbers += 1
        self._renewals[self._numbers] = ended
        request = application_messages.AskReadLease(epoch=host.epoch)
        link.to_peer(link.peer.application_reads, link, self._numbers, request)

    def _read_index_is_late(self, call: Call) -> None:
        if call in self.calls and call not in self._waiting.values():
            self._answer(call, Unknown(why="the peer did not answer"))

    def _query(self, call: Call, requests: list[bytes], index: LogIndex) -> None:
        ticket = self._ticket(call)
        try:
            if self.host is None:
                self._end(ticket, NO_STATE)
            else:
                self.host.read(ticket, requests, index, call.deadline_ms)
        except ApplicationStopped:
            self._end(ticket, NO_STATE)
        self._deliver()
        self._expire_later(call.deadline_ms)

    def _read_index(self, known: Callable[[application_messages.ReadAnswer | None], object]) -> None:
        """Requests a read index. Reads that arrive during a request share the next one."""
        if self._reads_under_way is not None:
            self._reads_next.append(known)
            return
        self._reads_under_way = [known]
        self._ask_read_index()

    def _ask_read_index(self) -> None:
        link = self._link
        if link is None or self.host is None or self.host.epoch is None:
            self._read_index_known(application_messages.NotLeader(leader=None))
        else:
            self._numbers += 1
            self._read_number = self._numbers
            link.to_peer(link.peer.application_reads, link, self._numbers, application_messages.Read())

    def read_answered(self, link: Link, number: int, answer: application_messages.ReadAnswer | None) -> None:
        """The peer's answer to the question under way, or to a request for a read lease."""
        if number in self._renewals:
            self._renewals.pop(number)(answer)
        elif link is self._link and number == self._read_number:
            self._read_index_known(answer)

    def _read_index_known(self, answer: application_messages.ReadAnswer | None) -> None:
        """One question is answered: ask the next, if anybody came meanwhile."""
        waiting = self._reads_under_way
        if waiting is None:
            return
        self._reads_under_way = None
        following, self._reads_next = self._reads_next, []
        if len(waiting) > 1 and isinstance(answer, application_messages.ReadAt):
            self._world.watch.read_round_shared()
        for known in waiting:
            known(answer)
        if following:
            self._reads_under_way = following
            self._ask_read_index()

    # -- inside -------------------------------------------------------------------------------------------------------

    def _ticket(self, call: Call) -> Ticket:
        self._tickets += 1
        ticket = Ticket(self._tickets)
        self.calls[call] = None
        self._waiting[ticket] = call
        return ticket

    def _deliver(self) -> None:
        """Hand the answers that the host has collected to those who wait."""
        if self.host is None:
            return
        for answers in self.host.take_answers():
            for ticket, answer in answers:
                self._end(ticket, answer)

    def _end(self, ticket: Ticket, answer: Answer | QueryAnswer) -> None:
        call = self._waiting.pop(ticket)  # a second answer is a KeyError
        self._world.watch.batch_answered(len(call.commands), answer)
        if type(answer) is Done and self._link is not None:
            directory_id = self._link.peer.engine.state.directory_id
            self._world.checks.done(answer.index, answer.term, directory_id, self.name)
        if type(answer) is Done and self.machine is not None:
            for command in call.commands:
                self._world.watch.command_answered(self.machine.ran_at.get(command), answer.index)
        self._answer(call, answer)

    def _answer(self, call: Call, answer: Answer | QueryAnswer) -> None:
        del self.calls[call]
        call.reply(answer)

    def _expire_later(self, deadline_ms: int) -> None:
        if self._waiting and not self._expiring:
            self._expiring = True
            due_ms = min(deadline_ms, self.member.clock.now_ms() + LATE_MS)
            self._timeline.after(self.member.clock.until_us(due_ms + EXPIRE_MS), self, self._expire)

    def _expire(self) -> None:
        self._expiring = False
        if self.host is not None:
            self.host.expire(self.member.clock.now_ms())
            self._pump_proposals()
            self._deliver()
        if self.calls:
            nearest_ms = min(call.deadline_ms for call in self.calls)
            self._expire_later(max(nearest_ms, self.member.clock.now_ms()))
