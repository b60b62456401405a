"""An application process on the simulator's timeline: connects to its peer by a `Link`, and serves the clients.

This file repeats a few decisions of raft_actors/application/actor.py: when to attach, and which reads share one request
for a read index. restoring.py restores snapshots.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from raft_actors.application.host import ApplicationStopped
from raft_actors.application.pipeline import LATE_MS
from raft_actors.application.settings import Ticket
from raft_actors.core.types import LogIndex
from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.server.machine import KVMachine
from raft_actors.peer.feed import ApplyCall
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import AttachAnswer, Epoch, Restore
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
from tests.simulation.group.application import Application
from tests.simulation.sim.batches import Call, Reply
from tests.simulation.sim.link import Link
from tests.simulation.sim.machine import WatchedMachine
from tests.simulation.sim.restoring import Restoring
from tests.simulation.sim.timeline import Process

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember
    from tests.simulation.sim.peer import TimedPeer
    from tests.simulation.sim.world import Simulation

ATTACH_RETRY_US: Final = (50_000, 1_000_000)
PEER_TIMEOUT_US: Final = 2_000_000
EXPIRE_MS: Final = 50
BEGAN_US: Final = 1_800_000_000_000_000
"""When a world begins, by the wall clock."""
NO_STATE: Final = Unknown(why="this member has no state yet")


class ServerProcess(Application, Process):
    """One run of an application's process."""

    member: FaultyMember
    _world: Simulation

    def __init__(self, member: FaultyMember) -> None:
        Process.__init__(self, f"s{member.member_id}")
        super().__init__(member, partial(WatchedMachine, member=member), member.world.options.host)
        self.calls: dict[Call, None] = {}
        """Calls of clients that are not answered."""
        self._timeline = member.world.timeline
        self._link: Link | None = None
        self._watched: TimedPeer | None = None
        """The peer process to which this server last attached."""
        self._answered = False
        """The peer answered to this epoch's attach."""
        self.restoring = Restoring(self)
        self._retry_us = ATTACH_RETRY_US[0]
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
        self.attach(link)

    def attach(self, link: Link) -> None:
        """Asks the peer for a new attachment."""
        self._answered = False
        request = self.attach_request(Epoch(self._world.rng.randbytes(16)))
        link.to_peer(link.peer.application_attaches, link, request)
        self._timeline.after(PEER_TIMEOUT_US, self, self._attach_is_late, link, self._epoch)

    def _attach_again(self, link: Link) -> None:
        if link is self._link:
            self.attach(link)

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
            self.detach()
        self._read_index_known(None)
        self._later()

    def process_ended(self, peer: TimedPeer) -> None:
        """A process of the peer beside us is gone: the other peers are told (application/peer_link.py)."""
        if peer is self._watched:
            self._watched = None
            self._timeline.after(self._world.socket_us(), self, self.report_end, peer)

    def report_end(self, peer: TimedPeer) -> None:
        """Says that this process of our peer has ended, be it true or not."""
        state = peer.engine.state
        for other in state.configurations.others(state.member_id):
            self._world.network.notify(self.name, self._world.members[other.member_id], "peer_ended", peer.end_notice())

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
            self._world.count("server waited for the read lease of another")
            self._timeline.after(ATTACH_RETRY_US[0], self, self._attach_again, link)
            return
        self.attached(answer)
        if isinstance(answer, Restore):
            self.restoring.begin(link, answer)
        else:
            self._watched = link.peer
            self._retry_us = ATTACH_RETRY_US[0]

    def peer_asks_slice(self, link: Link, asked: application_messages.AskSlice) -> None:
        """The peer takes a snapshot of our state."""
        if link is self._link and self.host is not None:
            link.to_peer(link.peer.transfers.given, asked, self.give_slice(asked))

    def peer_applies(self, link: Link, call: ApplyCall) -> None:
        """Committed entries, from the peer beside us."""
        if link is not self._link:
            return
        answer = self.apply(call)
        if self.host is not None:
            self._world.checks.after_event(self.member)
        link.to_peer(link.peer.application_applied, link, call.call_id, answer)
        if isinstance(answer, application_messages.WrongEpoch):
            link.close()

    def peer_rejects(self, link: Link, number: int, rejection: application_messages.ProposeRejection) -> None:
        """The peer did not append a proposal."""
        if link is self._link and self.host is not None:
            self.host.proposal_rejected(number, rejection)
            self._host_changed()

    def _host_changed(self) -> None:
        """Sends the host's new proposals, and then its answers."""
        host, link = self.host, self._link
        if host is not None and link is not None:
            while (proposal := host.next_proposal(self._preface(), now_ms=self.member.clock.now_ms())) is not None:
                link.to_peer(link.peer.application_proposes, link, proposal)
        self.deliver()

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
                self._reject(ticket, application_messages.NotLeader(leader=None))
            else:
                self.host.submit(ticket, attempt, deadline_ms)
        except ApplicationStopped:
            self._reject(ticket, application_messages.NotLeader(leader=None))
        self._host_changed()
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
            self._world.count("read answered under a read lease")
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
        if call in self.calls and not call.has_ticket:
            self._answer(call, Unknown(why="the peer did not answer"))

    def _query(self, call: Call, requests: list[bytes], index: LogIndex) -> None:
        ticket = self._ticket(call)
        try:
            if self.host is None:
                self._reject(ticket, NO_STATE)
            else:
                self.host.read(ticket, requests, index, call.deadline_ms)
        except ApplicationStopped:
            self._reject(ticket, NO_STATE)
        self.deliver()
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
        self.calls[call] = None
        call.has_ticket = True
        return self.ticket(partial(self._end, call))

    def _reject(self, ticket: Ticket, answer: Answer | QueryAnswer) -> None:
        self._waiting.pop(ticket)(answer)

    def _end(self, call: Call, answer: Answer | QueryAnswer) -> None:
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
            self._host_changed()
        if self.calls:
            nearest_ms = min(call.deadline_ms for call in self.calls)
            self._expire_later(max(nearest_ms, self.member.clock.now_ms()))
